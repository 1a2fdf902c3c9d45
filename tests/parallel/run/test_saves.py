"""Saves in the background and snapshots in memory: they change no result, and a restart finds a whole one."""

from __future__ import annotations

import errno
import shutil
import signal
import threading
import time
from contextlib import nullcontext
from dataclasses import replace
from types import SimpleNamespace

import numpy as np
import pytest
import torch
from torch import nn

import hpctrain
from hpctrain.checkpoint import background
from hpctrain.checkpoint.folder import Folder
from hpctrain.checkpoint.node_memory import NodeSnapshots, UnreadableSnapshotError
from hpctrain.checkpoint.reader import Checkpoint
from hpctrain.checkpoint.snapshot import take_snapshot
from hpctrain.checkpoint.write import DraftFile
from hpctrain.errors import CheckpointError, MemoryShortage, NonFiniteLossError
from hpctrain.launch.supervision import Supervision
from hpctrain.layout.shards import Shard
from hpctrain.run import lifecycle
from hpctrain.run.rescue import rescue
from hpctrain.run.saving import checkpoint_saver, host_memory, tracked
from hpctrain.run.start import choose_services
from hpctrain.run.start.load import load_continued
from hpctrain.run.step_end import StepEnd
from hpctrain.train.run import run_job, run_of

QUIET = ("run.curves=false", "run.progress=none")
SNAPSHOTS, BACKGROUND = "checkpoint.snapshot_seconds=1e-9", "checkpoint.background=true"


class KilledError(Exception):
    pass


@pytest.fixture
def launch(world, folder, monkeypatch):
    """`launch(group)`: the next run is a new launch of a supervisor; `dies_at`: after the snapshot of that step."""
    write_snapshot = StepEnd.write_snapshot

    def begin(group=world.group, dies_at=0):
        def dying(step_end, *arguments):
            write_snapshot(step_end, *arguments)
            if 0 < dies_at <= step_end._run.num_steps:
                raise KilledError

        group.comm.idle_barrier()
        files = Supervision(folder, 1, str(folder / f"node-{group.topology.nodes[group.rank]}"))
        placed = replace(world, group=group, comm=group.comm)
        for module in (lifecycle, choose_services):
            monkeypatch.setattr(module, "supervision", lambda: files)
        monkeypatch.setattr(lifecycle, "joined_world", lambda: placed)
        monkeypatch.setattr(StepEnd, "write_snapshot", dying)
        return placed

    return begin


@pytest.fixture
def notes(monkeypatch):
    said = []
    monkeypatch.setattr(hpctrain.Run, "note", lambda run, message: said.append(message))
    return said


def job(world, folder, *settings):
    own = ("run.resume=auto", f"run.dir={folder}", "training.max_steps=7", "optimizer.name=adam", "model.kind=mlp")
    loaded = load_continued(None, [*QUIET, *own, *settings], world.group.size, by_mpi=True)
    world.comm.idle_barrier()
    run_job(run := run_of(loaded.job, world), loaded)
    return run


def count(folder, *settings, steps=6, each=lambda run: None):
    """A loop whose arrays, a common one and one of each rank, tell its step."""
    with hpctrain.Run("test", *QUIET, *settings, dir=folder / "run") as run:
        common, own = np.zeros(1000), np.full(3, run.world.rank, np.int8)
        run.track(common=common, own=own)
        for _ in run.steps(steps):
            common += 1
            own += 1
            run.step()
            each(run)
    assert {*common} == {run.num_steps}
    assert {*own} == {np.int64(run.num_steps + run.world.rank).astype(np.int8)}
    return run


def saved_steps(folder):
    return sorted(int(name[5:]) for name in Folder(folder / "run" / "checkpoints").names())


def count_until_killed(launch, group, folder, step, *settings):
    launch(group, step)
    with pytest.raises(KilledError):
        count(folder, SNAPSHOTS, *settings)
    launch(group)


def slow(*values):
    return [pytest.param(value, marks=pytest.mark.slow) for value in values]


