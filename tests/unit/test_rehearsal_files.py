"""What a rehearsal does with the files that a program writes."""

import json
import os
import pickle
import subprocess
import sys
import time
from pathlib import Path

import numpy as np
import pytest

from hpctrain.launch.environment import REHEARSAL
from hpctrain.launch.rehearsal_orders import RehearsalOrders
from hpctrain.rehearsal import file_search
from hpctrain.rehearsal.compare_files import compare_files
from hpctrain.rehearsal.file_content import FileContent, read_content
from hpctrain.rehearsal.file_inventory import FileInventory
from hpctrain.rehearsal.written_files import ProgramFiles

STEP = '["step", "run", 1, {"epoch": 0, "batch_size": 0, "samples": 0, "has_drawn": false, "arrays": {}, '
STEP += '"numbers": {}, "untracked": []}]\n'
SCRIPT = """
import os, shutil, subprocess
import numpy, safetensors.numpy
safetensors.numpy.save_file({"w": numpy.ones(3)}, "model.safetensors")
print("more", file=open("history.txt", "a"))
shutil.rmtree("old")
os.rename("best", "second")
os.makedirs("new/draft")
open("new/draft/state", "w").write("step 1")
os.rename("new/draft", "new/step-1")
os.remove("latest")
os.symlink("new/step-1", "latest")
os.symlink("data", "link")
os.rename("link", "renamed link")
os.remove("best.pt")
os.link("last.pt", "best.pt")
open("last.pt", "w").write("step 1")
open("linked", "w").write("step 1")
subprocess.run("echo 1 > of_another_program", shell=True)
"""


def tree(folder):
    paths = (path for path in folder.rglob("*") if path.is_symlink() or path.is_file())
    return {
        path: os.readlink(path) if path.is_symlink() else (path.read_bytes(), path.stat().st_mtime_ns) for path in paths
    }


@pytest.fixture
def orders(tmp_path, monkeypatch):
    """Of a run that has made a step."""
    for name in ("work", "rehearsal"):
        (tmp_path / name).mkdir()
    monkeypatch.chdir(tmp_path / "work")
    orders = RehearsalOrders(str(tmp_path / "rehearsal/first"), 5, "key")
    monkeypatch.setenv(REHEARSAL, str(orders.write()))
    orders.recording.write_text(STEP)
    return orders


def test_only_the_changes_of_the_ranks_are_undone(orders):
    for name in ("model.safetensors", "history.txt", "old/deep/file", "best/file", "data/file", "train.py"):
        Path(name).parent.mkdir(parents=True, exist_ok=True)
        Path(name).write_text(SCRIPT)
    for name in ("best.pt", "last.pt", "linked"):
        Path(name).write_text(name)
    os.link("linked", "other name")
    Path("latest").symlink_to("old")
    before, began = tree(Path()), time.time()
    subprocess.run([sys.executable, "-m", "hpctrain.services.recording", "train.py"], check=True)
    files = ProgramFiles(orders, began)
    assert {"model.safetensors", "history.txt", "new/step-1/state", "of_another_program"} <= files.read([]).keys()
    assert files.undo(pytest.fail) == []
    Path("of_another_program").unlink()
    assert tree(Path()) == before
    assert not Path("new").exists()


def test_the_rest_of_a_save_in_an_old_folder_is_moved_aside(orders):
    script = "import os; open('out/last.json', 'w').close(); os.system('touch out/last.h5 out/other.pt other/a.h5')"
    Path("train.py").write_text(script)
    for folder in ("out", "other"):
        Path(folder).mkdir()
    Path("out/old.h5").touch()
    orders.recording.write_text(STEP)
    inventory, began = FileInventory([], Path(orders.folder).parent), time.time()
    inventory.take()
    subprocess.run([sys.executable, "-m", "hpctrain.services.recording", "train.py"], check=True)
    written = ProgramFiles(orders, began)
    saves = written.saves()
    written.undo(inventory.move_aside)
    inventory.move_rest_of(saves, began)
    moved = "out/.moved-by-rehearsal/0/last.h5"
    assert {*map(str, tree(Path()))} == {"train.py", "out/old.h5", "out/other.pt", "other/a.h5", moved}


def test_folders_of_the_training_with_files_of_other_writers_are_moved_aside(orders):
    script = """import contextlib, os
for folder in ("downloads", "validation", "out/step-1", "out/step-2"):
    os.makedirs(folder)
    os.system(f"echo 1 >{folder}/compiled")
open("out/step-1/model.pt", "w").close()
with contextlib.suppress(OSError):
    os.remove("data")
os.mkdir("archive")
os.system("mv old.h5 archive")
"""
    Path("train.py").write_text(script)
    Path("old.h5").touch()
    os.utime("old.h5", (1, 1))
    Path("data").mkdir()
    Path("data/samples").touch()
    set_up = {"files": {str(Path(name).absolute()): "" for name in ("downloads", "out")}, "weights": {}}
    orders.recording.write_text(f"{json.dumps(['set-up', 'run', 0, set_up])}\n{STEP}")
    inventory, began = FileInventory([], Path(orders.folder).parent), time.time()
    inventory.take()
    subprocess.run([sys.executable, "-m", "hpctrain.services.recording", "train.py"], check=True)
    assert ProgramFiles(orders, began).undo(inventory.move_aside) == []
    moved = {".moved-by-rehearsal/0/step-2/compiled", ".moved-by-rehearsal/1/step-1/compiled"}
    downloads = {"downloads/compiled", "validation/compiled"}
    assert {*map(str, tree(Path()))} == {"train.py", "data/samples", "archive/old.h5", *downloads, *moved}
    assert not Path("out").exists()
    assert any(line.endswith("moved to .moved-by-rehearsal.") for line in inventory.check())


