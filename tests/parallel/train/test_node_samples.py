"""The ranks of a node parse, prepare and hold each sample once, or do without and say so."""

import numpy as np
import pytest
from support.trainers import trainer_of

from hpctrain.data import look_through, prepared_samples
from hpctrain.data.dataset import Dataset, OnDemandReader
from hpctrain.data.prefetch import ahead
from hpctrain.data.sources.csv_file import Csv
from hpctrain.data.sources.retries import Retries
from hpctrain.errors import DataError, MemoryShortage
from hpctrain.job.load import load_job
from hpctrain.job.settings import Data, Parallel, Training
from hpctrain.parallel.plan import Plan
from hpctrain.train import node_samples, node_storage
from hpctrain.train.free_memory import Room
from hpctrain.train.job_data import JobData

X = np.random.default_rng(0).normal(size=(200, 6)).round(3)
LABELS = np.arange(len(X)) % 3


@pytest.fixture(autouse=True)
def files(world, folder, monkeypatch):
    monkeypatch.setattr(node_samples, "TINY_BYTES", 0)
    monkeypatch.setattr("hpctrain.data.prepared_samples.TINY_BYTES", 0)
    monkeypatch.setattr("hpctrain.data.share.CHUNK_BYTES", 1000)

    def write():
        lines = [",".join(map(str, [*row, label])) for row, label in zip(X, LABELS, strict=True)]
        lines[3] = lines[190] = "NA,1,1,1,1,1,0"
        (folder / "a.csv").write_text("\n".join(["a,b,c,d,e,f,label", *lines]))
        np.savez(folder / "a.npz", x=X, label=LABELS)
        (folder / "job.toml").touch()

    world.ranks.once(write)


def record_rows(monkeypatch, owner, method):
    rows, original = [], getattr(owner, method)
    monkeypatch.setattr(owner, method, lambda self, some, *more: rows.extend(some) or original(self, some, *more))
    return rows


def table(folder, **settings):
    settings = Data(**{"source": "csv", "path": f"{folder}/a.csv", "missing": "drop", "normalize": "none", **settings})
    return JobData(settings, Training(), "auto", sees_images=False, draws=False)


def open_on(group, data, **axes):
    return data.open(group, Plan.fit(Parallel(**axes), group.size), None, Retries(0, 1.0))


def assert_same(data, expected):
    assert data.fingerprint == expected.fingerprint
    assert {*expected.report} <= {*data.report}
    for samples, others in (data.train, expected.train), (data.test, expected.test):
        np.testing.assert_equal(samples.read(np.arange(len(samples))), others.read(np.arange(len(others))))


@pytest.mark.parametrize("partition", ["batch", "range"])
def test_ranks_that_need_the_same_rows_of_a_table_parse_and_prepare_each_once(nodes, folder, monkeypatch, partition):
    expected = table(folder).open_alone()
    parsed, prepared = record_rows(monkeypatch, Csv, "read"), record_rows(monkeypatch, OnDemandReader, "write")
    data = open_on(nodes, table(folder, partition=partition), tensor=nodes.size if partition == "range" else 1)
    assert_same(data, expected)
    assert np.sum(nodes.node_comm.gather_objects([len(parsed), len(prepared)]), axis=0).tolist() == [200, 198]
    assert data.train.reader.reader is None


@pytest.mark.mpi(min_size=2)
def test_a_large_table_is_parsed_once_and_dealt_to_the_replicas(group, folder, monkeypatch):
    """On 4 ranks, two of them share the memory of each replica."""
    expected = table(folder).open_alone()
    monkeypatch.setattr(look_through, "MOST_WHOLE_ROWS", 0)
    tensor = 2 if group.size == 4 else 1
    parsed = record_rows(monkeypatch, Csv, "read")
    data = open_on(group, table(folder), tensor=tensor)
    assert sum(group.comm.gather_objects(len(parsed))) == 200
    for samples, others in (data.train, expected.train), (data.test, expected.test):
        np.testing.assert_equal(samples.read(samples.held), others.read(samples.held))
        all_held = np.concatenate(group.comm.gather_objects(samples.held))
        assert np.bincount(all_held).tolist() == [tensor] * len(others)
        assert np.diff(samples.held).max() < 2 * group.size
    assert data.train.reader.reader is None


