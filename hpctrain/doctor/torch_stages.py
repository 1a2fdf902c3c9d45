"""The stages of `submit --doctor` that need torch: GPUs, transport, and a run that stops and resumes. All ranks."""

from __future__ import annotations

import signal
import time

import torch

from hpctrain.base.formatting import binary_size, count, number
from hpctrain.collectives.group import Group
from hpctrain.comm.rank_ranges import listed_by_rank
from hpctrain.doctor.findings import Finding, Status
from hpctrain.doctor.gpu_paths import gpus_of_ranks, torch_gpu
from hpctrain.doctor.job_report import STOP_FILE, problem, tell
from hpctrain.errors import EnvironmentProblem
from hpctrain.launch.directory_lock import is_locked
from hpctrain.parallel.distribute import distribute
from hpctrain.run.run import Run

_BUCKET_LENGTH = 25 * 2**18
_NUM_TIMED = 5
_STEPS_OF_A_START = 3
_SIGNAL_SECONDS = 60


def check_gpus(world: Group, gpus_per_node: int) -> torch.device:
    """Returns the device for the further stages: the CPU, unless all ranks have a GPU."""
    if not gpus_per_node and not any(world.comm.gather_objects(torch.cuda.is_available())):
        tell(Finding("gpus", Status.OK, "none requested; --gpus-per-node N tests them"))
        return torch.device("cpu")
    obstacle = ""
    try:
        gpu = torch_gpu(world)
        gpu_id = str(torch.cuda.get_device_properties(world.device).uuid)
        torch.ones(1, device=world.device).sum().item()  # fails if torch was not built for this kind of GPU
    except (RuntimeError, EnvironmentProblem) as error:
        obstacle = f"torch: {error}"
    if obstacles := [(rank, text) for rank, text in enumerate(world.comm.gather_objects(obstacle)) if text]:
        tell(problem("gpus", listed_by_rank(obstacles)))
        return torch.device("cpu")
    num_gpus = len(set(world.comm.gather_objects((world.node, gpu_id))))
    if num_gpus < world.size:
        advice = "Check --ranks-per-node, `gpu_request`, and the options for GPUs in `enter` and `launcher`"
        tell(problem("gpus", f"{world.size} ranks share {count(num_gpus, 'GPU')}", advice))
    else:
        tell(Finding("gpus", Status.OK, f"each rank has its own {torch.cuda.get_device_name(world.device)}"))
    for finding in gpus_of_ranks(world, "gpu", gpu):
        if finding.status is not Status.OK:
            tell(finding)
    return world.device


def check_transport(world: Group, device: torch.device) -> None:
    """Sum a bucket of gradients as a job does, and measure that."""
    bucket = torch.full((_BUCKET_LENGTH,), world.rank % 7 + 1.0, device=device)
    route = world.comm.library
    if device.type != "cpu":
        route += f", GPUs by {world.describe_path(bucket)}"
    if not (world.all_reduce(bucket) == sum(rank % 7 + 1 for rank in range(world.size))).all():
        raise EnvironmentProblem(f"the sum over {route} is wrong on rank {world.rank}")
    world.barrier()
    start = time.perf_counter()
    for _ in range(_NUM_TIMED):
        world.all_reduce(bucket)[0].item()  # waits for a GPU
    seconds = max(world.comm.gather_objects(time.perf_counter() - start)) / _NUM_TIMED
    if world.num_nodes > 1:
        bytes_of_a_node = 2 * bucket.nbytes * (world.num_nodes - 1) / world.num_nodes  # the least that it must send
        speed = f"{number(bytes_of_a_node / seconds / 1e9)} GB/s between nodes"
    else:
        speed = "--nodes 2 tests the network"
    tell(Finding("transport", Status.OK, f"{route}; a sum of {binary_size(bucket.nbytes)} is right; {speed}"))


def train(device: torch.device) -> None:
    """Make some steps, and exit with a checkpoint. The next start resumes from it, and makes as many again."""
    try:
        with Run("doctor", f"run.device={device.type}") as run:
            _check_locks(run)
            model, optimizer = distribute(*_model(device))
            run.track(model=model, optimizer=optimizer)
            resumed_step = run.num_steps
            for step in run.steps(2 * _STEPS_OF_A_START):
                loss = _update(model, optimizer, _samples(step, run.world.size)[run.world.rank].to(device))
                if step + 1 == _STEPS_OF_A_START:
                    _compare_with_one_process(model, step + 1, run.world.size)
                    tell(Finding("steps", Status.OK, f"{step + 1} on {device.type}, with the weights of one process"))
                    _stop_as_at_a_time_limit(run)
                run.step(loss=loss)
            _compare_with_one_process(model, run.num_steps, run.world.size)
    except SystemExit:
        tell(Finding("save", Status.OK, f"a checkpoint of step {run.num_steps}"))
        raise
    tell(Finding("requeue", Status.OK, f"the next start resumed after step {resumed_step}, with the right weights"))


def _check_locks(run: Run) -> None:
    """Rank 0 holds the lock of the run. The last rank is on another node, if there is one."""
    world = run.world
    if world.comm.gather_objects(world.rank == world.size - 1 and is_locked(run.dir))[-1]:
        tell(Finding("locks", Status.OK, "they keep a second job out of a run"))
    else:
        words = "they do not reach all ranks, so only a heartbeat keeps a second job out of a run: see `scratch`"
        tell(Finding("locks", Status.WARNING, words))


def _stop_as_at_a_time_limit(run: Run) -> None:
    """The signal goes from the batch shell to the supervisor, whose file the ranks read."""
    if run.world.rank == 0:
        (run.dir / STOP_FILE).touch()
    deadline = time.monotonic() + _SIGNAL_SECONDS
    while not run.stop_request and time.monotonic() < deadline:
        time.sleep(0.1)
    has_signal = run.world.comm.gather_objects(bool(run.stop_request))
    if any(has_signal):
        tell(Finding("stop signal", Status.OK, "the warning before a time limit reaches the ranks"))
    else:
        tell(problem("stop signal", "the ranks get no warning before a time limit, so they would not save"))
        run.stop_request.signal = signal.SIGUSR1  # so that the save and the requeue are tested nevertheless


def _model(device: torch.device) -> tuple[torch.nn.Module, torch.optim.Optimizer]:
    torch.manual_seed(0)
    model = torch.nn.Linear(8, 8).to(device)
    return model, torch.optim.SGD(model.parameters(), lr=0.1, momentum=0.9)


def _samples(step: int, num_ranks: int) -> torch.Tensor:
    return torch.randn(num_ranks, 4, 8, generator=torch.Generator().manual_seed(step))


def _update(model: torch.nn.Module, optimizer: torch.optim.Optimizer, samples: torch.Tensor) -> torch.Tensor:
    optimizer.zero_grad()
    loss = torch.nn.functional.mse_loss(model(samples), samples)
    loss.backward()  # type: ignore[no-untyped-call]
    optimizer.step()
    return loss


def _compare_with_one_process(model: torch.nn.Module, num_steps: int, num_ranks: int) -> None:
    alone, optimizer = _model(torch.device("cpu"))
    for step in range(num_steps):
        _update(alone, optimizer, _samples(step, num_ranks))
    for weight, expected in zip(model.parameters(), alone.parameters(), strict=True):
        if not torch.allclose(weight.cpu(), expected, atol=1e-3):  # vendors' images multiply in TF32
            raise EnvironmentProblem(f"after {num_steps} steps the weights are not those of one process")
