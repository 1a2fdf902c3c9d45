"""Each promise of README and of the manual's first page has a test that CI runs, or a measurement."""

import ast
import re

import pytest

from scripts.tiers.features import all_stories

# The words, the file below tests/, and the name of the test.
IN_README = """
with nothing to compile | system/package/test_installed.py | the_main_job_and_every_command
handwritten digits, on 8 ranks | system/package/test_readme.py | make_train_is_the_main_job
the [tutorial] | system/package/test_readme.py | the_tutorial_works_on_a_laptop
tables, arrays, images or text | system/checkpoint/test_releases.py | a_run_continues_as_with_its_release
your own torch module | system/examples/test_examples.py | the_starting_points_and_the_pinn
on any number of ranks | system/train/test_world_size.py | losses_do_not_depend_on_the_number_of_ranks
2 ranks, resumed on 3 | system/checkpoint/test_resume.py | ten_steps_equal_five_and_five
2 ranks, resumed on 3 | system/checkpoint/test_resume.py | a_run_can_go_on_with_other_ranks_and_longer
saves before its time limit | system/slurm/test_preemption.py | a_job_that_comes_to_its_time_limit
If a rank or | system/slurm/test_first_day.py | a_job_file_in_a_container_ends_as_an_undisturbed_one
a node dies | system/slurm/test_preemption.py | a_job_that_loses_a_node_goes_on_with_its_spare
a node dies | system/slurm/test_preemption.py | without_a_spare_it_goes_on_with_fewer_ranks
into shards | parallel/data/test_sharded.py | steps_equal_serial_steps
stages or | parallel/pipeline/test_pipeline.py | a_pipeline_trains_as_one_process
tensor-parallel parts | parallel/distribute/test_compositions.py | every_mesh_trains_as_one_process
Expert parallelism | parallel/tensor/test_experts.py | experts_on_other_ranks_train_as_those_of_one_process
the speed-up | system/commands/test_study.py | a_study_runs_and_is_graded
the cause of lost | system/commands/test_study_causes.py | a_planted_cause_is_named_with_a_command_that_works
computing-time proposal | unit/study/test_study_report_proposal.py | numbers_in_words_are_those_of_the_tables
the hours to ask for | unit/study/test_study_runs_commands.py | a_request_shows_its_arithmetic_and_marks_forecasts
prints the batch script | system/package/test_readme.py | the_commands_work_as_printed
can stay [unchanged] | system/adopt/test_study_and_watch.py | a_study_finds_the_samples_and_a_slow_rank
torchrun, Lightning or | system/slurm/test_first_day.py | a_lightning_script_ends_as_without_hpctrain
Hugging Face's Trainer | system/adopt/test_transformers_scripts.py | a_kill_and_the_loss_of_output_dir_lose_nothing
Add settings to the command | system/package/test_readme.py | the_settings_in_the_table_of_features_train
ring all-reduce | parallel/collectives/test_all_reduce.py | it_equals_numpy
pure-NumPy fallback | system/train/test_train.py | a_gan_draws_the_same_with_either_engine
model.engine=cupy | gpu/test_gpu_cupy_ranks.py | a_job
parameter server | parallel/data/test_parameter_server.py | synchronous_steps_equal_serial_steps
strategy=gossip | parallel/data/test_gossip.py | each_rank_steps_and_then_mixes
[encrypted checkpoints] | system/checkpoint/test_encrypted_runs.py | train_rotate_lose_the_directory_continue_and_use
differential privacy | parallel/run/test_privacy.py | the_noise_is_added_once_and_does_not_follow_from_the_seed
also with LoRA | system/package/test_readme.py | a_model_is_tuned_with_lora_and_exported
with emulated GPUs | parallel/device/test_device_jobs.py | a_built_in_job
"""
IN_INDEX = """
nothing to compile | system/package/test_installed.py | the_main_job_and_every_command
resumes the run after a time limit | system/slurm/test_preemption.py | a_job_that_comes_to_its_time_limit
restarts it after a failure | system/slurm/test_first_day.py | a_job_file_in_a_container_ends_as_an_undisturbed_one
has the speed-up | system/commands/test_study.py | a_study_runs_and_is_graded
the cause of lost | system/commands/test_study_causes.py | a_planted_cause_is_named_with_a_command_that_works
the hours for a proposal | unit/study/test_study_runs_commands.py | a_request_shows_its_arithmetic_and_marks_forecasts
[Rehearse a run] | system/adopt/test_rehearsals.py | the_rows_of_a_script
gridded data in netCDF | parallel/fields/test_fields_jobs.py | scores_and_forecasts_agree_with_xarray
gridded data in netCDF | parallel/fields/test_fields_jobs.py | all_scores_of_anomalies_agree_with_xarray
a sample that is too large | parallel/domain/test_domain.py | gradients_add_up_to_those_of_whole_images
"""
PROMISES = [("README.md", row) for row in IN_README.strip().splitlines()]
PROMISES += [("docs/index.md", row) for row in IN_INDEX.strip().splitlines()]

# These pages describe no feature, or only a part of one.
WITHOUT_EVIDENCE = (
    "architecture compatibility evidence index install metrics optimizers pitfalls runs samplers silent_errors "
    "troubleshooting tuning_tasks tutorial"
)


@pytest.mark.parametrize(("page", "row"), PROMISES)
def test_a_promise_has_a_test_in_ci(repository, page, row):
    words, file, name = row.split(" | ")
    assert words in " ".join((repository / page).read_text().split())
    statements = ast.parse((repository / "tests" / file).read_text()).body
    (test,) = (node for node in statements if getattr(node, "name", "") == f"test_{name}")
    marks = [*map(ast.unparse, test.decorator_list), *map(ast.unparse, statements)]
    if {"slow", "pytest.mark.slow", "pytestmark = pytest.mark.slow"} & {*marks}:
        assert f"{file.removeprefix('system/')}::test_{name}" in [story.partition("[")[0] for story in all_stories()]


def test_the_table_of_evidence_has_every_feature(repository):
    page = (repository / "docs/evidence.md").read_text()
    _, _, *rows = (line.split(" | ") for line in page.splitlines() if line.startswith("| "))
    assert {row[1] for row in rows} == {"real", "emulated", "read"}
    pages = {path.stem for path in repository.glob("docs/*.md")}
    assert pages - {*re.findall(r"\]\((\w+)\.md", page)} == {*WITHOUT_EVIDENCE.split()}
