"""Each promise of README has a test that `make test-features` runs."""

import ast

import pytest

# README's words, the file below tests/, and the name of the test.
PROMISES = """
data, pipeline, tensor | parallel/distribute/test_compositions.py | every_mesh_trains_as_one_process
domain | parallel/domain/test_domain.py | gradients_add_up_to_those_of_whole_images
expert parallelism | parallel/tensor/test_experts.py | experts_on_other_ranks_train_as_those_of_one_process
survives time limits | system/slurm/test_preemption.py | a_job_that_comes_to_its_time_limit
lost nodes | system/slurm/test_preemption.py | a_job_that_loses_a_node_goes_on_with_its_spare
standard wheels, with nothing to compile | system/package/test_installed.py | the_main_job_and_every_command
follow the [tutorial] | system/package/test_readme.py | the_tutorial_works_on_a_laptop
the same job on 8 ranks | system/package/test_readme.py | make_train_is_the_main_job
runs here [unchanged] | system/adopt/test_plain_scripts.py | a_script_is_a_run
without code, also with LoRA | system/package/test_readme.py | a_model_is_tuned_with_lora_and_exported
the same command resumes | system/checkpoint/test_resume.py | ten_steps_equal_five_and_five
resumes on any number of ranks | system/examples/test_examples.py | the_starting_points_and_the_pinn
prints its Slurm script | system/package/test_readme.py | the_commands_work_as_printed
tested on an emulated device | parallel/device/test_device_jobs.py | a_built_in_job
Losses are the same | system/train/test_world_size.py | losses_do_not_depend_on_the_number_of_ranks
[encryption] | system/checkpoint/test_encrypted_runs.py | train_rotate_lose_the_directory_continue_and_use
[differential privacy] | parallel/run/test_privacy.py | the_noise_is_added_once_and_does_not_follow_from_the_seed
[compatibility] | system/checkpoint/test_releases.py | a_run_continues_as_with_its_release
"""


@pytest.mark.parametrize("row", PROMISES.strip().splitlines())
def test_a_promise_has_a_test_that_is_not_slow(repository, row):
    words, file, name = row.split(" | ")
    assert words in " ".join((repository / "README.md").read_text().split())
    statements = ast.parse((repository / "tests" / file).read_text()).body
    (test,) = (node for node in statements if getattr(node, "name", "") == f"test_{name}")
    assert "pytest.mark.slow" not in map(ast.unparse, test.decorator_list)
    assert "pytestmark = pytest.mark.slow" not in map(ast.unparse, statements)
