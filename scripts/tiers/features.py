"""The features, their test files, and the stories that CI runs for them.

A story is a system test that uses a feature from the outside, with real launches. CI runs the first story of each
feature, and `make test-features` runs all, even if they are marked `slow`.
tests/architecture/test_features.py checks this table against the tests and the commands.
"""

from __future__ import annotations

from dataclasses import dataclass
from fnmatch import fnmatch
from pathlib import Path

TESTS = Path(__file__).parents[2] / "tests"


@dataclass(frozen=True)
class Feature:
    """The tests of one feature.

    Attributes:
        patterns: of paths below tests/, separated by spaces. `*` also matches `/`. A file may serve several features.
        stories: names of tests below tests/system/. The first is the one of CI.
        commands: those of `hpctrain` that the stories run.
    """

    patterns: str
    stories: tuple[str, ...]
    commands: str = ""


# A file that also matches a feature is not the core's.
CORE = Feature(
    "unit/arrays/* unit/checkpoint/* unit/collectives/* unit/comm/* unit/job/* unit/launch/* unit/layout/* "
    "unit/checks/* "
    "unit/parallel/* unit/resilience/* unit/run/* unit/run_dir/* unit/start/* unit/torch_support/* unit/tracing/* "
    "*/test_access.py */test_formatting.py */test_plotting.py */test_printable.py */test_system_calls.py "
    "*/test_data_access.py "
    "*/test_text_encodings.py */test_url.py */test_whole_file.py */test_fresh_files.py */test_cached.py "
    "*/test_signatures.py "
    "parallel/checkpoint/* parallel/collectives/* parallel/data/* parallel/distribute/* parallel/run/* "
    "system/checkpoint/* system/launch/* system/parallel/* system/resilience/* system/security/* system/test_lost_*",
    (
        "package/test_readme.py::test_the_commands_work_as_printed",
        "checkpoint/test_resume.py::test_a_run_can_go_on_with_other_ranks_and_longer",
        "checkpoint/test_resume.py::test_a_killed_run_goes_on_and_ends_as_if_nothing_had_been",
        "parallel/test_pipeline.py::test_a_run_in_stages_shows_its_mesh_and_how_long_they_wait",
        "checkpoint/test_resume.py::test_checkpoints_of_the_first_format_are_continued",
    ),
    "train",
)

EVERY_COMMAND = "package/test_installed.py::test_the_main_job_and_every_command[wheel]"
IN_TWO_PARTS = "parallel/test_composition.py::test_a_run_in_two_parts_is_the_whole_run"
FAILURE_ON_AN_AXIS = "resilience/test_divided_failures.py::test_all_ranks_end_and_the_message_names_the_rank"
TENSOR, DOMAIN = f"{FAILURE_ON_AN_AXIS}[tensor-forward-raise]", f"{FAILURE_ON_AN_AXIS}[domain-hook-raise]"
RIGHT_PROGRAMS = "checks/test_right_programs.py::test_calls_batches_and_weights_are_those_of_plain_torch"
FIRST_DAY = "slurm/test_first_day.py"

