"""`python -m hpctrain.plan` foretells a job without starting it, and refuses what the job would refuse."""

from __future__ import annotations

from typing import Any

import pytest

from hpctrain.base.formatting import size
from hpctrain.errors import MeshError
from hpctrain.job.load import load_parallel
from hpctrain.parallel.plan import Plan
from hpctrain.plan import main

MLP = ("model.kind=mlp", "model.hidden=[100]", "model.engine=numpy", "optimizer.name=adam", "training.batch_size=64")
EXPERTS = ("model.kind=transformer", "model.layers=1", "model.experts=2", "data.source=stdlib")
SPLIT = ("parallel.pipeline=2", "parallel.cut=[2]", "parallel.micro_batches=4")


@pytest.fixture(autouse=True)
def threads_as_they_are(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr("hpctrain.launch.cores.set_threads", lambda threads: None)


def plan(capsys: pytest.CaptureFixture[str], *arguments: str) -> dict[str, list[str]]:
    """The lines that are printed, as words after the name of the row."""
    assert main(arguments) == 0
    rows = (line.strip().split("  ", 1) for line in capsys.readouterr().out.splitlines() if line)
    return {name: rest[0].split() if rest else [] for name, *rest in rows}


def test_gpus_are_planned_on_a_machine_without_one(capsys: pytest.CaptureFixture[str]) -> None:
    job = (*MLP, "model.engine=torch", "run.device=cuda", "--ranks", "4", "--gpu-memory", "80")
    rows = plan(capsys, *job)
    assert "a GPU with 80 GB for each rank, linked by pcie4 in a node" in rows
    assert rows["weights"] == size(4 * 7510).split()  # no rank shares them
    assert rows["gradients of weights, inside a node"] == size(2 * 3 * 7510).split()  # a ring
    assert any(name.startswith("no forecast of the time") for name in rows)
    rows = plan(capsys, *job, "parallel.shard=parameters")
    assert rows["weights"] == size(7510).split()
    assert rows["gradients of weights, inside a node"] == size(3 * 3 * 7510).split()
    refusals = {"parallel.strategy=auto": "has no GPU", "run.device=cpu": "do not apply", "--gpu-link=usb": "nvlink4"}
    for wrong, message in refusals.items():
        assert main([*job, wrong]) == 2
        assert message in capsys.readouterr().err


def test_a_pipeline_on_two_nodes(capsys: pytest.CaptureFixture[str]) -> None:
    """Blocks: flatten and linear (6,500 weights) on one node; ReLU, dropout and linear (1,010) on the other."""
    rows = plan(capsys, *MLP, *SPLIT, "--ranks", "4", "--nodes", "2")
    assert "mesh: data(2) x pipeline(2)" in rows
    assert rows["node 0"] == ["0-1"]
    assert rows["node 1"] == ["2-3"]
    assert rows["gradients"] == ["26", "kB", "4.04", "kB"]
    assert rows["weights"] == ["13", "kB", "2.02", "kB"]  # a copy for the two ranks of a node
    assert rows["optimizer"] == ["26", "kB", "4.04", "kB"]
    assert rows["activations, from node 0 to node 1"] == ["25.6", "kB"]  # 64 samples of 100 numbers
    assert rows["activations, from node 1 to node 0"] == ["25.6", "kB"]
    assert any(name.startswith("schedule: 1f1b") for name in rows)
    assert any(name.startswith("Plain data parallel") for name in rows)


def test_the_model_is_timed_with_the_threads_of_a_rank(monkeypatch: pytest.MonkeyPatch) -> None:
    asked: list[int] = []
    monkeypatch.setattr("hpctrain.launch.cores.set_threads", asked.append)
    monkeypatch.setenv("OMP_NUM_THREADS", "5")
    assert main(MLP) == 0
    assert main([*MLP, "run.threads=3"]) == 0
    assert asked == [5, 3]


def test_what_is_asked_may_be_data_parallel(capsys: pytest.CaptureFixture[str]) -> None:
    rows = plan(capsys, *MLP, "--ranks", "2")
    assert rows["gradients"] == ["30", "kB"]
    assert "schedule" not in str(rows)
    assert "Plain data parallel" not in str(rows)


@pytest.mark.quick_cases(1)
@pytest.mark.parametrize(
    ("kind", "gradients"),
    [
        (("model.kind=autoencoder", "model.hidden=[9]"), ["4.9", "kB"]),  # 64 to 9 and back
        (("model.kind=gan", "model.hidden=[9]"), ["9.01", "kB"]),  # three perceptrons: 883, 685 and 685 weights
        (EXPERTS, None),
    ],
)
def test_kinds_with_a_loss_of_their_own(
    capsys: pytest.CaptureFixture[str], kind: tuple[str, ...], gradients: list[str] | None
) -> None:
    rows = plan(capsys, "model.engine=numpy", "training.batch_size=4", *kind, "--ranks", "2")
    assert gradients in (None, rows["gradients"])


def test_ranks_that_share_out_layers(capsys: pytest.CaptureFixture[str]) -> None:
    """Each has 50 of 100 features: 3,250 and 510 weights, of which two replicas have one copy."""
    rows = plan(capsys, *MLP, "parallel.tensor=2", "--ranks", "4")
    assert "mesh: tensor(2) x data(2)" in rows
    assert rows["node 0"] == ["0-3"]
    assert rows["weights"] == ["7.52", "kB"]
    assert rows["gradients"] == ["15", "kB"]
    assert rows["4"] == ["1.28", "kB", "0", "bytes"]  # the last layer, of 10 outputs for 32 samples
    assert any(name.startswith("Plain data parallel (parallel.tensor=1)") for name in rows)


def test_ranks_that_share_out_experts(capsys: pytest.CaptureFixture[str]) -> None:
    rows = plan(
        capsys,
        *EXPERTS,
        "model.width=8",
        "model.heads=2",
        "model.engine=numpy",
        "data.context=8",
        "training.batch_size=8",
        "parallel.experts=2",
        "--ranks",
        "4",
    )
    assert "mesh: experts(2) x data(2)" in rows
    assert any(name.startswith("tokens that each of 2 ranks sends to experts and receives") for name in rows)
    # Two samples of 8 tokens; experts have room for 5 of each, of 8 numbers.
    assert rows["4"] == ["1.28", "kB", "1.28", "kB"]


def test_ranks_that_share_out_images(capsys: pytest.CaptureFixture[str]) -> None:
    """Two pairs on two nodes: of 8 samples each has 4, and all four ranks hold the same weights."""
    model = ("model.kind=unet", "model.channels=[2, 3]", "data.source=burgers", "data.grid=[16, 16]", "model.dropout=0")
    settings = (*model, "model.engine=numpy", "training.batch_size=8", "parallel.domain=2", "--ranks", "4")
    rows = plan(capsys, *settings, "--nodes", "2")
    assert "mesh: domain(2) x data(2)" in rows
    # Rows of 16 numbers: of 2, 2, 5 and 2 channels; of 8 numbers, of 2 and 3. All but the first also back.
    num_bytes = 4 * 4 * (16 * (2 + 2 * (2 + 5 + 2)) + 8 * 2 * (2 + 3))
    assert rows["rows of images, inside node 0"] == rows["rows of images, inside node 1"]
    assert rows["rows of images, inside node 0"] == size(2 * num_bytes).split()
    assert any(name.startswith("Plain data parallel (parallel.domain=1)") for name in rows)
    between = plan(capsys, *settings, "parallel.order=['data', 'domain']", "--nodes", "2")
    assert between["rows of images, from node 0 to node 1"] == size(2 * num_bytes).split()


def test_ranks_that_share_out_sequences(capsys: pytest.CaptureFixture[str]) -> None:
    model = ("model.kind=transformer", "model.layers=1", "model.width=8", "model.heads=2", "model.engine=numpy")
    data = ("data.source=stdlib", "data.context=8", "training.batch_size=8")
    rows = plan(capsys, *model, *data, "parallel.domain=2", "--ranks", "4")
    # Of each of 8 samples two ranks have 4 positions, and keep half of the 3 * 8 + 8 numbers of each; then back.
    assert rows["positions of sequences, inside node 0"] == size(2 * 8 * 2 * 4 * (3 * 8 + 8) // 2 * 4).split()


def test_what_the_job_would_refuse_is_refused_alike(capsys: pytest.CaptureFixture[str]) -> None:
    assert main([*MLP, *SPLIT, "--ranks", "3"]) == 2
    with pytest.raises(MeshError) as refused:
        Plan.fit(load_parallel({"pipeline": 2}), 3)
    assert capsys.readouterr().err == f"hpctrain: {refused.value}\n"
    assert main([*MLP, "parallel.pipeline=2", "parallel.cut=[1]", "--ranks", "2"]) == 2
    assert "a stage of the pipeline has nothing to train" in capsys.readouterr().err
    assert main([*MLP, *SPLIT, "--ranks", "4", "--nodes", "3"]) == 2
    assert "all nodes must have the same number of ranks: use a multiple" in capsys.readouterr().err
    assert main([*MLP, "parallel.tensor=4", "--ranks", "4", "--nodes", "2"]) == 2
    assert "ranks 0-3 compute layers together, but are on 2 nodes" in capsys.readouterr().err
    assert main([*MLP, *SPLIT, "--ranks", "4", "--nodes", "2", "--link", "string"]) == 2
    assert 'unknown link "string"; available: 100mbit' in capsys.readouterr().err


def in_parts(num_outputs: int, lacking: str = "") -> Any:
    """A model of which ranks share out layers; it does not say where it could be cut into stages."""
    import torch

    from hpctrain import classes, column, row

    class Network(torch.nn.Module):
        def __init__(self) -> None:
            super().__init__()
            self.expansion, self.contraction = torch.nn.Linear(64, 100), torch.nn.Linear(100, 10)
            self.head = torch.nn.Linear(10, num_outputs)

        def forward(self, x: torch.Tensor) -> torch.Tensor:
            return self.head(self.contraction(self.expansion(x.flatten(1)).relu()).relu())

        def tensor_placements(self) -> dict[str, Any]:
            placements = {"expansion": column(), "contraction": row(), "head": classes()}
            return {name: its for name, its in placements.items() if name != lacking}

    return Network()


def test_layers_of_a_model_of_ones_own(capsys: pytest.CaptureFixture[str]) -> None:
    """Half of 64 x 100 and 100 x 10 weights, and of the head."""
    own = ["model.factory=test_plan:in_parts", "optimizer.name=sgd", "parallel.tensor=2", "--ranks", "2"]
    assert plan(capsys, *own)["weights"] == [*size(4 * (50 * 65 + 50 * 10 + 10 + 5 * 11)).split()]
    assert main([*own, "model.options.lacking=contraction"]) == 2
    assert '"contraction" needs complete activations, but gets divided ones' in capsys.readouterr().err


def test_a_model_that_cannot_be_timed_is_planned_from_its_shapes(capsys: pytest.CaptureFixture[str]) -> None:
    """Two layers of 10^12 weights, each on its own stage of 8 ranks."""
    model = (*MLP, "model.hidden=[1000000,1000000,1000000]")
    rows = plan(capsys, *model, "parallel.pipeline=2", "parallel.tensor=8", "--ranks", "16", "--nodes", "2")
    assert rows["gradients"] == ["500", "GB", "500", "GB"]
    assert rows["optimizer"] == ["1", "TB", "1", "TB"]
    assert any(name.startswith("no forecast of the time: the mlp with model.hidden=") for name in rows)
    assert "total" in rows
    assert "samples a second" not in rows
    assert main([*model, "parallel.strategy=auto", "--ranks", "16"]) == 2
    assert "parallel.strategy=auto must time the model" in capsys.readouterr().err


def test_a_long_timing_must_be_asked_for(capsys: pytest.CaptureFixture[str], monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr("hpctrain.train.forecast.memory_check._MOST_WEIGHTS", 1000)
    from_shapes, timed = plan(capsys, *MLP), plan(capsys, *MLP, "run.forecast=true")
    assert any(name.endswith("set run.forecast=true") for name in from_shapes)
    assert "samples a second" in timed
    assert all(from_shapes[name] == timed[name] for name in ("weights", "gradients", "optimizer"))
