"""Whoever holds what: a checkpoint, a hash and a state_dict() are those of the whole arrays."""

from __future__ import annotations

import hashlib
from collections.abc import Iterator, Mapping
from dataclasses import replace
from math import prod
from pathlib import Path
from typing import Any, NoReturn

import numpy as np
import pytest
from hypothesis import HealthCheck, given, settings
from hypothesis import strategies as st
from support.threads_world import run

from hpctrain.checkpoint import snapshot
from hpctrain.checkpoint.folder import Folder
from hpctrain.checkpoint.publish import begin, publish, save
from hpctrain.checkpoint.reader import Checkpoint, newest, read
from hpctrain.checkpoint.write import write as write_snapshot
from hpctrain.comm.communicator import Communicator
from hpctrain.comm.solo import Solo
from hpctrain.errors import CheckpointError, CommunicationError
from hpctrain.layout.blocks import block
from hpctrain.parallel.state import Segment, full_state, load_arrays, read_elements, sha256, shards

Arrays = Mapping[str, np.ndarray]
BOTH = {"model": True, "optimizer": True}

SHAPES = {"model/a": (5, 7), "model/b": (3,), "model/c": (2, 3, 4), "optimizer/a/step": (), "optimizer/a/m": (5, 7)}
ARRAYS = {
    name: np.arange(prod(shape), dtype=np.float32).reshape(shape) + 100 * number
    for number, (name, shape) in enumerate(SHAPES.items())
} | {"model/empty": np.zeros((0, 4))}


def held(comm: Communicator, cut: Mapping[str, bool]) -> Iterator[Segment]:
    """Of each kind of arrays, every rank holds all, or its block of each; a number lies on the rank of its element."""
    for name, array in ARRAYS.items():
        part = block(array.size, comm.size, comm.rank) if cut[name.partition("/")[0]] else slice(0, array.size)
        if part.start < part.stop or not array.size:
            yield Segment(name, array.shape, part.start, array.reshape(-1)[part])


cuts = st.fixed_dictionaries({"model": st.booleans(), "optimizer": st.booleans()})


@settings(suppress_health_check=[HealthCheck.function_scoped_fixture])
@given(size=st.integers(1, 5), cut=cuts, share_bytes=st.sampled_from([1, 60, 10**6]), data=st.data())
def test_a_checkpoint_is_read_in_any_other_parts(
    tmp_path: Path, size: int, cut: dict[str, bool], share_bytes: int, data: st.DataObject
) -> None:
    with pytest.MonkeyPatch.context() as patch:
        patch.setattr(snapshot, "SHARE_BYTES", share_bytes)

        def write(comm: Communicator) -> Path:
            return save(comm, Folder(tmp_path), 1, {}, shards(comm, held(comm, cut)))

        (path,) = set(run(size, write))
    checkpoint = run(3, lambda comm: read(path, comm))[2]
    assert checkpoint.arrays.keys() == ARRAYS.keys()
    for name, array in ARRAYS.items():
        np.testing.assert_array_equal(checkpoint.read(name), array)
        assert checkpoint.read(name).dtype == array.dtype
        start = data.draw(st.integers(0, array.size))
        stop = data.draw(st.integers(start, array.size))
        found = read_elements(checkpoint, name, [slice(start, stop)])
        np.testing.assert_array_equal(found, array.reshape(-1)[start:stop])
        stored = checkpoint.arrays[name]
        assert sum(prod(cut.stop - cut.start for cut in part.slices) for part in stored.parts) == array.size


@pytest.mark.parametrize("size", [1, 3, 4])
@pytest.mark.parametrize("is_cut", [False, True])
def test_rank_0_sees_all_and_the_hash_does_not_depend_on_who_holds_what(size: int, is_cut: bool) -> None:
    cut = {"model": is_cut, "optimizer": is_cut}
    found = run(size, lambda comm: dict(full_state(comm, held(comm, cut))))
    assert not any(found[1:])
    assert found[0].keys() == ARRAYS.keys()
    for name, array in ARRAYS.items():
        np.testing.assert_array_equal(found[0][name], array)
    expected = hashlib.sha256()
    for name, array in sorted(ARRAYS.items()):
        expected.update(f"{name} {array.dtype} {array.shape}\n".encode() + array.tobytes())
    assert set(run(size, lambda comm: sha256(comm, [*held(comm, cut)]))) == {expected.hexdigest()}


def test_the_hash_sees_every_bit_name_and_shape() -> None:
    weights = {"a": np.zeros((2, 3), np.float32), "b": np.ones(1)}
    others = [
        {**weights, "a": np.zeros((3, 2), np.float32)},
        {**weights, "b": np.ones(1) + 1e-16 + np.finfo(float).eps},
        {"a": weights["a"], "c": weights["b"]},
    ]

    def hash_of(arrays: Arrays) -> str:
        return run(1, lambda comm: sha256(comm, [Segment(name, its.shape, 0, its) for name, its in arrays.items()]))[0]

    assert len({hash_of(arrays) for arrays in (weights, *others)}) == 4
    assert hash_of(dict(reversed(weights.items()))) == hash_of(weights)


def test_ranks_with_other_weights_are_named() -> None:
    def hash_here(comm: Communicator) -> str:
        return sha256(comm, [Segment("a", (2,), 0, np.full(2, comm.rank == 1, np.float32))])

    with pytest.raises(CommunicationError, match=r"different weights: \[1\] differ from rank 0"):
        run(3, hash_here)