FEATURES = {
    # Ways in.
    "jobs": Feature(
        "unit/train/* parallel/train/* system/train/* */test_new.py parallel/run/*task* parallel/run/*_jobs.py "
        "parallel/run/test_mistakes.py "
        "parallel/run/test_training_features.py parallel/run/test_weighted_losses.py",
        (
            EVERY_COMMAND,
            "train/test_model_jobs.py::test_the_job_reaches_what_it_says[digits_mlp]",
            "train/test_notebook.py::test_a_job_file_alone_is_trained_and_resumed_only_with_its_split[numpy]",
            "train/test_memory.py::test_what_ranks_share_they_hold_once[numpy]",
        ),
        "new checkpoint",
    ),
    "scripts": Feature(
        "unit/adopt/* system/adopt/*",
        ("adopt/test_plain_scripts.py::test_a_restart_names_the_rank_that_failed_first[kill-local]",),
    ),
    "lightning": Feature(
        "*lightning*",
        (
            "adopt/test_lightning_scripts.py::test_a_validation_loses_no_batch[accumulate-KILL-1-5]",
            "adopt/test_lightning_files.py::test_a_lost_step_has_replaced_the_best_file[named]",
        ),
    ),
    "trainer": Feature(
        "*/adopt/*transformers*",
        ("adopt/test_transformers_scripts.py::test_a_kill_and_the_loss_of_output_dir_lose_nothing",),
    ),
    "checks": Feature(
        "system/checks/*",
        (f"{RIGHT_PROGRAMS}[loop-2]", f"{RIGHT_PROGRAMS}[task-1]"),
    ),
    "compat": Feature(
        "*/compat/* *horovod* *torch_distributed*",
        ("compat/test_from_others.py::test_the_loops_learn_the_same",),
    ),
    # Models and data.
    "models": Feature(
        "unit/nn/* unit/layers/* unit/models/* unit/optim/*",
        ("train/test_train.py::test_a_gan_draws_the_same_with_either_engine",),
    ),
    "data": Feature(
        "unit/data/* system/data/* */test_fuzz.py */test_damaged_files.py */test_recorded_survey.py",
        (
            "data/test_masks.py::test_evaluate_and_predict_keep_the_mask",
            "data/test_object_store.py::test_it_trains_from_a_bucket_as_from_a_disk",
            "data/test_outage.py::test_a_stop_request_does_not_wait_for_a_retry",
        ),
    ),
    "pretrained": Feature(
        "*pretrained* *lora* *tuning_kinds* *tuning_jobs* *frozen_base* *token_batches* */test_levers.py "
        "*/test_saved_meaning.py *transformers_plans* parallel/architectures/*",
        ("package/test_readme.py::test_a_model_is_tuned_with_lora_and_exported",),
    ),
    "fields": Feature("*/fields/*", ("fields/test_fields_manual.py::test_a_killed_prediction_goes_on",)),
    "compile": Feature("*compile*", ("train/test_compile.py::test_the_other_rank_finds_both_passes_in_the_cache",)),
    # Axes and strategies.
    "axes": Feature(
        "*/model_parallel/* parallel/habits/* *habit_survey* */test_*axes* *composition* *on_meshes* *divided* "
        "*large_models* *larger_than* */test_forward_backward.py */test_reading_alone.py",
        (TENSOR, DOMAIN),
    ),
    "pipeline": Feature(
        "*pipeline* unit/assembly/* unit/schedules/* */test_*axes*",
        ("parallel/test_pipeline.py::test_a_run_in_stages_shows_its_mesh_and_how_long_they_wait",),
    ),
    "tensor": Feature("*/tensor/* *parallel_tensor* *_tensor.py */test_*axes*", (TENSOR,)),
    "domain": Feature("*domain* */test_*axes*", (DOMAIN,)),
    "experts": Feature("*experts*", ("parallel/test_experts_job.py::test_experts_on_two_ranks_resume_on_one",)),
    "sharding": Feature(
        "*sharding* *sharded* *device_shard* *whole_matrices*",
        (f"{IN_TWO_PARTS}[sharded parameters, fp16]", f"{IN_TWO_PARTS}[sharded gradients, numpy]"),
    ),
    "strategies": Feature(
        "*/strategies/* *gossip* *hogwild* *local_sgd* *local_steps* *parameter_server* *asynchronous* "
        "*device_strategies*",
        (
            f"{IN_TWO_PARTS}[overlapped diloco]",
            "parallel/test_composition.py::test_strategies_that_mean_the_same_step_come_to_the_same_loss",
            "parallel/test_asynchronous.py::test_a_rank_that_is_suspended_holds_up_nobody_and_catches_up[hogwild]",
            "parallel/test_local_steps.py::test_a_run_goes_on_with_an_average_under_way",
        ),
    ),
    "compression": Feature("*compress*", (f"{IN_TWO_PARTS}[powersgd]", f"{IN_TWO_PARTS}[compressed gossip]")),
    "reproducible": Feature(
        "*reproducible*", ("parallel/test_reproducible.py::test_nor_with_processes_of_their_own_and_without_mpi",)
    ),
    "gpu": Feature(
        "*gpu* *cupy* *cuda* parallel/device/*", ("commands/test_on_emulated_gpus.py::test_the_doctor_tries_each_path",)
    ),
    # Launches and failures.
    "local": Feature(
        "system/launch/test_local.py",
        ("launch/test_local.py::test_a_killed_rank_ends_the_others_and_is_named",),
        "local",
    ),
    "gloo": Feature("*gloo*", ("launch/test_gloo.py::test_torchrun_trains_a_job_as_one_process_does",)),
    "hosts": Feature(
        "*/test_hosts.py */test_growth*.py",
        (
            "launch/test_hosts.py::test_a_stopped_run_continues_on_fewer_hosts[6_then_4]",
            "launch/test_growth.py::test_only_a_planted_fault_grows_too_fast",
        ),
    ),
    "nfs": Feature("system/nfs/*", ("nfs/test_nfs.py::test_a_supervisor_sees_its_run_complete_on_other_nodes",)),
    "slurm": Feature(
        "*slurm*",
        (
            "slurm/test_submit.py::test_a_job_that_is_followed_gives_its_exit_code",
            "slurm/test_submit_script.py::test_a_script_runs_from_a_snapshot",
            "slurm/test_submit_sweep.py::test_a_job_is_swept_on_one_node",
            "slurm/test_step_gpus.py::test_each_rank_has_a_gpu_of_its_own[gpus-srun]",
            f"{FIRST_DAY}::test_the_host_has_no_torch_and_nobody_has_mpi",
            f"{FIRST_DAY}::test_a_job_file_in_a_container_ends_as_an_undisturbed_one",
            f"{FIRST_DAY}::test_a_lightning_script_ends_as_without_hpctrain",
            f"{FIRST_DAY}::test_a_clean_environment_ends_the_job_at_once_and_is_named",
        ),
        "submit",
    ),
    "supervise": Feature(
        "*supervise*",
        ("resilience/test_supervise.py::test_a_stop_request_is_passed_on_and_the_same_command_continues",),
        "supervise",
    ),
    "flight": Feature(
        "system/resilience/*stall*",
        ("resilience/test_stall.py::test_what_a_killed_job_did_last_can_be_read",),
        "flight",
    ),
    # Services of a run.
    "backup": Feature(
        "*backup* */test_lost_run.py",
        ("checkpoint/test_lost_run.py::test_the_same_supervised_command_continues_a_lost_run",),
    ),
    "staging": Feature(
        "*/services/*stage* */test_stage.py", ("launch/test_stage.py::test_ranks_import_and_read_from_their_node",)
    ),
    "exporters": Feature(
        "*exporters*", ("train/test_exporters.py::test_a_job_sends_its_losses_to_tensorboard_and_prometheus",)
    ),
    "privacy": Feature(
        "*privacy* *private_restarts*", ("security/test_private_restarts.py::test_a_supervised_restart_costs_nothing",)
    ),
    "encryption": Feature(
        "*encrypt*",
        (
            "checkpoint/test_encrypted_runs.py::test_train_rotate_lose_the_directory_continue_and_use",
            "checkpoint/test_encrypted_runs.py::test_encrypted_data_train_as_plain_ones",
        ),
        "encrypt key",
    ),
    "signatures": Feature(
        "*signing* *signed*", ("security/test_signed_models.py::test_initial_weights_and_load_model",), "signature"
    ),
    # Commands around a run.
    "results": Feature(
        "*canary* unit/inference/* *results_commands* parallel/run/test_results.py */test_scores.py *torchmetrics* "
        "*/test_prediction_columns.py */test_closed_outputs.py",
        ("commands/test_results_commands.py::test_the_commands_of_the_manual",),
        "evaluate predict",
    ),
    "rehearse": Feature(
        "*rehears*",
        (
            "commands/test_rehearse.py::test_a_job_agrees"
            "[digits_mlp.toml model.engine=numpy training.batch_per_rank=32]",
            "adopt/test_rehearsals.py::test_the_rows_of_a_script"
            "[plain-correct-0-ran, same, not compared, not compared-9 steps on 2 ranks]",
        ),
        "rehearse",
    ),
    "study": Feature(
        "*study* system/commands/test_report.py */test_user_files.py",
        (
            "commands/test_study.py::test_a_study_runs_and_is_graded",
            "commands/test_study_causes.py::test_a_planted_cause_is_named_with_a_command_that_works[a slow rank]",
            "adopt/test_study_and_watch.py::test_a_study_finds_the_samples_and_a_slow_rank",
        ),
        "study",
    ),
    "sweep": Feature(
        "*sweep*", ("commands/test_sweep.py::test_runs_equal_those_of_train_and_a_grid_can_grow",), "sweep compare"
    ),
    "watch": Feature(
        "*/watch/* *_watch.py",
        ("commands/test_watch.py::test_a_run_is_shown_once_and_followed_until_it_is_stopped",),
        "watch",
    ),
    "doctor": Feature(
        "*doctor*",
        ("commands/test_doctor.py::test_alone", "slurm/test_submit_doctor.py::test_a_wrong_key_is_named[python]"),
        "doctor",
    ),
    "bench": Feature("*/bench/* */test_bench.py", ("commands/test_bench.py::test_every_operation_is_right",), "bench"),
    "plan": Feature("unit/costs/* unit/test_plan* *forecast*", (EVERY_COMMAND,), "plan"),
    "preview": Feature("*preview*", (EVERY_COMMAND,), "preview"),
    # The project itself.
    "manual": Feature(
        "unit/test_docs* system/examples/* system/package/*",
        (
            "package/test_readme.py::test_the_commands_work_as_printed",
            "examples/test_ways_to_start.py::test_a_cell[mpi4py_loop-supervise]",
        ),
    ),
    "own_layers": Feature(
        "*own_layers* */test_nn_factory.py */test_nn_loop.py */test_nn_buffers.py */test_random_nn_models.py "
        "*/test_numpy_examples.py",
        ("examples/test_numpy_examples.py::test_the_commands_of_the_page_work_without_torch",),
    ),
    "benchmarks": Feature("*benchmarks*", ("test_benchmarks.py::test_it_runs_at_a_tiny_size[all_reduce]",)),
    "testing": Feature(
        "unit/test_support_* unit/test_tiers.py system/test_system_habits.py",
        ("test_system_habits.py::test_a_failure_on_one_rank_ends_the_world",),
    ),
}

