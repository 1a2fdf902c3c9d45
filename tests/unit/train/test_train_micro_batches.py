import pytest

from hpctrain.job.load import load_job
from hpctrain.train.micro_batches import largest_micro_batch, step_schedule


@pytest.mark.parametrize(("replicas", "passes"), [(1, 8), (3, 3), (16, 1)])
@pytest.mark.parametrize("stages", [1, 2])
def test_a_reproducible_step_has_the_same_micro_batches_at_any_size(replicas: int, passes: int, stages: int) -> None:
    job = load_job(None, ["training.reproducible=true", "training.batch_size=64"])
    schedule = step_schedule(job.training, job.parallel, replicas, stages)
    assert schedule.micro_batches == passes
    assert largest_micro_batch(job.training, replicas, schedule) == 8