@pytest.mark.many_cases
@pytest.mark.mpi(min_size=2)
@pytest.mark.parametrize(
    "settings",
    [
        "training.ema=0.5",
        "parallel.shard=parameters model.hidden=[1100]",
        "parallel.strategy=local_sgd parallel.sync_every=3",
        *slow(
            "parallel.shard=optimizer model.hidden=[1100]",
            "parallel.shard=gradients training.precision=bf16_mixed",
            "parallel.strategy=local_sgd parallel.sync_every=2 parallel.overlap=true parallel.compression=int8",
            "parallel.strategy=gossip parallel.overlap=true",
            "parallel.strategy=gossip parallel.gossip=push_sum",
            "parallel.strategy=gossip parallel.gossip=gradient_tracking",
            "parallel.strategy=diloco parallel.sync_every=3 model.kind=cnn",
            "parallel.compression=powersgd",
            "parallel.compression=random_k parallel.compression_ratio=0.01 model.engine=numpy",
            "parallel.strategy=central",
            "parallel.strategy=parameter_server",
            "parallel.pipeline={ranks} model.hidden=[12,12,12,12]",
            "parallel.pipeline={ranks} model.kind=transformer model.tied=true model.layers=4 "
            "model.width=16 data.context=6 data.source=text data.path={text}",
            "parallel.shard=optimizer model.engine=numpy",
            "parallel.tensor={ranks} model.hidden=[12,12] parallel.order=[tensor,domain,experts,data,pipeline]",
        ),
    ],
)
def test_a_job_has_the_same_bits_with_saves_at_each_step_and_a_restart(launch, nodes, folder, text, settings):
    settings = settings.format(ranks=nodes.size, text=text).split()
    undisturbed = job(launch(nodes), folder / "plain", *settings, "checkpoint.snapshot_seconds=0").summary
    settings += [SNAPSHOTS, BACKGROUND, "checkpoint.every_steps=2"]
    with pytest.raises(KilledError):
        job(launch(nodes, dies_at=4), folder / "run", *settings)
    run = job(launch(nodes), folder / "run", *settings)
    assert (run.info.first_step, run.saver.is_from_snapshot) == (4, True)
    assert [run.summary[key] for key in ("weights_sha256", "final")] == [
        undisturbed[key] for key in ("weights_sha256", "final")
    ]
    assert saved_steps(folder) == [5, 6, 7]  # 5 makes up for the one that was in flight
    assert not [*folder.rglob("slot-*")]


@pytest.mark.slow
@pytest.mark.mpi(min_size=2)
@pytest.mark.parametrize("strategy", ["hogwild", "parameter_server parallel.consistency=asynchronous"])
def test_ranks_that_do_not_step_together(launch, folder, strategy):
    settings = [*f"parallel.strategy={strategy}".split(), SNAPSHOTS, BACKGROUND, "checkpoint.every_steps=10"]
    with pytest.raises(KilledError):
        job(launch(dies_at=14), folder / "run", *settings, "training.max_steps=40")
    run = job(launch(), folder / "run", *settings, "training.max_steps=40")
    assert run.saver.is_from_snapshot
    assert saved_steps(folder)[-1] == 40


def script(folder, *settings, poison_at=-1, accumulate=1, **strategy):
    torch.manual_seed(0)
    data = torch.utils.data.TensorDataset(torch.randn(36, 6))
    with hpctrain.Run("test", *QUIET, *settings, dir=folder) as run:
        model = nn.Sequential(nn.Linear(6, 8), nn.BatchNorm1d(8), nn.Dropout(), nn.Linear(8, 2)).to(run.device)
        optimizer = torch.optim.Adam(model.parameters())
        model, optimizer = hpctrain.distribute(model, optimizer, group=run.world, **strategy)
        loader, noise = run.loader(data, 12), np.random.default_rng(run.world.rank)
        run.track(model=model, optimizer=optimizer, noise=noise)
        for _ in run.epochs(3):
            for (inputs,) in loader:
                (model(inputs.to(run.device)) - noise.random()).square().mean().backward()
                if (run.num_steps + 1) % accumulate == 0:
                    optimizer.step()
                    optimizer.zero_grad()
                if run.num_steps + 1 == poison_at:
                    model[0].weight.data[0] = torch.nan
                run.step()
        return run, hpctrain.state_dict(model)["model"]


@pytest.mark.many_cases
@pytest.mark.parametrize(
    "strategy",
    [{}, *slow({"shard": "parameters"}, {"strategy": "local_sgd", "sync_every": 2}, {"strategy": "gossip"})],
    ids=str,
)
def test_a_script_has_the_same_bits(launch, nodes, folder, strategy):
    launch(nodes)
    _, undisturbed = script(folder / "plain", "checkpoint.snapshot_seconds=0", **strategy)
    for step in (3, 5, 0):  # the end of an epoch, and its middle
        launch(nodes, step)
        with pytest.raises(KilledError) if step else nullcontext():
            run, weights = script(folder / "run", SNAPSHOTS, BACKGROUND, "checkpoint.every_steps=4", **strategy)
    assert run.info.first_step == 5
    torch.testing.assert_close(weights, undisturbed, rtol=0, atol=0)


