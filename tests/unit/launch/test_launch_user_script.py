from __future__ import annotations

from pathlib import Path

import pytest

from hpctrain.errors import InputError
from hpctrain.launch.user_script import UserScript, split_script

LOOP = "import hpctrain as hp\nwith hp.Run() as run:\n    scaler.fit()\n"


@pytest.fixture(autouse=True)
def folder(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.chdir(tmp_path)
    monkeypatch.delenv("HPCTRAIN_SETTINGS", raising=False)


@pytest.mark.parametrize(
    ("words", "script", "name"),
    [
        ("a/rain.py --lr 3 -- -m x.y=1", UserScript("a/rain.py", ("--lr", "3", "--", "-m", "x.y=1")), "rain"),
        ("python3 -u rain.py", UserScript("rain.py", options=("-u",)), "rain"),
        ("-m models.rain -h", UserScript("models.rain", ("-h",), is_module=True), "rain"),
    ],
)
def test_what_follows_two_dashes_is_the_script(words: str, script: UserScript, name: str) -> None:
    assert split_script(["--nodes", "2", "--", *words.split()]) == (["--nodes", "2"], script)
    assert script.name == name


@pytest.mark.parametrize("words", ["-- job.toml run.seed=1", "-- data.path=x.py", "data.path=x.py --", "job.toml"])
def test_jobs_stay_jobs(words: str) -> None:
    assert split_script(words.split()) == (words.split(), None)


@pytest.mark.parametrize(("words", "message"), [("rain.py --lr 3", "after two dashes"), ("-- -c 1", "SCRIPT.py")])
def test_other_forms_are_explained(words: str, message: str) -> None:
    with pytest.raises(InputError, match=message):
        split_script(words.split())


@pytest.mark.parametrize(
    ("text", "message"),
    [
        (None, "the script rain.py is not found"),
        ("x = 1\nfor\n", "rain.py, line 2: not Python"),
        ('"""Rain."""\nimport os\nfrom no_such.package import x\n', "line 3, imports no_such, which"),
    ],
)
def test_a_script_that_cannot_start_is_refused(text: str | None, message: str) -> None:
    if text:
        Path("rain.py").write_text(text)
    with pytest.raises(InputError, match=message):
        UserScript("rain.py").check(has_this_python=True)


def test_a_script_is_only_read_and_may_change_where_python_searches() -> None:
    Path("models").mkdir()
    Path("models/__init__.py").write_text("raise SystemExit(1)")
    Path("models/__main__.py").write_text("import sys\nsys.path.append('lib')\nimport no_such\n")
    script = UserScript("models", is_module=True)
    script.check(has_this_python=True)
    assert script.file == Path("models/__main__.py").absolute()
    assert script.rank_words == ("-m", "hpctrain.adopt", "-m", "models")
    with pytest.raises(InputError, match=r"the module models\.rain is not found"):
        UserScript("models.rain", is_module=True).check(has_this_python=True)


def test_settings_are_those_that_the_script_takes(monkeypatch: pytest.MonkeyPatch) -> None:
    Path("loop.py").write_text(LOOP)
    Path("task.py").write_text("from hpctrain import fit\n")
    loop, task = UserScript("loop.py"), UserScript("task.py")
    assert not loop.warning()
    assert task.partial_job(["optimizer.lr=0.5", "parallel.chunks=2"]).optimizer.lr == 0.5  # it may set the pipeline
    with pytest.raises(InputError, match=r"optimizer\.lr only works in jobs"):
        loop.partial_job(["optimizer.lr=0.5"])
    with pytest.raises(InputError, match=r"did you mean optimizer\.lr"):
        task.partial_job(["optimizer.lrr=0.5"])
    with pytest.raises(InputError, match=r"run\.stage only works in jobs"):
        task.partial_job(["run.stage=node"])
    monkeypatch.setenv("HPCTRAIN_SETTINGS", "run.seed=1")
    assert loop.settings(["run.seed=2"]) == ("run.seed=1", "run.seed=2")
    with pytest.raises(InputError, match=r"both the job file a\.toml and the script"):
        loop.settings(["a.toml"])


@pytest.mark.parametrize("line", ["import hpctrain", "from hpctrain import Run", "# for hpctrain"])
def test_a_script_is_adopted_unless_one_of_its_modules_imports_the_package(line: str) -> None:
    Path("models").mkdir()
    Path("rain.py").write_text("def main():\n    from models import loop\n")
    Path("models/loop.py").write_text("import rain\nfrom .saving import save\n")
    Path("models/saving.py").write_text(line)
    for script in (UserScript("rain.py"), UserScript("models.loop", is_module=True)):
        assert script.is_adopted == line.startswith("#")
        assert ("names neither hpctrain.Run nor hpctrain.fit" in script.warning()) != script.is_adopted


def test_a_console_script_is_found_and_a_launcher_is_refused() -> None:
    _, script = split_script(["--", "pytest", "rain.py"])
    assert (script.name, script.arguments) == ("pytest", ("rain.py",))
    with pytest.raises(InputError, match=r"omit torch\.distributed\.run and its options"):
        UserScript("torch.distributed.run", is_module=True).check(has_this_python=True)


@pytest.mark.parametrize(
    ("source", "supervised", "studied"),
    [
        ("import torch", "-m hpctrain.adopt", "-m hpctrain.adopt"),
        ("import hpctrain\nhpctrain.Run()", "", ""),
        ("import hpctrain\nhpctrain.init()", "-m hpctrain.adopt --without-run", "-m hpctrain.adopt --count-steps"),
        ("import hpctrain.compat.horovod", "-m hpctrain.adopt --without-run", "-m hpctrain.adopt --count-steps"),
        ("import hpctrain\nhpctrain.init(comm=part)", "-m hpctrain.adopt --without-run", ""),
    ],
)
def test_what_runs_a_script_in_a_rank(source: str, supervised: str, studied: str) -> None:
    Path("rain.py").write_text("import loop")
    Path("loop.py").write_text(source)
    assert UserScript("rain.py").rank_words == (*supervised.split(), "rain.py")
    assert UserScript("rain.py", needs_steps=True).rank_words == (*studied.split(), "rain.py")


@pytest.mark.parametrize(
    ("source", "uses_mpi", "always"),
    [
        ("def main():\n    from mpi4py import MPI\n    MPI.COMM_WORLD", True, False),
        ("from mpi4py.MPI import COMM_WORLD", True, True),
        ("from mpi4py import MPI\nMPI.Wtime()", False, False),
        ("from mpi4py import MPI\nos.environ['OMPI_COMM_WORLD_LOCAL_RANK']", False, False),
        pytest.param(f"from mpi4py import MPI\nMPI.COMM_WORLD.size{' + 1' * 1200}", True, True, id="long-expression"),
        ("if flag:\n    import horovod.torch", True, False),
        ("import horovod.torch as hvd", True, True),
        ("dist.init_process_group(backend='mpi')", True, False),
        ("dist.init_process_group('gloo')  # not mpi4py", False, False),
        ("import hpctrain.compat.horovod as hvd", False, False),  # it joins local ranks too
    ],
)
def test_mpi_is_seen_in_the_modules_of_a_script(source: str, uses_mpi: bool, always: bool) -> None:
    Path("rain.py").write_text("import loop")
    Path("loop.py").write_text(source)
    assert UserScript("rain.py").uses_mpi == uses_mpi
    assert UserScript("rain.py").always_uses_mpi == always
