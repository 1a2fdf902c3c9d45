"""Jobs whose project is edited while they wait, with a stand-in for Slurm."""

from __future__ import annotations

import os
import shutil
import subprocess
import sys
from pathlib import Path
from types import SimpleNamespace

import pytest

from hpctrain.launch import git_state
from hpctrain.security.access import Access
from hpctrain.slurm import project_files, snapshot
from hpctrain.slurm.later_edits import name_edits
from hpctrain.slurm.project_files import ProjectFiles
from hpctrain.slurm.resources import SlurmResources
from hpctrain.slurm.snapshot import CodeSnapshot
from hpctrain.submit import main

OLD = "VALUE = 'old'\n"
CODE = Path("runs/train/slurm-12/code")
RECORD = Path("runs/train/.submitted-12")


@pytest.fixture(autouse=True)
def project(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    (tmp_path / "project").mkdir()
    monkeypatch.chdir(tmp_path / "project")
    for name, text in {"sbatch": "cat >../script; echo 12", "scontrol": "", "sinfo": "", "scancel": ""}.items():
        write(f"../bin/{name}", text=f"#!/bin/sh\n{text}\n")
        Path("../bin", name).chmod(0o755)
    monkeypatch.setenv("PATH", str(tmp_path / "bin"), prepend=os.pathsep)
    monkeypatch.setattr(sys, "path", [folder for folder in sys.path if "/lib" in folder])  # without the tests
    # Two files stand for the package, which takes long to copy.
    write("../hpctrain/version.py")
    write("../hpctrain/slurm/snapshot_hook.py", text=(snapshot.PACKAGE / "slurm/snapshot_hook.py").read_text())
    monkeypatch.setattr(snapshot, "PACKAGE", tmp_path / "hpctrain")
    write("train.py")


def write(*names: str, text: str = OLD) -> None:
    for name in names:
        Path(name).parent.mkdir(parents=True, exist_ok=True)
        Path(name).write_text(text)


def edit(*names: str) -> None:
    write(*names, text="VALUE = 'new'\n")


def submit(*options: str, arguments: tuple[str, ...] = ()) -> None:
    assert main([*options, "--", "train.py", *arguments]) == 0


def rank(*words: str, code: Path = CODE, path: str = "") -> list[str]:
    """The words that Python prints when it is started as a rank, with this PYTHONPATH."""
    command = [sys.executable, code.absolute() / ".python/sitecustomize.py", *words]
    return subprocess.check_output(command, env={"PYTHONPATH": path}, text=True).split()


def copies(code: Path = CODE) -> set[str]:
    files = (path.relative_to(code) for path in code.rglob("*") if path.is_file())
    return {str(path) for path in files if path.parts[0] not in ("hpctrain", ".python")}


def test_modules_are_frozen_however_they_are_found(tmp_path, monkeypatch):
    modules = ["beside.py", "src/package/__init__.py", "../inserted/by_script.py", "../shared/by_link.py"]
    modules += ["../setup/by_setup.py", "../editable/by_pth.py", "../mapped/by_finder.py"]
    write(*modules)
    Path("link").symlink_to("../shared")
    sys.path.append(str(tmp_path / "editable"))
    finder = SimpleNamespace(MAPPING={"by_finder": str(tmp_path / "mapped/by_finder")})
    monkeypatch.setitem(sys.modules, "__editable___mapped_finder", finder)
    write("site.toml", text='setup = ["export PYTHONPATH=$PWD/../setup:$PYTHONPATH"]')
    script = """import importlib, sys
sys.path.insert(0, "../inserted")
for name in "beside package by_script link.by_link by_setup by_pth by_finder".split():
    print(importlib.import_module(name).VALUE)
"""
    write("train.py", text=script)
    submit("--snapshot", "--site", "site.toml")
    edit("train.py", *modules)
    subprocess.run([sys.executable, "-m", "py_compile", "beside.py"], check=True)
    path = "src:../setup:../editable:../mapped"
    assert rank("-u", "train.py", path=path) == ["old"] * 7
    assert subprocess.check_output([sys.executable, "-c", "import beside; print(beside.VALUE)"]) == b"new\n"
    shutil.rmtree("src")
    for name in ("train.py", "beside.py", "link"):
        os.remove(name)
    assert rank("-m", "train", path=path) == ["old"] * 7


def test_named_settings_are_frozen_outside_the_project():
    names = ("../a.yaml", "../b c.json", "../d.txt", "../hydra/e.yaml", "conf/logs/f.yaml")
    write(*names)
    write("train.py", text="import sys\nfor name in sys.argv[1:]: print(open(name).read()[9:12])")
    submit("--snapshot", arguments=("--config=../a.yaml", "+key=../b c.json", "@../d.txt", "--config-dir", "../hydra"))
    edit(*names)
    assert rank("train.py", *names) == ["old"] * 5


def test_paths_children_and_the_users_sitecustomize_are_as_without_a_snapshot():
    script = """import inspect, multiprocessing, os, pathlib, pickle, shutil, subprocess, sys
def child(): print("old", flush=True)
if __name__ == "__main__":
    here = pathlib.Path(__file__).resolve().parent
    shutil.copy2(here / "data.csv", here / "output.csv", follow_symlinks=False)
    print(__file__, sys.argv, sys.orig_argv, sys.path[0], sys.custom, open("a.yaml").name, inspect.getsource(child))
    print(pickle.loads(pickle.dumps([open, os.stat])) == [open, os.stat], shutil.rmtree.avoids_symlink_attacks)
    sys.stdout.flush()
    subprocess.run([sys.executable, "tool.py"])
    multiprocessing.get_context("spawn").Process(target=child).start()
"""
    write("train.py", text=script)
    write("tool.py", text="print('old')")
    write("../site/sitecustomize.py", text="import sys; sys.custom = 1")
    write("a.yaml", "data.csv")
    expected = subprocess.check_output([sys.executable, "train.py", "x"], env={"PYTHONPATH": "../site"}, text=True)
    submit("--snapshot")
    edit("train.py", "tool.py", "data.csv")
    assert rank("train.py", "x", path="../site") == expected.split()
    assert "new" in Path("output.csv").read_text()


@pytest.mark.parametrize(
    "change",
    [
        "Path('a/count.yaml').write_text('2')",
        "Path('draft').write_text('2'); os.replace('draft', 'a/count.yaml')",
        "shutil.rmtree('a'); assert not os.path.exists('a'); os.mkdir('a'); os.system('echo 2 >a/count.yaml')",
    ],
)
def test_the_next_start_reads_what_the_job_has_written(change):
    write("a/count.yaml", text="1")
    submit("--snapshot")
    rank("-c", f"import os, shutil; from pathlib import Path; {change}")
    assert rank("-c", "print(open('a/count.yaml').read())") == ["2"]
    assert (CODE / "a/count.yaml").read_text() == "1"


def test_jobs_that_wait_together_all_add_to_a_table_of_results():
    write("results.json", text="0")
    submit("--snapshot", arguments=("--results", "results.json"))
    write("results.json", text="0 1")
    rank("-c", "from pathlib import Path; table = Path('results.json'); table.write_text(table.read_text() + ' 2')")
    assert Path("results.json").read_text() == "0 1 2"


@pytest.mark.parametrize(
    "store",
    [
        "table.write_text(text)",
        "Path('new').write_text(text); os.replace('new', table)",
        "table.unlink(); table.write_text(text)",
        "table.open('r+').write(text)",
    ],
)
def test_what_derives_from_an_outdated_copy_erases_no_newer_content(capfd, store):
    write("table.yaml", text="0")
    submit("--snapshot")
    write("table.yaml", text="0 1")
    Path("table.yaml").chmod(0o600)
    read = "import os; from pathlib import Path; table = Path('table.yaml'); text = table.read_text() + ' 2'"
    for _ in range(2):
        rank("-c", f"{read}; {store}")
    (kept,) = Path().absolute().glob("table.yaml.*")
    assert (Path("table.yaml").read_text(), kept.read_text()) == ("0 2 2", "0 1")
    assert kept.stat().st_mode & 0o777 == 0o600
    assert capfd.readouterr().err.count(f"kept as {kept}") == 1


def test_named_settings_are_frozen_also_among_outputs():
    write("outputs/best_config.json", text="0")
    submit("--snapshot", arguments=("--base", "outputs/best_config.json"))
    assert "outputs/best_config.json" in copies()


@pytest.mark.parametrize(
    ("arguments", "file", "is_frozen"),
    [
        ("--config {}", "experiments/best.json", True),
        ("--config={}", "results/trial.json", True),
        ("{}", "runs/best.json", True),
        ("split={}", "data/split.json", True),
        ("--best {}", "experiments/best.json", False),
        ("--table {}", "results/all.json", False),
    ],
)
def test_named_json_is_frozen_unless_it_may_collect_results(arguments, file, is_frozen):
    write(file, "data/samples.npy", text="0")
    submit("--snapshot", arguments=tuple(arguments.format(file).split()))
    assert (file in copies()) == is_frozen


def test_an_input_that_an_earlier_job_may_write_is_not_frozen():
    write("results/best.json", text="0")
    submit("--snapshot", "--dependency=afterok:1", arguments=("--from-search", "results/best.json"))
    assert "results/best.json" not in copies()


def test_listings_omit_the_modules_that_were_added_while_the_job_waited(capfd):
    write("nets/__init__.py", "nets/unet.py")
    submit("--snapshot")
    edit("nets/wide.py", "nets/deep/__init__.py", "nets/notes.txt")
    program = """import glob, os, pathlib, pickle, pkgutil, nets.wide
open("nets/made.py", "w").close()
os.system("touch nets/generated.py")
print(*(module.name for module in pkgutil.iter_modules(["nets"])))
print(sorted(glob.glob("nets/*")) == sorted(map(str, pathlib.Path("nets").iterdir())))
print("notes.txt" in os.listdir("nets"))
print(len([*pathlib.Path("nets").rglob("*.py")]), nets.wide.VALUE, pickle.loads(pickle.dumps(os.listdir)) is os.listdir)
"""
    assert rank("-c", program) == ["generated", "made", "unet", "True", "True", "4", "new", "True"]
    assert capfd.readouterr().err.count("was added after the submission") == 2


def test_a_module_that_the_job_makes_may_displace_a_frozen_one():
    write("params.py", "made/tool.py")
    submit("--snapshot")
    program = "import sys; open('made/params.py', 'w').write('VALUE = 1'); sys.path.insert(0, 'made')"
    assert rank("-c", f"{program}; import params; print(params.VALUE)") == ["1"]


def test_an_extension_that_the_job_builds_comes_before_its_frozen_source():
    write("fast.py")
    submit("--snapshot")
    write("fast.so")
    assert rank("-c", "import importlib.util; print(importlib.util.find_spec('fast').origin)")[0].endswith("fast.so")


def test_looking_for_edits_is_no_read_of_a_frozen_file():
    write("table.yaml", text="0")
    submit("--snapshot")
    write("table.yaml", text="0 1")
    program = f"import runpy, sys; sys.argv[1:] = ['{RECORD}']; sys.meta_path.pop(0)"  # the copy lacks that module
    program += "; runpy.run_module('hpctrain.slurm.later_edits', run_name='__main__'); open('table.yaml', 'w')"
    rank("-c", program)
    assert not [*Path().glob("table.yaml.*")]


@pytest.mark.parametrize(("program", "content"), [("'w').write('2')", "2"), ("'a').write(' 2')", "0 1 2")])
def test_a_write_that_needs_no_copy_is_as_without_a_snapshot(program, content):
    write("table.yaml", text="0")
    submit("--snapshot")
    write("table.yaml", text="0 1")
    rank("-c", f"open('table.yaml', {program}")
    assert Path("table.yaml").read_text() == content
    assert not [*Path().glob("table.yaml.*")]


def test_later_modules_displace_no_frozen_one():
    write("model.py", "src/losses.py", "src/settings.py", "src/parts/__init__.py", "src/parts/head.py")
    write("settings.py", text="VALUE = 'local'")
    write(".gitignore", text="/settings.py")
    subprocess.run(["git", "init", "-q"], check=True)
    submit("--snapshot")
    os.remove("model.py")
    edit("model/__init__.py", "losses.py", "parts.py", "src/parts/head/__init__.py", "added.py")
    names = "model, losses, parts.head, settings, added"
    assert rank("-c", f"import {names}; print(*(x.VALUE for x in ({names})))", path="src") == [
        *("old", "old", "old", "local", "new")
    ]


def test_an_edit_of_frozen_settings_is_named_for_compiled_readers(capsys):
    write("base.yaml", "touched.yaml")
    submit("--snapshot")
    edit("base.yaml", "train.py")
    os.utime("touched.yaml", (1, 1))
    name_edits(RECORD)
    assert "submission: base.yaml. Python reads the frozen copies, but compiled" in capsys.readouterr().err


def test_a_frozen_job_records_the_commit_of_its_submission(monkeypatch):
    commit = ["git", "-c", "user.name=a", "-c", "user.email=a@example.org", "commit", "-q", "--allow-empty", "-m", "a"]
    subprocess.run(["git", "init", "-q"], check=True)
    subprocess.run(commit, check=True)
    submitted = git_state.git_state()
    submit("--snapshot")
    subprocess.run(commit, check=True)
    assert git_state.git_state() != submitted
    monkeypatch.setattr(git_state, "__file__", str(CODE.absolute() / "hpctrain/launch/git_state.py"))
    assert git_state.git_state() == submitted


def test_a_change_by_another_program_is_noted_once(capfd):
    write("count.yaml", text="1")
    submit("--snapshot")
    rank("-c", "import os; os.utime('count.yaml', (2**32, 2**32)); open('count.yaml'); open('count.yaml')")
    assert capfd.readouterr().err.count("'count.yaml' has just changed") == 1


@pytest.mark.parametrize("purged", ["train.py", ".python/frozen.json"])
def test_a_damaged_snapshot_does_not_run_the_original(purged):
    submit("--snapshot")
    (CODE / purged).unlink()
    with pytest.raises(subprocess.CalledProcessError):
        rank("train.py")


def test_submit_says_what_is_not_frozen_and_the_job_names_its_edits(capsys):
    write("nested/a.py", "local.py", "secrets.yaml", "results.json", "model/config.json", "model/a.safetensors")
    write("env/pyvenv.cfg", "env/a.py", "conda/conda-meta/history", "conda/a.py", "base.yaml")
    write("large.yaml", text="#" * (2**20 + 1))
    write(".gitignore", text="local.py\nnested/\n")
    for folder in (".", "nested"):
        subprocess.run(["git", "init", "-q", folder], check=True)
    submit("--snapshot")
    assert copies() == {"train.py", "nested/a.py", "base.yaml"}
    said = capsys.readouterr().out
    assert "Python files: train.py, nested/a.py\n" in said
    assert "1 MiB each and 64 MiB in all: base.yaml\n" in said
    for line in ("git: local.py", "secret: secrets.yaml", "large: large.yaml", "data: results.json, model/config.json"):
        assert line in said
    edit("train.py", "local.py", "large.yaml")
    name_edits(RECORD)
    assert "since the submission: large.yaml, local.py. " in capsys.readouterr().err


def test_each_submission_has_its_own_snapshot_without_the_earlier_ones():
    write("trial/code/hpctrain/version.py", "trial/code/train.py")  # as 0.4.0 has left it
    for number in (2, 3):
        write("train.py", text=f"print({number})")
        submit("--snapshot", "run.dir=trial")
        assert f"/code/submission-{number}" in Path("../script").read_text()
        assert copies(Path(f"trial/code/submission-{number}")) == {"train.py"}
    assert rank("train.py", code=Path("trial/code/submission-2")) == ["2"]


@pytest.mark.parametrize("access", [Access(), Access(group=str(os.getegid()))])
def test_no_file_becomes_more_readable(access):
    write("closed/database.yaml", "database.yaml")
    Path("closed").chmod(0o700)
    Path("database.yaml").chmod(0o600)
    CodeSnapshot(ProjectFiles(SlurmResources())).take(CODE, access)
    assert [path.stat().st_mode & 0o777 for path in CODE.rglob("database.yaml")] == [0o600, 0o600]


def test_data_do_not_use_up_the_search(monkeypatch):
    monkeypatch.setattr(project_files, "_MOST_FOLDERS", 20)
    write("src/a/b/c/deep.py", *(f"data/{number}/label.json" for number in range(50)))
    Path("src/loop").symlink_to("..")
    project = ProjectFiles(SlurmResources())
    assert Path("src/a/b/c/deep.py").absolute() in project.files
    assert len(project.files) < 20
    assert set(project.unsearched) == {Path("data").absolute()}


def test_without_a_snapshot_a_job_names_edits_but_not_its_own_files(capsys):
    write("touched.py", "removed.py", "base.yaml", "../named.json", "count.json", "state.yaml", "hosts.yaml")
    write("site.toml", text='setup = ["hostname >$PWD/hosts.yaml"]')
    submit("--site", "site.toml", arguments=("--with", "../named.json"))
    capsys.readouterr()
    os.utime("touched.py", (1, 1))
    edit("hosts.yaml")
    name_edits(RECORD)
    assert capsys.readouterr().err == ""
    edit("base.yaml", "../named.json", "count.json", "state.yaml")
    os.remove("removed.py")
    name_edits(RECORD)
    assert f"submission: {Path('../named.json').resolve()}, base.yaml, removed.py. " in capsys.readouterr().err


def test_a_record_of_format_1_is_read(capsys):
    entry = '{"stamp": [14, 1, 1], "checksum": 7, "may_be_output": false}'
    write(str(RECORD), text=f'{{"format": 1, "files": {{"train.py": {entry}}}}}')
    name_edits(RECORD)
    assert "submission: train.py. " in capsys.readouterr().err


def test_edited_and_removed_files_are_archived_and_copied_as_frozen(capfd):
    script = """import os, pathlib, shutil, tarfile
with tarfile.open("all.tar", "w") as archive: archive.add("../link/conf", "conf")
for name in "ab": print(tarfile.open("all.tar").extractfile(f"conf/{name}.yaml").read().decode())
print(open(shutil.copy2(pathlib.Path("conf/b.yaml").resolve(strict=True), "copy")).read())
assert os.access("conf/b.yaml", os.R_OK)
shutil.copytree("conf", "copies")
shutil.rmtree("copies")
"""
    write("train.py", text=script)
    write("conf/a.yaml", "conf/b.yaml", text="0.125")
    Path("../link").symlink_to("project")
    submit("--snapshot")
    write("conf/a.yaml", text="0.5")
    os.remove("conf/b.yaml")
    assert rank("train.py") == ["0.125"] * 3
    assert capfd.readouterr().err.count("b.yaml was removed") == 1


def test_a_frozen_script_has_the_module_of_builtins():
    write("train.py", text="print(__builtins__.__name__)")
    submit("--snapshot")
    assert rank("train.py") == ["builtins"]