@pytest.mark.slow
@pytest.mark.parametrize(
    "strategy", [{}, {"shard": "gradients"}, {"shard": "parameters"}, {"strategy": "gossip"}], ids=str
)
def test_saves_leave_accumulated_gradients_alone(launch, nodes, folder, strategy):
    weights = []
    for settings in (["checkpoint.snapshot_seconds=0"], [SNAPSHOTS, BACKGROUND, "checkpoint.every_steps=1"]):
        launch(nodes)
        weights.append(script(folder / str(len(weights)), *settings, accumulate=3, **strategy)[1])
    if "shard" in strategy:  # ranks average these in a step, and also for a save: the same mean, rounded more often
        for name in ("1.running_mean", "1.running_var"):
            torch.testing.assert_close(*(state.pop(name) for state in weights), rtol=0, atol=torch.finfo().eps)
    torch.testing.assert_close(*weights, rtol=0, atol=0)


@pytest.mark.most_ranks(2)
def test_weights_that_are_not_finite_are_saved_nowhere(launch, folder):
    launch()
    with pytest.raises(NonFiniteLossError, match="after step 5"):
        script(folder / "run", SNAPSHOTS, BACKGROUND, "checkpoint.every_steps=5", poison_at=5)
    launch()
    assert saved_steps(folder) == []
    assert script(folder / "run")[0].info.first_step == 4


def test_training_goes_on_while_a_rank_writes_its_copy(group, folder, monkeypatch):
    may_write, write, published = threading.Event(), background.write, []

    def late(*arguments):
        assert group.rank < group.size - 1 or may_write.wait(60)
        return write(*arguments)

    def each(run):
        if run.num_steps == 1:
            run.save()
        if run.num_steps == 9:
            assert saved_steps(folder) == []
            may_write.set()
        if run.saver.saved_step == 2:
            published.append(run.num_steps)
            run.stop()
        time.sleep(0.002)

    monkeypatch.setattr(background, "write", late)
    count(folder, BACKGROUND, steps=10_000, each=each)
    assert published[0] > 9
    first = Checkpoint(Folder(folder / "run" / "checkpoints"), "step-00000002").verify()
    assert [{*first.read(name)} for name, array in first.arrays.items() if array.shape == (1000,)] == [{2}]


@pytest.mark.parametrize("method", ["create", "publish"])
def test_an_error_in_the_background_is_raised_by_a_step_on_all_ranks(group, folder, monkeypatch, method):
    def fail(*_):
        raise OSError(errno.EIO, "the disk has failed")

    def each(run):
        assert run.num_steps < 10_000
        if run.num_steps == 1:
            run.save()
        time.sleep(0.002)

    if method == "publish" or group.rank == group.size - 1:
        monkeypatch.setattr(Folder, method, fail)
    with pytest.raises(CheckpointError, match="step-00000002: the disk has failed"):
        count(folder, BACKGROUND, steps=10_000, each=each)
    assert not [*(folder / "run" / "checkpoints").iterdir()]


def test_without_memory_on_one_rank_all_wait(group, folder, monkeypatch, notes):
    if group.rank == group.size - 1:
        monkeypatch.setattr(background, "free_memory", lambda: 0)
    saved = []
    count(folder, BACKGROUND, "checkpoint.every_steps=2", each=lambda run: saved.append(run.saver.saved_step))
    assert saved == [-1, 2, 2, 4, 4, 6]
    assert [f"rank {group.size - 1} has no memory" in note for note in notes] == [True]


@pytest.mark.most_ranks(2)
def test_the_best_and_a_stop_wait_for_the_background(folder):
    def each(run):
        run.log(loss=abs(run.num_steps - 2))
        if run.num_steps == 4:
            signal.raise_signal(signal.SIGUSR1)

    with pytest.raises(SystemExit):
        count(
            folder, BACKGROUND, *(f"checkpoint.{x}" for x in ("every_steps=1", "keep=1", "keep_best=loss")), each=each
        )
    assert saved_steps(folder) == [2, 5]


