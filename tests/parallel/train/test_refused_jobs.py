"""Wrong input to a job is refused on every rank. tests/system/train/test_refusals.py shows how a launch then ends."""

import pytest
from support.runs_on_ranks import on_ranks  # noqa: F401

from hpctrain import HpctrainError, InputError
from hpctrain.run.start.load import load_continued
from hpctrain.train.run import run_job, run_of

pytestmark = [pytest.mark.mpi(min_size=3), pytest.mark.most_ranks(3)]

BAD_SETTINGS = {
    "an unknown key": (["training.epoch=3"], ["training.epoch", "training.epochs"]),
    "an unknown section": (["train.epochs=3"], ["train", "training"]),
    "a bad type": (["training.epochs=ten"], ["training.epochs", "ten"]),
    "a value not allowed": (["parallel.strategy=allreduce"], ["allreduce", "all_reduce", "central"]),
    "a number out of range": (["training.batch_size=0"], ["training.batch_size", "0", "1"]),
    "a missing data file": (["data.source=csv", "data.path=nowhere.csv"], ["data.path", "nowhere.csv"]),
    "a mesh that does not fit": (
        ["parallel.data=2"],
        ["data(2) = 2 ranks, but the world has 3: use mpirun -n 2, or set parallel.data=..."],
    ),
    "more stages than blocks": (
        ["parallel.pipeline=3", "model.engine=numpy", "model.kind=mlp", "model.hidden=[]"],
        ["2 blocks", "3 parts", "fewer stages"],
    ),
    "a cut elsewhere": (
        ["parallel.pipeline=3", "parallel.cut=[2, 90]", "model.engine=numpy"],
        ["parallel.cut=[2, 90]", "use 2 numbers from 1 to", "parallel.cut=auto"],
    ),
    "fewer micro-batches than stages": (
        ["parallel.pipeline=3", "parallel.micro_batches=2"],
        ["parallel.micro_batches=2 and 3 stages", "Use 3 or more, or 0 for 12"],
    ),
    "a GPU that is not there": (["run.device=cuda"], ["run.device", "cuda"]),
    "a module that is not there": (["model.factory=nowhere:model"], ["nowhere", "no module"]),
    "a missing checkpoint": (["run.resume=no/such/checkpoint"], ["no/such/checkpoint"]),
    "several at once": (["training.epochs=0", "optimizer.lr=-1"], ["training.epochs", "optimizer.lr"]),
}
BAD_CSV = {
    "text among numbers": ("a,b,label\n1,2,x\n3,oops,y\n5,6,x\n7,8,y\n", ["oops"]),
    "a missing value": ("a,b,label\n1,2,x\n3,,y\n5,6,x\n7,8,y\n", ["data.missing", "drop", "impute"]),
    "a ragged row": ("a,b,label\n1,2,x\n3,4,5,y\n5,6,x\n7,8,y\n", ["3"]),
    "real numbers as classes": ("a,b,label\n1,2,0.5\n3,4,1.5\n5,6,2.5\n7,8,3.5\n", ["training.loss", "real numbers"]),
    "nothing": ("", ["table.csv"]),
    "only a header": ("a,b,label\n", ["table.csv"]),
}


@pytest.fixture
def train(world, folder):
    def train(*settings):
        world.comm.barrier()
        loaded = load_continued(None, [f"run.dir={folder}/run", "run.curves=false", *settings], world.group.size)
        world.comm.barrier()
        run_job(run_of(loaded.job, world), loaded)

    return train


@pytest.mark.parametrize("case", BAD_SETTINGS)
def test_bad_settings(train, case):
    settings, words = BAD_SETTINGS[case]
    with pytest.raises(InputError) as refusal:
        train(*settings)
    assert [word for word in words if word not in str(refusal.value)] == []


@pytest.mark.parametrize("case", BAD_CSV)
def test_bad_data(train, group, folder, case):
    text, words = BAD_CSV[case]
    if group.rank == 0:
        (folder / "table.csv").write_text(text)
    job = "model.kind=mlp", "model.engine=numpy", "training.loss=cross_entropy"
    with pytest.raises(InputError) as refusal:
        train(*job, "data.source=csv", f"data.path={folder}/table.csv")
    assert [word for word in words if word not in str(refusal.value)] == []


@pytest.mark.parametrize(
    ("changed", "words"),
    [
        ("training.batch_size=32", "batch_size was 64 and is 32"),
        ("run.seed=1", "seed was 0 and is 1"),
        ("data.normalize=standard", "normalize was none and is standard"),
        ("model.hidden=[32]", "the checkpoint belongs to another model"),
        ("run.resume=no", "already holds checkpoints"),
    ],
)
def test_what_cannot_be_continued(train, changed, words):
    train("model.engine=numpy", "training.max_steps=1")
    with pytest.raises(HpctrainError, match=words):
        train("model.engine=numpy", "training.max_steps=2", "run.resume=auto", changed)


@pytest.mark.parametrize(("before", "now"), [("torch", "numpy"), ("numpy", "torch")])
def test_a_change_of_the_engine_is_named_with_the_way_round(train, folder, before, now):
    train("model.kind=mlp", f"model.engine={before}", "training.max_steps=1")
    job = "model.kind=mlp", f"model.engine={now}", "training.max_steps=2"
    with pytest.raises(InputError, match=f"model.engine was {before} and is {now}") as refusal:
        train(*job, "run.resume=auto")
    advice = str(refusal.value).split()[-1]
    assert advice == f"training.initial_weights={folder}/run/checkpoints/step-00000001"
    train(*job, advice, f"run.dir={folder}/new")
