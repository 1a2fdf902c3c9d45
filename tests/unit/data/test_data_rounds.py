"""The order by chunks in rounds: how it mixes sorted data, what it reads, and when it says that it mixes poorly."""

import re
from itertools import product
from pathlib import Path
from types import SimpleNamespace
from zlib import crc32

import h5py
import numpy as np
import pytest

from hpctrain.data.chunk_buffer import ChunkBuffer
from hpctrain.data.lanes import ChunkOrder
from hpctrain.data.loader import Loader
from hpctrain.data.rounds import Rounds
from hpctrain.job.record import read_record
from hpctrain.job.settings import Data
from hpctrain.layout.blocks import blocks
from hpctrain.migrations.state import migrated
from hpctrain.train.resume import with_order_of

SORTED = np.arange(32_000) // 32
SAMPLE_BYTES = 8


def written(folder, labels, height=8, part=1):
    """The settings for a file whose buffer holds 1 / `part` of it."""
    path = folder / f"{len([*folder.iterdir()])}.h5"
    with h5py.File(path, "w") as file:
        file.create_dataset("x", data=np.zeros((len(labels), 1), np.float32), chunks=height and (height, 1))
        file["label"] = labels
    buffer = {"order": "chunks", "shuffle_bytes": len(labels) * SAMPLE_BYTES // part}
    return {"source": "hdf5", "path": str(path), "normalize": "none", "test_fraction": 0.0, **buffer}


def order_of(samples, seed=0, epoch=0):
    loader = Loader(samples, batch_size=64, rank=0, size=1, seed=seed, shuffle=True, prefetch=0)
    return np.concatenate([batch.ids for batch in loader.epoch(epoch)])


def test_every_sample_comes_once_and_each_rank_reads_a_chunk_once_in_bounded_memory():
    random = np.random.default_rng(0)
    for num_chunks, batch_size, most_chunks, size in product((1, 3, 60), (1, 7, 64, 5000), (1, 25, 99), (1, 3)):
        bounds = np.cumsum([0, *random.integers(1, 6 if batch_size == 1 else 40, num_chunks)])
        rounds = Rounds(bounds, batch_size, -(-num_chunks // most_chunks), 3, 2)
        ids, lanes = ChunkOrder(rounds, 3, 2).at(np.arange(bounds[-1]))
        assert sorted(ids) == [*range(bounds[-1])]
        assert rounds.most_for(batch_size) <= most_chunks

        batches = np.split(np.arange(len(ids)), range(batch_size, len(ids), batch_size))
        for rank in range(size):
            own, reads = [batch[blocks(len(batch), size)[rank]] for batch in batches], []
            buffer = ChunkBuffer(lambda chunk, reads=reads: reads.extend(chunk[:1]) or (chunk,), rounds, len(own[0]))
            for positions in own:
                assert buffer.read(ids[positions], lanes[positions])[0].tolist() == ids[positions].tolist()
            assert len(reads) == len({*reads})


def test_ranks_divide_the_chunks_of_a_round():
    bounds = np.arange(401) * 101
    rounds, chunks_read = Rounds(bounds, 64, 4, 0, 0), 0
    chunks = ChunkOrder(rounds, 0, 0).at(np.arange(bounds[-1]))[0] // 101
    batches = np.split(chunks, range(64, len(chunks), 64))
    for rank in range(4):
        chunks_read += len(np.unique(np.concatenate([batch[blocks(len(batch), 4)[rank]] for batch in batches])))
    assert chunks_read <= 400 + 4 * 3
    assert rounds.most_for(16) <= 100 // 4 + 2


@pytest.mark.parametrize(
    ("labels", "height", "part"),
    [(SORTED, 16, 1), (SORTED, 100, 1), (SORTED, 8, 2), (SORTED, None, 2), (np.arange(32_000) // 8 % 10, 8, 2)],
    ids=["all fit", "several in a chunk", "half fit", "no chunks", "taking turns"],
)
def test_many_sorted_classes_are_mixed_nearly_as_in_a_full_shuffle(labels, height, part, tmp_path, open_one):
    chunks = open_one(**written(tmp_path, labels, height, part)).train.chunks
    assert not chunks.notes(1)
    order, _ = ChunkOrder(Rounds(chunks.bounds, 64, chunks.num_rounds, 0, 0), 0, 0).at(np.arange(32_000))

    def fewest_classes(order):
        return min(len(np.unique(window)) for window in labels[order].reshape(-1, 2000))

    assert fewest_classes(order) > 0.9 * fewest_classes(np.random.default_rng(0).permutation(32_000))


def test_poor_mixing_is_noted_with_a_buffer_that_suffices(tmp_path, open_one, open_ranks):
    settings = written(tmp_path, SORTED, 16, part=8)
    (note,) = open_one(**settings).train.chunks.notes(1)
    assert re.search(r"sorted by class.* holds 250 of 2,000 chunks.* about 2\d% of the classes", note)
    assert open_ranks(3, **settings)[2].train.chunks.notes(1) == [note]
    enough = int(note.rpartition("data.shuffle_bytes=")[2])
    assert not open_one(**{**settings, "shuffle_bytes": enough}).train.chunks.notes(1)


@pytest.mark.parametrize(("num_classes", "part"), [(2, 50), (1000, 4), (1000, 50)])
def test_samples_in_a_random_order_get_no_note(num_classes, part, tmp_path, open_one):
    labels = np.random.default_rng(0).zipf(1.3, 4000) % num_classes
    assert not open_one(**written(tmp_path, labels, part=part)).train.chunks.notes(1)


def test_stored_runs_keep_their_order(tmp_path, open_one):
    """The numbers for lanes are those of bbda11e1."""
    settings = written(tmp_path, SORTED[:9000], 50, part=2)
    lanes, rounds = (open_one(**settings, chunk_order=name).train for name in ("lanes", "rounds"))
    assert crc32(order_of(lanes, 5, 1).astype("<i8").data) == 3625403757
    assert crc32(order_of(rounds, 5, 1).astype("<i8").data) == 2793058729

    assert read_record(Path("job.json"), '{"data": {"order": "chunks"}}').settings["data.chunk_order"] == "lanes"
    for state, expected in ({}, "lanes"), ({"chunk_order": "rounds"}, "rounds"):
        checkpoint = SimpleNamespace(state=migrated({"order": "chunks", **state}))
        assert with_order_of(Data(), checkpoint).chunk_order == expected


def test_seeds_and_epochs_have_other_rounds():
    keys = (0, 0), (0, 1), (1, 0)
    assert len({frozenset(Rounds(np.arange(401), 8, 4, *key).chunks[:100].tolist()) for key in keys}) == 3
