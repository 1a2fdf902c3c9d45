from __future__ import annotations

from pathlib import Path

import pytest

from hpctrain.errors import InputError
from hpctrain.job.load import load_job
from hpctrain.train.preflight import check_files, check_packages

SERVERS = ("parallel.strategy=parameter_server", "parallel.num_servers=2")


@pytest.fixture(autouse=True)
def _some_files(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    """A table, and models of somebody's own."""
    monkeypatch.chdir(tmp_path)
    monkeypatch.syspath_prepend(tmp_path)
    Path("houses.csv").write_text("rooms,price\n" + "3,200.5\n" * 9)
    Path("own_net.py").write_text("print('hello')\ndef build(width): raise AssertionError('not now')\n")
    Path("own_task.py").write_text(
        "import hpctrain\nclass Heat(hpctrain.Task):\n"
        "    def __init__(self, width=1): raise AssertionError('not now')\n    def step(self, model, batch): ...\n"
    )
    Path("wants_gpu.py").write_text("raise RuntimeError('no GPU here')\n")


def table(*settings: str) -> tuple[str, ...]:
    return ("data.source=csv", "data.path=houses.csv", *settings)


@pytest.mark.parametrize(
    ("settings", "ranks", "message"),
    [
        (SERVERS, 1, "at most 1"),
        ((*SERVERS, "parallel.dedicated_servers=true"), 2, "leaves no workers among 2 ranks"),
        (("parallel.data=3",), 4, "data(3) = 3 ranks"),
        (table("data.target=cost", "model.kind=mlp"), 1, 'has no column "cost"'),
        (table(), 1, "the cnn needs images"),
        (("model.kind=transformer", "data.source=stdlib", "parallel.tensor=3"), 3, "model.heads=4 is not a multiple"),
        (("data.shape=[3, 3]",), 1, "a sample of digits has 64 values"),
    ],
)
def test_what_ranks_would_refuse(settings: tuple[str, ...], ranks: int, message: str) -> None:
    with pytest.raises(InputError) as refused:
        check_files(load_job(None, settings), ranks)
    assert message in str(refused.value)


def test_what_can_be_trained_passes(capsys: pytest.CaptureFixture) -> None:
    check_files(load_job(None, table("model.kind=mlp", "data.target=price")), 5)
    check_files(load_job(None, SERVERS), 2)
    check_packages(load_job(None, ["model.factory=own_net:build", "model.options={width = 3}"]), on_gpus=False)
    task = load_job(None, ["task.factory=own_task:Heat", "parallel.tensor=3"])
    check_files(task, 3)
    check_packages(task, on_gpus=False)
    assert capsys.readouterr().out == ""  # which may be a script that is being written


@pytest.mark.parametrize(
    ("settings", "message"),
    [
        (("model.factory=nowhere:build",), 'there is no module "nowhere"'),
        (("model.factory=own_net:bild",), 'did you mean "build"?'),
        (("model.factory=own_net:build", "model.options={depth = 3}"), "takes (width)"),
        (("model.factory=wants_gpu:build",), "cannot be imported: RuntimeError: no GPU here"),
        (("task.factory=wants_gpu:build",), 'task.factory is "wants_gpu:build", but its module cannot be imported'),
        (("task.factory=own_task:Heat", "task.options={depth = 3}"), "takes (width=1)"),
        (("task.factory=own_task:Heat", "parallel.pipeline=2"), "the task Heat defines step()"),
    ],
)
def test_factories_that_cannot_be_called(settings: tuple[str, ...], message: str) -> None:
    with pytest.raises(InputError) as refused:
        check_packages(load_job(None, settings), on_gpus=False)
    assert message in str(refused.value)


def test_a_module_that_wants_a_gpu_may_find_one_later() -> None:
    """What can be checked here still is."""
    check_packages(load_job(None, ["model.factory=wants_gpu:build"]), on_gpus=True)
    with pytest.raises(InputError, match='there is no module "nowhere"'):
        check_packages(load_job(None, ["model.factory=nowhere:build"]), on_gpus=True)