@pytest.mark.most_ranks(2)
def test_checkpoints_by_default(folder, monkeypatch):
    monkeypatch.setattr(checkpoint_saver, "AUTOMATIC_MINUTES", (1e-12, 30))
    assert count(folder, "checkpoint.keep=9").info.checkpoints.endswith("(2% of the time), in the background")
    assert saved_steps(folder)[0] == 1


@pytest.mark.many_cases
@pytest.mark.parametrize(
    ("files", "damage", "first_step", "why"),
    [
        ("slot-0.*.json", "remove", 4, "snapshot of step 4"),
        ("slot-0.*.json", "cut", 4, "snapshot of step 4"),
        ("slot-0.*.bytes", "cut", 4, "snapshot of step 4"),
        ("slot-?.*.bytes", "flip", 0, "is damaged"),
        ("slot-?.*.json", "remove", 0, "lacks its part"),
    ],
)
@pytest.mark.mpi(min_size=2)
def test_only_a_snapshot_that_is_whole_on_all_nodes_is_used(launch, apart, folder, files, damage, first_step, why):
    count_until_killed(launch, apart, folder, 5)
    for file in (folder / "node-1").rglob(files) if apart.rank == 1 else ():
        content = file.read_bytes()
        file.unlink()
        if damage != "remove":
            file.write_bytes(content[:-1] + (b"" if damage == "cut" else bytes([content[-1] ^ 1])))
    info = count(folder).info
    assert info.first_step == first_step
    assert why in " ".join(info.notes)


@pytest.mark.mpi(min_size=2)
def test_fewer_ranks_continue_from_the_disk(launch, group, folder, on_ranks):
    count_until_killed(launch, group, folder, 5, "checkpoint.every_steps=3")
    for part in on_ranks(1):
        launch(part.group)
        info = count(folder).info
        assert info.first_step == 3
        assert f"the snapshot of step 5 is not used: it is of {group.size} ranks" in info.notes


@pytest.mark.mpi(min_size=2)
def test_values_of_another_node_are_refused_and_end_the_snapshots(launch, apart, folder, notes):
    count_until_killed(launch, apart, folder, 5, "checkpoint.every_steps=3")
    other = f"tracked-{(apart.rank + 1) % apart.size:04d}"
    with (
        pytest.raises(UnreadableSnapshotError, match="only another node"),
        hpctrain.Run("test", *QUIET, dir=folder / "run") as run,
    ):
        run.checkpoint.read(f"{other}/{run.checkpoint.names(other)[0]}")
    launch(apart)
    assert count(folder).info.first_step == 3
    assert notes[0].startswith("the run goes on without snapshots")


@pytest.mark.most_ranks(2)
def test_a_newer_checkpoint_comes_first(launch, folder):
    def die(run):
        if run.num_steps == 3:
            raise KilledError

    launch()
    with pytest.raises(KilledError):
        count(folder, SNAPSHOTS, "checkpoint.every_steps=3", each=die)
    launch()
    assert count(folder).info.first_step == 3


@pytest.mark.most_ranks(2)
def test_a_snapshot_of_the_last_step_gets_to_the_disk(launch, group, folder):
    count_until_killed(launch, group, folder, 6)
    assert count(folder).info.first_step == 6
    assert saved_steps(folder) == [6]


@pytest.mark.most_ranks(2)
def test_the_interval_of_the_disk_goes_on_over_restarts(launch, group, folder, monkeypatch):
    count_until_killed(launch, group, folder, 2, "checkpoint.every_minutes=60")
    an_hour_later = SimpleNamespace(time=lambda: time.time() + 3600, monotonic=time.monotonic)
    monkeypatch.setattr(checkpoint_saver, "time", an_hour_later)
    count(folder, "checkpoint.every_minutes=60")
    assert saved_steps(folder) == [3, 6]


@pytest.mark.most_ranks(2)
def test_a_run_from_another_has_a_checkpoint_before_its_first_snapshot(launch, group, folder):
    count(folder / "other", steps=2)
    count_until_killed(launch, group, folder, 1, f"run.resume={folder}/other/run/checkpoints/step-00000002")
    assert saved_steps(folder) == [3]