def test_a_tiny_table_is_parsed_once_by_a_node(nodes, folder, monkeypatch):
    monkeypatch.setattr(node_samples, "TINY_BYTES", 2**20)
    parsed = record_rows(monkeypatch, Csv, "read")
    open_on(nodes, table(folder))
    assert sum(nodes.node_comm.gather_objects(len(parsed))) == 200


def test_labels_that_are_missing_in_the_rows_of_one_rank(group, world, folder):
    arrow, parquet = pytest.importorskip("pyarrow"), pytest.importorskip("pyarrow.parquet")
    columns = {f"x{number}": column for number, column in enumerate(X.T)} | {"label": [*LABELS[1:], None]}
    world.ranks.once(lambda: parquet.write_table(arrow.table(columns), folder / "a.parquet", row_group_size=30))
    data = table(folder, source="parquet", path=f"{folder}/a.parquet", partition="batch")
    assert_same(open_on(group, data), data.open_alone())


def test_a_wrong_cell_is_reported_on_all_ranks(group, world, folder):
    world.ranks.once(lambda: (folder / "a.csv").write_text("a,label\n" + "1.5,0\n2.5,1\n" * 2000 + "oops,1\n"))
    with pytest.raises(DataError, match="oops"):
        open_on(group, table(folder, partition="batch"))


@pytest.mark.mpi(min_size=2)
def test_without_shared_memory_each_rank_keeps_a_table_if_that_fits(group, folder, monkeypatch):
    if group.rank == 1:
        monkeypatch.setattr(node_storage, "claim_at_once", lambda *_: "No space left on device")
    data = open_on(group, table(folder, partition="batch"))
    assert_same(data, table(folder).open_alone())
    assert sum("each rank keeps its own copy" in note for note in data.report) == 1
    monkeypatch.setattr(Room, "here", lambda num_ranks: Room(1.5 * X.nbytes, num_ranks, 1e9))
    with pytest.raises(MemoryShortage, match="cannot share one copy: No space left"):
        open_on(group, table(folder, partition="batch"))


@pytest.mark.mpi(min_size=2)
@pytest.mark.parametrize("source", ["npy", "csv"])
def test_the_ranks_of_a_job_train_on_one_copy_of_small_data(world, group, folder, source):
    path = folder / {"npy": "a.npz", "csv": "a.csv"}[source]
    settings = [f"data.source={source}", f"data.path={path}", "data.partition=batch", "data.missing=drop"]
    job = load_job(folder / "job.toml", [*settings, "model.kind=mlp", "model.engine=numpy"])
    samples = trainer_of(job, world, folder / "run").data.train
    ids = np.arange(len(samples))
    world.ranks.once(lambda: samples.read(ids)[0].size)  # those of a file are prepared when they are first read
    world.ranks.once(lambda: samples.reader._inputs.fill(7))
    assert (samples.read(ids)[0] == 7).all()


def test_workers_leave_most_of_a_limited_address_space_to_the_job(group, folder, monkeypatch):
    monkeypatch.setattr(Room, "here", lambda num_ranks: Room(1e12, num_ranks, 3.5 * 2**30))
    data = open_on(group, table(folder, workers=32))
    assert data.train.reader._workers.count == 3
    assert any("data.workers is lowered to 3" in note for note in data.report)