@pytest.mark.parametrize("broken", [0, 2])
def test_a_rank_that_cannot_write_is_told_by_all(tmp_path: Path, broken: int) -> None:
    """And leaves nothing, nor harms what was there."""

    def write(comm: Communicator, step: int, breaks: bool) -> str:
        draft = begin(comm, Folder(tmp_path), step, {})
        unseen = replace(draft, name=f"{tmp_path}/nowhere") if breaks and comm.rank == broken else draft
        written = write_snapshot(unseen, snapshot.take_snapshot(comm, shards(comm, held(comm, BOTH))))
        try:
            return str(publish(comm, draft, [written]))
        except CheckpointError as error:
            return str(error)

    run(3, lambda comm: write(comm, 1, breaks=False))
    (told,) = set(run(3, lambda comm: write(comm, 2, breaks=True)))
    assert "cannot write the checkpoint" in told
    assert "No such file or directory" in told
    assert ("rank 2" in told) == (broken == 2)
    assert [path.name for path in tmp_path.iterdir()] == ["step-00000001"]
    np.testing.assert_array_equal(Checkpoint(Folder(tmp_path), "step-00000001").read("model/a"), ARRAYS["model/a"])


class Killed(BaseException):
    """What a killed rank does next: nothing."""


class DyingFolder(Folder):
    def create(self, draft: str, file: str) -> NoReturn:
        Path(draft, file).write_bytes(b"...")
        raise Killed


@pytest.mark.parametrize("victim", [0, 1])
def test_a_rank_that_is_killed_while_it_writes_leaves_the_earlier_checkpoint(tmp_path: Path, victim: int) -> None:
    def write(comm: Communicator, step: int, dies: bool) -> Path:
        storage = (DyingFolder if dies and comm.rank == victim else Folder)(tmp_path)
        return save(comm, storage, step, {}, shards(comm, held(comm, BOTH)))

    (earlier, *_) = run(2, lambda comm: write(comm, 1, dies=False))
    with pytest.raises((Killed, RuntimeError)):
        run(2, lambda comm: write(comm, 2, dies=True))
    assert len(list(tmp_path.iterdir())) == 2
    found, passed_over = run(1, lambda comm: newest(Folder(tmp_path), comm))[0]
    assert found is not None
    assert (found.path, passed_over) == (earlier, [])
    run(2, lambda comm: write(comm, 3, dies=False))  # which settles what is left
    assert sorted(path.name for path in tmp_path.iterdir()) == ["step-00000001", "step-00000003"]


def test_damage_is_told_by_all_whoever_finds_it(tmp_path: Path) -> None:
    def write(comm: Communicator) -> Path:
        return save(comm, Folder(tmp_path), 1, {}, shards(comm, held(comm, BOTH)))

    path = run(3, write)[0]
    for file in sorted(path.glob("*.safetensors")):
        content = file.read_bytes()
        file.write_bytes(content[:-1] + bytes([content[-1] ^ 1]))

        def problem(comm: Communicator) -> str:
            with pytest.raises(CheckpointError) as caught:
                read(path, comm)
            return str(caught.value)

        (told,) = set(run(2, problem))
        assert f"{file.name} is damaged" in told
        file.write_bytes(content)


def test_arrays_that_a_strategy_keeps_are_written_in_place() -> None:
    own = {"round": np.zeros(1, np.int64), "copy": np.zeros((2, 3))}
    kept = own["copy"]
    load_arrays(own, {"copy": np.ones((2, 3)), "round": np.array([4])}, "gossip", "parallel.gossip")
    np.testing.assert_array_equal(kept, np.ones((2, 3)))
    assert own["round"][0] == 4


@pytest.mark.parametrize(
    ("found", "words"),
    [
        ({}, r"round is nothing in the checkpoint, but int64 \(1,\) in this job"),
        ({"round": np.zeros(1)}, r"round is float64 \(1,\) in the checkpoint, but int64 \(1,\) in this job"),
        ({"round": np.zeros(2, np.int64)}, r"round is int64 \(2,\) in the checkpoint"),
        ({"round": np.ones(1, np.int64), "weight": np.ones(1)}, r"weight is float64 \(1,\) .* but nothing in this job"),
    ],
)
def test_what_does_not_fit_is_refused_and_nothing_is_written(found: dict[str, np.ndarray], words: str) -> None:
    own = {"round": np.zeros(1, np.int64)}
    with pytest.raises(
        CheckpointError, match=f"the state of gossip does not match: {words}.*use the same parallel.gossip"
    ):
        load_arrays(own, found, "gossip", "parallel.gossip")
    assert own["round"][0] == 0


def test_of_arrays_on_a_gpu_no_more_than_a_piece_is_copied(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    """On the stand-in for CuPy."""
    import cupy

    from hpctrain.arrays.cupy_arrays import CupyArrays

    copied, start_copy = [], CupyArrays.start_copy

    def noting(self: CupyArrays, flat: Any, pinned: np.ndarray) -> None:
        copied.append(flat.size)
        start_copy(self, flat, pinned)

    monkeypatch.setattr(CupyArrays, "start_copy", noting)
    monkeypatch.setattr("hpctrain.checkpoint.staging.ROUND_BYTES", 4 * 4 * 50)
    whole = np.arange(1000, dtype=np.float32).reshape(100, 10)
    path = save(
        Solo(), Folder(tmp_path), 1, {}, shards(Solo(), [Segment("model/a", (100, 10), 0, cupy.asarray(whole))])
    )
    np.testing.assert_array_equal(read(path, Solo()).read("model/a"), whole)
    assert max(copied) == 50
    assert sum(copied) == 1000