@pytest.mark.mpi(min_size=2)
@pytest.mark.parametrize("setting", ["parallel.shard=none", *slow("parallel.shard=optimizer", "parallel.pipeline=0")])
def test_the_snapshots_of_several_nodes_become_one_checkpoint(launch, apart, folder, setting):
    settings = ["model.engine=numpy", "model.hidden=[8,8,8]", setting] + ["parallel.data=1"] * ("pipeline" in setting)
    expected = job(launch(apart), folder / "whole", *settings).summary["weights_sha256"]
    with pytest.raises(KilledError):
        job(placed := launch(apart, 3), folder / "run", SNAPSHOTS, *settings)
    files = lifecycle.supervision()
    rescue(placed, files.runs[-1], files.snapshots(folder / "run"))
    assert saved_steps(folder) == [3]
    resumed = job(launch(apart), folder / "run", "checkpoint.snapshot_seconds=0")
    assert (resumed.info.first_step, resumed.summary["weights_sha256"]) == (3, expected)


def test_snapshots_are_skipped_without_room(launch, group, folder, monkeypatch, notes):
    if group.rank == group.size - 1:
        monkeypatch.setattr(shutil, "disk_usage", lambda _: SimpleNamespace(free=0))
    count_until_killed(launch, group, folder, 3)
    assert ["this file system can spare it 0" in note for note in notes] == [True]
    assert not [*folder.rglob("slot-*")]


def test_copies_give_way_when_memory_becomes_short(launch, group, folder, monkeypatch, notes):
    def each(run):
        if run.num_steps == 3:
            assert run.saver.snapshot_bytes
            monkeypatch.setattr(background, "free_memory", lambda: 0)
        if run.num_steps == 6:
            assert (run.saver.snapshot_bytes < 9000, run.saver.saved_step) == (True, 6)  # one slot is left

    launch(group)
    count(folder, SNAPSHOTS, BACKGROUND, "checkpoint.every_steps=2", steps=7, each=each)
    assert any("has no memory to spare" in note for note in notes)
    assert any("the node is short of memory" in note for note in notes)


def test_snapshots_leave_room_for_a_resume(group, folder, monkeypatch):
    monkeypatch.setattr(background, "free_memory", lambda: 10_000 * group.size)
    memory = NodeSnapshots(folder / "memory", group.comm, range(group.size))
    held = [(Shard(f"rank-{group.rank}/values", (1000,), (slice(0, 1000),), (group.rank,)), np.zeros(1000, np.uint8))]
    snapshot = take_snapshot(group.comm, held)
    assert not memory.save(1, {}, [replace(snapshot, resume_bytes=8000)])
    assert "can spare it 500 bytes" in memory.save(2, {}, [replace(snapshot, resume_bytes=9000)])


def test_snapshots_give_way_to_a_copy_only_if_that_helps(launch, group, folder, monkeypatch):
    def each(run):
        if run.num_steps != 3:
            return
        held = sum(group.comm.gather_objects(run.saver.snapshot_bytes))
        last_only = 10**9 * (group.rank == group.size - 1)
        needed = 10**9 + host_memory._WRITING_BYTES
        for free in (needed, needed - held - 1, needed - held):
            assert sum(group.comm.gather_objects(run.saver.snapshot_bytes)) == held > 0
            monkeypatch.setattr(host_memory, "free_memory_with_swap", lambda free=free: free)
            refusal = pytest.raises(MemoryShortage, match=r"needs 1.02 GB of host memory for a copy, .*--mem")
            with refusal if free < needed - held else nullcontext():
                host_memory.make_room(run.world, run.saver, last_only, "a copy")
        assert not run.saver.snapshot_bytes

    launch(group)
    count(folder, SNAPSHOTS, each=each)


def test_the_snapshot_of_a_resume_stays_until_there_is_a_checkpoint(launch, group, folder):
    count_until_killed(launch, group, folder, 3)
    sizes = []
    count(folder, SNAPSHOTS, "checkpoint.every_steps=5", each=lambda run: sizes.append(run.saver.snapshot_bytes))
    assert [size > 0 for size in sizes] == [False, True, True]


@pytest.mark.parametrize("place", ["encode", "write"])
def test_a_failed_allocation_on_one_rank_ends_the_save_on_all(group, folder, monkeypatch, place):
    def fail(*_):
        raise MemoryError("Unable to allocate 8 GiB")

    def each(run):
        if run.num_steps == 2 and group.rank == group.size - 1:
            monkeypatch.setattr(*((DraftFile, "write") if place == "write" else (tracked, "encode")), fail)

    with pytest.raises(CheckpointError, match=r"memory.*Unable to allocate 8 GiB.*ask for more.*Earlier checkpoints"):
        count(folder, "checkpoint.every_steps=2", each=each)
    assert saved_steps(folder) == [2]
