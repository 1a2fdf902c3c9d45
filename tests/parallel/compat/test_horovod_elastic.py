"""`hvd.elastic` and the timeline: a script that was ended goes on from its last commit, as if it had not been."""

from __future__ import annotations

import json
import os
import random
import signal
import time
from collections import Counter
from collections.abc import Callable, Iterator
from contextlib import suppress
from pathlib import Path
from typing import Any

import pytest
import torch

import hpctrain.compat.horovod as hvd
from hpctrain import Group
from hpctrain.errors import Preempted, SettingsError

NUM_SAMPLES, BATCH = 37, 3
Batches = list[list[int]]  # the samples of each


@pytest.fixture(autouse=True, scope="module")
def ranks(group: Group) -> Iterator[None]:
    hvd.init(comm=group)
    yield
    hvd.shutdown()


@pytest.fixture(autouse=True)
def each_commit_is_written(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr("hpctrain.compat.horovod.torch_elastic._SHARE_OF_TIME", 1)


def new_state() -> Any:
    torch.manual_seed(hvd.rank())  # ranks begin with different weights
    model = torch.nn.Linear(4, 2).double()
    optimizer = torch.optim.Adam(model.parameters(), lr=0.1)
    optimizer = hvd.DistributedOptimizer(optimizer, model.named_parameters())
    sampler = hvd.elastic.ElasticSampler(range(NUM_SAMPLES), seed=3)
    return hvd.elastic.TorchState(model, optimizer, sampler=sampler, epoch=0, best=float("inf"), seen=[("epoch", 0)])


def loss_of(model: torch.nn.Module, samples: list[int]) -> torch.Tensor:
    inputs = torch.randn(NUM_SAMPLES, 4, generator=torch.Generator().manual_seed(0)).double()
    return model(inputs[samples]).square().mean()


def training(directory: Path, before_commit: Callable[[Batches], Any] = len) -> Callable[[Any], Batches]:
    """Two epochs, a commit after each batch; returns the samples that this rank had."""

    @hvd.elastic.run(directory=directory)
    def train(state: Any) -> Batches:
        had: Batches = []
        while state.epoch < 2:
            batches = torch.utils.data.DataLoader(range(NUM_SAMPLES), batch_size=BATCH, sampler=state.sampler)
            for number, batch in enumerate(batches):
                state.optimizer.zero_grad()
                loss = loss_of(state.model, batch.tolist())
                loss.backward()
                state.optimizer.step()
                state.best = min(state.best, float(hvd.allreduce(loss.detach())))
                state.sampler.record_batch(number, BATCH)
                had.append(batch.tolist())
                before_commit(had)
                state.commit()
            state.epoch += 1
            state.seen.append(("epoch", state.epoch))
            state.sampler.set_epoch(state.epoch)
        return had

    return train


def fail_at(number: int) -> Callable[[Batches], None]:
    """Before the commit of that number."""

    def fail(had: Batches) -> None:
        if len(had) == number:
            raise ZeroDivisionError

    return fail


def test_a_script_goes_on_from_its_last_commit(folder: Path) -> None:
    whole = new_state()
    had = training(folder / "whole")(whole)
    assert not (folder / "whole").exists()  # it is done
    with pytest.raises(ZeroDivisionError):
        training(folder / "commits", fail_at(3))(new_state())
    again, called = new_state(), []
    again.register_reset_callbacks([lambda: called.append(again.best)])
    assert training(folder / "commits")(again) == had[2:]
    assert len(called) == 1
    assert called[0] < float("inf")
    for weight, other in zip(again.model.parameters(), whole.model.parameters(), strict=True):
        torch.testing.assert_close(weight, other, rtol=1e-12, atol=1e-14)
    assert (again.epoch, again.best, again.seen) == (2, pytest.approx(whole.best, rel=1e-12), whole.seen)


def run_until(num_steps: float, folder: Path) -> tuple[Any, Batches]:
    """Go on until so many further steps are committed; returns the state, and this rank's samples."""
    state, committed = new_state(), Batches()

    def note(had: Batches) -> None:
        if len(had) > num_steps:
            raise ZeroDivisionError
        committed.append(had[-1])

    with suppress(ZeroDivisionError):
        training(folder, note)(state)
    return state, committed


@pytest.mark.mpi(min_size=2)
def test_a_script_goes_on_with_another_number_of_ranks(group: Group, folder: Path) -> None:
    """With one rank less, then with all again: its steps are those of one process that has the batches of all."""
    hvd.shutdown()
    steps: list[tuple[list[int], ...]] = []
    for size, num_steps in ((group.size, 2), (group.size - 1, 2), (group.size, float("inf"))):
        part, committed = group.split(int(group.rank < size)), Batches()
        if group.rank < size:
            hvd.init(comm=part)
            state, committed = run_until(num_steps, folder)
            hvd.shutdown()
        part.close()
        steps += zip(*group.comm.gather_objects(committed)[:size], strict=True)
    hvd.init(comm=group)
    torch.manual_seed(0)
    serial = torch.nn.Linear(4, 2).double()
    optimizer = torch.optim.Adam(serial.parameters(), lr=0.1)
    for batches in steps:
        optimizer.zero_grad()
        torch.stack([loss_of(serial, batch) for batch in batches]).mean().backward()
        optimizer.step()
    for weight, other in zip(state.model.parameters(), serial.parameters(), strict=True):
        torch.testing.assert_close(weight, other, rtol=1e-10, atol=1e-12)
    times = Counter(sample for batches in steps for batch in batches for sample in batch)
    assert times.keys() == {*range(NUM_SAMPLES)}
    assert min(times.values()) == 2
    assert times.total() < 2 * (NUM_SAMPLES + group.size)  # what cannot be shared out evenly comes twice


def test_who_is_asked_to_stop_ends_after_a_commit(group: Group, folder: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(
        "hpctrain.compat.horovod.torch_elastic._SHARE_OF_TIME", 1e-9
    )  # the first is written, not the next

    def ask(had: Batches) -> None:
        if len(had) == 3 and group.rank == group.size - 1:
            os.kill(os.getpid(), signal.SIGTERM)

    with pytest.raises(Preempted, match="after commit 2: run the same command to continue"):
        training(folder / "commits", ask)(new_state())
    signal.signal(signal.SIGTERM, signal.SIG_DFL)
    go_on = hvd.elastic.run(lambda state: state.sampler.processed_num, directory=folder / "commits")
    assert go_on(new_state()) == 3 * BATCH * hvd.size()


def test_what_cannot_be_committed(folder: Path) -> None:
    with pytest.raises(TypeError, match="commit/table is a type, which cannot be committed"):
        hvd.elastic.run(lambda state: state.commit(), directory=folder / "a")(hvd.elastic.TorchState(table=object))
    with pytest.raises(ZeroDivisionError):
        training(folder / "b", fail_at(2))(new_state())
    with pytest.raises(SettingsError, match=r"holds commits of best, epoch, .* and this TorchState has epoch"):
        training(folder / "b")(hvd.elastic.TorchState(epoch=0))


class CountingState(hvd.elastic.TorchState):
    def __init__(self, *args: Any, **kwargs: Any) -> None:
        self.count = 0
        super().__init__(*args, **kwargs)


def test_save_and_restore() -> None:
    state = CountingState(torch.nn.Linear(2, 1), rank=hvd.rank(), mean=torch.zeros(2))
    state.rank, state.mean[0] = 5, 1.0
    state.restore()
    assert (state.rank, float(state.mean[0]), state.optimizer) == (hvd.rank(), 0.0, None)
    state.model = other = torch.nn.Linear(3, 1)
    weight = other.weight.detach().clone()
    torch.nn.init.zeros_(other.weight)
    state.restore()
    assert state.model.weight.equal(weight)
    state.sync()
    assert state.rank == 0


def test_samples_are_divided_as_by_horovod() -> None:
    sampler = hvd.elastic.ElasticSampler(range(NUM_SAMPLES), seed=3)
    sampler.set_epoch(2)
    order = list(range(NUM_SAMPLES))
    random.Random(5).shuffle(order)
    assert sampler.remaining_indices == order
    each = -(-NUM_SAMPLES // hvd.size())
    expected = (hvd.size(), hvd.rank(), each, each * hvd.size())
    assert (sampler.num_replicas, sampler.rank, sampler.num_samples, sampler.total_size) == expected
    assert list(sampler) == sampler.indices == (order * 2)[hvd.rank() : sampler.total_size : hvd.size()]
    sampler.load_state_dict({"epoch": 2, "processed_num": NUM_SAMPLES - 1})
    assert list(sampler) == [[*order[-1:], *order][hvd.rank()]]


def test_the_timeline_says_who_was_late(group: Group, folder: Path) -> None:
    file = folder / "timeline.json"
    hvd.start_timeline(str(file), mark_cycles=True)
    for name in ("a", "b"):
        hvd.allreduce(torch.ones(2), name=name)
    hvd.stop_timeline()
    group.barrier()
    hvd.allreduce(torch.ones(2), name="c")
    written = json.loads(file.read_text())
    events = written["traceEvents"]
    assert abs(written["otherData"]["start_time_since_epoch_in_micros"] / 1e6 - time.time()) < 60
    rows = {event["tid"]: event["args"]["name"] for event in events if event["name"] == "thread_name"}
    assert {*rows.values()} == {"allreduce.a", "allreduce.b", "cycles"}
    of_a = {event["name"]: event for event in events if event["ph"] == "X" and rows[event["tid"]] == "allreduce.a"}
    assert of_a.keys() == {"NEGOTIATE_ALLREDUCE", "ALLREDUCE", *map(str, range(group.size))}
    end = of_a["NEGOTIATE_ALLREDUCE"]["ts"] + of_a["NEGOTIATE_ALLREDUCE"]["dur"]
    assert abs(of_a["ALLREDUCE"]["ts"] - end) <= 1
    assert all(of_a[str(rank)]["ts"] <= end + 1 for rank in range(group.size))