# Slow launches of the core that need too much time, or more than `make test` installs.
FURTHER_STORIES = ("test_lost_names.py::test_closing_the_last_model_restores_torch",)

# CI also runs the quick tests of these files, which open what the releases have stored.
STORED_RUNS = ("checkpoint/test_releases.py", "checkpoint/test_released_models.py")
NOT_IN_STORIES = {"nfs": "needs User-Mode Linux", "gpu": "runs in make test-older-torch"}


def all_files() -> list[str]:
    """The test files, relative to tests/. Those of the architecture are for `make check`."""
    paths = [path.relative_to(TESTS) for path in TESTS.rglob("test_*.py")]
    return sorted(path.as_posix() for path in paths if path.parts[0] != "architecture")


def files_of(feature: Feature) -> list[str]:
    """The test files of a feature or of the core, relative to tests/."""
    files = [file for file in all_files() if _matches(file, feature)]
    if feature is CORE:
        return [file for file in files if not any(_matches(file, other) for other in FEATURES.values())]
    return files


def all_stories() -> list[str]:
    """Each story once, relative to tests/system/."""
    stories = [story for feature in (CORE, *FEATURES.values()) for story in feature.stories]
    return list(dict.fromkeys([*stories, *FURTHER_STORIES]))


def first_stories() -> list[str]:
    """One for each feature, without those that `make test` has."""
    stories = (feature.stories[0] for name, feature in FEATURES.items() if name not in NOT_IN_STORIES)
    return [story for story in dict.fromkeys(stories) if story not in CORE.stories]


def _matches(file: str, feature: Feature) -> bool:
    return any(fnmatch(file, pattern) for pattern in feature.patterns.split())