def test_the_files_of_hpctrain_are_left_out(orders, monkeypatch):
    monkeypatch.setattr(file_search, "_SECONDS_TO_SEARCH", -1)
    for name in ("summary.json", "logs/rank-0000.log", "run-2/job.json", "run-2/plots/a.png", "chosen.txt", ".lock"):
        path = Path(orders.folder, "run", name)
        path.parent.mkdir(parents=True, exist_ok=True)
        path.touch()
    Path("beyond_the_time_limit").touch()
    assert [*ProgramFiles(orders, 0).read([])] == ["run.dir/chosen.txt", "run.dir/run-2/plots/a.png"]


def texts(files):
    return {name: FileContent(lines=text.split("|")) for name, text in files.items()}


@pytest.mark.parametrize(
    ("reference", "resumed", "is_exact", "difference", "note"),
    [
        ({"best": "epoch 0"}, {"best": "epoch 2"}, False, 'has "epoch 2" instead of "epoch 0"', ""),
        ({"a.csv": "1|2|3"}, {"a.csv": "3"}, True, 'lacks 2 of its 3 lines, such as "1"', ""),
        ({"a.csv": "1|2|3"}, {"a.csv": "1|2|2|3"}, True, 'repeats 1 line, such as "2"', ""),
        ({"a": "1"}, {}, True, "is missing", ""),
        ({"a": "loss 0.51"}, {"a": "loss 0.52"}, True, 'has "loss 0.52" instead of "loss 0.51"', ""),
        ({"a": "loss 0.51"}, {"a": "loss 0.52"}, False, "", ""),
        ({"a": "12:01 took 1 s"}, {"a": "12:02 took 2 s"}, True, "", ""),
        ({"a.csv": "step|1|2"}, {"a.csv": "step|1|step|2"}, True, "", 'repeats lines such as "step"'),
        ({"a": "1|2"}, {"a": "1|resumed at 1|2", "b": ""}, True, "", "only the resumed run has written b"),
        ({"version_0/a": "1|2"}, {"version_0/a": "1", "version_1/a": "2"}, True, "", ""),
    ],
)
def test_texts_are_compared_by_their_lines(reference, resumed, is_exact, difference, note):
    result = compare_files(texts(reference), texts(reference), texts(resumed), is_exact=is_exact)
    assert "".join(result.differences.values()) == difference
    assert note in "".join(result.notes)
    assert bool(result.notes) == bool(note)


def test_a_file_that_varies_is_only_named():
    first, second, resumed = (texts({"log": text}) for text in ("1|2", "3|4", "5"))
    result = compare_files(first, second, resumed, is_exact=True)
    assert not result.differences
    assert "log has 1 of its 2 lines" in result.notes[0]


@pytest.mark.parametrize("name", ["a.pt", "a.safetensors", "a.npz"])
@pytest.mark.parametrize("dtype", ["float32", "float64"])
def test_arrays_are_compared_up_to_rounding_unless_the_runs_are_exact(tmp_path, name, dtype):
    import safetensors.numpy
    import torch

    def differs(factor, is_exact):
        contents = []
        for scale, order in ((1, 1), (factor, -1)):
            values = np.random.default_rng(0).normal(size=(2, 50)) * scale
            arrays = dict([("a", values[0].astype(dtype)), ("b", values[1].astype(dtype))][::order])
            if name == "a.pt":
                torch.save({key: torch.from_numpy(array) for key, array in arrays.items()}, tmp_path / name)
            elif name == "a.npz":
                np.savez(tmp_path / name, **arrays)
            else:
                safetensors.numpy.save_file(arrays, tmp_path / name)
            contents.append({name: read_content(tmp_path / name)})
        return bool(compare_files(contents[0], contents[0], contents[1], is_exact=is_exact).differences)

    assert [differs(1, True), differs(1.00001, True), differs(1.00001, False), differs(1.5, False)] == [0, 1, 0, 1]


def test_a_pickle_is_not_loaded(tmp_path):
    class Marker:
        def __reduce__(self):
            return os.mkdir, (str(tmp_path / "loaded"),)

    (tmp_path / "a.pkl").write_bytes(pickle.dumps([Marker(), 0.5]))
    assert read_content(tmp_path / "a.pkl").checksum is not None
    assert not (tmp_path / "loaded").exists()
