from __future__ import annotations

from dataclasses import replace

import pytest
from hypothesis import given
from hypothesis import strategies as st

from hpctrain.errors import HpctrainError, InputError, MeshError, SettingsError
from hpctrain.job.load import load_job
from hpctrain.job.settings import Job
from hpctrain.slurm.resources import (
    SlurmResources,
    check,
    early_signal_warning,
    first_element,
    num_gpus,
    seconds,
)
from hpctrain.slurm.site import Site

CPU_JOB, GPU_JOB = load_job(), load_job(None, ["run.device=cuda"])
EIGHT = SlurmResources(nodes=2, ranks_per_node=4, time="1:00:00")


@given(st.integers(0, 30), st.integers(0, 23), st.integers(0, 59), st.integers(0, 59))
def test_times_as_slurm_reads_them(d: int, h: int, m: int, s: int) -> None:
    day, hour, minute = 86400, 3600, 60
    assert seconds(f"{m}") == m * minute
    assert seconds(f"{m}:{s}") == m * minute + s
    assert seconds(f"{h}:{m}:{s:02d}") == h * hour + m * minute + s
    assert seconds(f"{d}-{h}") == d * day + h * hour
    assert seconds(f"{d}-{h}:{m:02d}") == d * day + h * hour + m * minute
    assert seconds(f"{d}-{h:02d}:{m}:{s}") == d * day + h * hour + m * minute + s


@pytest.mark.parametrize("time", ["2h", "", "1:2:3:4", "1-", "-2", "1:", "1.5", "1-2:3:4:5", " 1", "1\n", "²"])
def test_other_times_are_refused_with_those_that_are_allowed(time: str) -> None:
    with pytest.raises(InputError, match="hours:minutes:seconds, days-hours"):
        seconds(time)


@pytest.mark.parametrize("time", ["0", "0:00", "00:00:00", "0-0", "UNLIMITED", "unlimited", "INFINITE", "-1"])
def test_a_job_without_a_time_limit(time: str) -> None:
    batch = replace(EIGHT, time=time)
    check(batch, CPU_JOB.run, CPU_JOB.parallel)
    assert (batch.signal_seconds, early_signal_warning(batch)) == (120, "")


@pytest.mark.parametrize(("time", "signal"), [("2", 30), ("2:01", 60), ("3", 60), ("4", 90), ("5", 120), ("1-0", 120)])
def test_a_short_job_has_time_to_train_although_the_signal_comes_early(time: str, signal: int) -> None:
    batch = replace(EIGHT, time=time)
    check(batch, CPU_JOB.run, CPU_JOB.parallel)
    assert (batch.signal_seconds, early_signal_warning(batch)) == (signal, "")


def test_a_warning_time_of_ones_own_is_kept_and_questioned() -> None:
    batch = replace(EIGHT, time="3", warn_seconds=120)
    assert batch.signal_seconds == 120
    assert "may be stopped at once, each time it starts: --time 3 is 180 s" in early_signal_warning(batch)
    assert early_signal_warning(replace(batch, time="4")) == ""


@pytest.mark.parametrize(
    ("array", "first"),
    [("0-9", "0"), ("4,7", "4"), ("12", "12"), ("3-9:2%4", "3"), ("5%1", "5"), ("1,4-9:2%3", "1")],
)
def test_the_first_element_of_an_array(array: str, first: str) -> None:
    assert first_element(array) == first


@pytest.mark.parametrize("array", ["", "a", "-3", "1x", "%2", "0-3 --qos=x", "1,", "1-", "0-9%", "1\n"])
def test_what_is_no_array_is_refused(array: str) -> None:
    with pytest.raises(InputError, match="is not an array"):
        first_element(array)


@pytest.mark.parametrize(
    ("asked", "job", "has", "gpus"),
    [
        (None, CPU_JOB, None, 0),
        (None, CPU_JOB, 4, 0),
        (None, GPU_JOB, 4, 4),
        (2, GPU_JOB, 4, 2),
        (2, GPU_JOB, None, 2),
        (1, CPU_JOB, 4, 1),  # run.device is "auto"
        (0, GPU_JOB, 4, 0),
        (0, CPU_JOB, 0, 0),
    ],
)
def test_gpus_of_a_node(asked: int | None, job: Job, has: int | None, gpus: int) -> None:
    assert num_gpus(asked, job.needs_gpus, Site(gpus_per_node=has)) == gpus


@pytest.mark.parametrize(
    ("asked", "job", "has", "message"),
    [
        (4, CPU_JOB, 0, "--gpus-per-node 4 requests GPUs, but the site has none"),
        (None, GPU_JOB, 0, "the job requests GPUs, but the site has none"),
        (8, GPU_JOB, 4, "--gpus-per-node 8 is more than the 4 of a node"),
        (None, GPU_JOB, None, "set the number of GPUs per node with --gpus-per-node"),
    ],
)
def test_gpus_that_are_not_there(asked: int | None, job: Job, has: int | None, message: str) -> None:
    with pytest.raises(InputError, match=message):
        num_gpus(asked, job.needs_gpus, Site(gpus_per_node=has))


@pytest.mark.parametrize("mesh", [["parallel.data=8"], ["parallel.data=2", "parallel.pipeline=4"]])
def test_a_mesh_fits_its_number_of_ranks_alone(mesh: list[str]) -> None:
    job = load_job(None, mesh)
    check(EIGHT, job.run, job.parallel)
    with pytest.raises(MeshError, match="are 12 ranks"):
        check(replace(EIGHT, nodes=3), job.run, job.parallel)


def test_the_shortest_time_is_a_second_more_than_the_warning() -> None:
    warned = replace(EIGHT, warn_seconds=120)
    check(replace(warned, time=""), CPU_JOB.run, CPU_JOB.parallel)
    check(replace(warned, time="2:01"), CPU_JOB.run, CPU_JOB.parallel)
    with pytest.raises(InputError, match="--time 2:00 is 120 s"):
        check(replace(warned, time="2:00"), CPU_JOB.run, CPU_JOB.parallel)


@pytest.mark.parametrize(
    ("batch", "settings", "kind", "message"),
    [
        (EIGHT, ["parallel.data=3"], MeshError, "--nodes 2 --ranks-per-node 4 are 8 ranks: data(3) = 3 ranks"),
        (EIGHT, ["run.local_ranks=8"], SettingsError, "run.local_ranks is 8, but Slurm starts the ranks"),
        (
            replace(EIGHT, time="2:00", warn_seconds=120),
            [],
            InputError,
            "--time 2:00 is 120 s, but the job is asked to stop 120 s before",
        ),
        (replace(EIGHT, time="1"), [], InputError, "--time 1 is 60 s"),
        (replace(EIGHT, time="0", warn_seconds=70000), [], InputError, "Slurm allows at most 65535"),
        (replace(EIGHT, time="2h"), [], InputError, '"2h" is not a time'),
        (
            replace(EIGHT, array="1-2"),
            ["run.dir=a/%a"],
            InputError,
            "run.dir is a/%a, and each array element already has its own",
        ),
    ],
)
def test_what_does_not_fit_is_refused_before_it_waits(
    batch: SlurmResources, settings: list[str], kind: type[HpctrainError], message: str
) -> None:
    job = load_job(None, settings)
    with pytest.raises(kind) as refused:
        check(batch, job.run, job.parallel)
    assert message in str(refused.value)