@pytest.fixture
def train(world, folder, monkeypatch):
    """Returns the hash of the weights, the number of samples that all ranks have prepared, and the notes."""
    monkeypatch.setattr(prepared_samples, "SMALL_BYTES", 0)
    prepared = record_rows(monkeypatch, OnDemandReader, "write")
    common = ["data.source=npy", f"data.path={folder}/a.npz", "model.kind=mlp", "model.hidden=[24]", "data.prefetch=0"]
    common += ["training.epochs=4", "training.batch_size=24", "checkpoint.canary=false"]

    def run(name, *settings):
        trainer = trainer_of(load_job(folder / "job.toml", [*common, *settings]), world, folder / name)
        prepared.clear()
        trainer.fit()
        notes = " ".join([*trainer.notes, *trainer.run.reports.notes])
        return trainer.weights_sha256, sum(world.comm.gather_objects(len(prepared))), notes

    return run


@pytest.mark.parametrize("engine", ["numpy", "torch"])
def test_large_data_are_prepared_once_after_the_first_step(train, engine):
    weights, num_prepared, _ = train("plain", f"model.engine={engine}", "data.decoded_copy=none")
    assert num_prepared == 4 * 200
    assert train("kept", f"model.engine={engine}", "data.workers=2")[:2] == (weights, 24 + 200)


@pytest.mark.mpi(min_size=2)
def test_ranks_that_divide_the_features_keep_their_own(train, group):
    settings = "data.partition=feature", f"parallel.tensor={group.size}"
    assert train("kept", *settings)[0] == train("plain", *settings, "data.decoded_copy=none")[0]


def test_a_thread_reads_no_batch_that_an_evaluation_would_discard(world, folder, monkeypatch):
    read = record_rows(monkeypatch, Dataset, "read")
    settings = ["data.source=npy", f"data.path={folder}/a.npz", "model.kind=mlp", "model.engine=numpy"]
    settings += [
        "training.epochs=1",
        "training.batch_size=4",
        "training.evaluate_every_steps=5",
        "data.test_fraction=0",
    ]
    trainer = trainer_of(load_job(folder / "job.toml", [*settings, "checkpoint.canary=false"]), world, folder / "run")
    read.clear()
    trainer.fit()
    assert sum(world.comm.gather_objects(len(read))) == len(trainer.data.train)


def test_the_copy_leaves_the_job_room_to_double(train, group, monkeypatch):
    weights = train("roomy")[0]
    monkeypatch.setattr(node_storage, "free_memory", lambda: 0.9 * node_storage.memory_in_use()[0])
    *result, notes = train("tight")
    assert result == [weights, 4 * 200]
    assert "samples are prepared again in each epoch" in notes


@pytest.mark.mpi(min_size=2)
def test_unequal_parts_of_a_table_get_a_note_if_it_fits(train, group, folder, monkeypatch):
    settings = "data.source=csv", f"data.path={folder}/a.csv", "data.missing=drop", "training.max_steps=1"
    advice = "data.partition=batch gives equal parts"
    assert advice not in train("small", *settings)[2]
    monkeypatch.setattr(look_through, "MOST_WHOLE_ROWS", 0)
    assert advice not in train("in turn", *settings, "data.shuffle=false")[2]
    assert (advice in train("shards", *settings)[2]) == (group.rank == 0)
    assert advice not in train("equal", *settings, "data.partition=batch")[2]
    monkeypatch.setattr("hpctrain.train.tasks.built_in_task.free_memory", lambda: X.nbytes)
    assert advice not in train("large", *settings)[2]


@pytest.mark.parametrize(("num_cores", "depth"), [(1, 0), (2, 2)])
def test_a_rank_without_a_spare_core_gathers_its_batches_itself(world, folder, monkeypatch, num_cores, depth):
    depths = []
    monkeypatch.setattr("hpctrain.train.tasks.built_in_task.usable_cores", lambda: range(num_cores))
    monkeypatch.setattr("hpctrain.train.tasks.built_in_task.cores_of_node", lambda: 64)
    monkeypatch.setattr("hpctrain.data.loader.ahead", lambda items, depth: depths.append(depth) or ahead(items, depth))
    trainer_of(load_job(None, ["model.engine=numpy", "training.max_steps=2"]), world, folder).fit()
    assert set(depths) == {depth}
