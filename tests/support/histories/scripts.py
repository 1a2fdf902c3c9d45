"""An operator of an unchanged script with several calls, `programs/unchanged_folds.py`.

Each fold ends with the result of its own data, or the start is refused. A script that names its folds is never refused
before its end, and repeats no saved step. One case cannot be told from a right resume, and must get a warning: a script
with unseeded data counts the folds that are left, and the operator changes which these are.
"""

from __future__ import annotations

import json
import linecache
import os
import runpy
import shutil
import sys
import tempfile
from pathlib import Path
from types import SimpleNamespace
from unittest.mock import Mock

import pytest
from hypothesis import strategies as st
from hypothesis.stateful import RuleBasedStateMachine, initialize, invariant, rule

from hpctrain.adopt.call_labels import train_label
from hpctrain.adopt.call_numbers import CallNumbers
from hpctrain.base.notes import as_note
from hpctrain.errors import SettingsError

SCRIPT = Path(__file__).parents[1] / "programs" / "unchanged_folds.py"
RESULTS = {"a": 3, "b": 30, "c": 300}
STEPS = 3
STOPPED, REFUSED, KILLED = 75, 2, 1
PLANS = st.fixed_dictionaries(
    {
        "loop": st.sampled_from(["names", "counter", "counter_of_those_left", "generator", "lines"]),
        "folders": st.sampled_from(["relative", "absolute", "shared", "uuid", "temporary"]),
        "skips": st.sampled_from(["result", "begun", ""]),
        "is_unseeded": st.booleans(),
    }
)
FATES = st.fixed_dictionaries({"signal": st.sampled_from(["SIGUSR1", "SIGKILL"]), "after": st.integers(1, 8)})


class StandIn:
    """Takes the place of the library and the run in this process, so that a start takes milliseconds."""

    present = None

    def __init__(self, run_dir, plan):
        self._file = run_dir / "state.json"
        self._plan = plan
        self._num_steps = 0
        self._state = json.loads(self._file.read_text()) if self._file.exists() else {"code": None, "calls": []}
        self._calls = dict(enumerate(self._state["calls"], 1))
        self._run = run = Mock(start_folder=Path.cwd(), dir=run_dir)
        run.session.world.ranks.once = lambda work: work()
        run.loaded.has_other_arguments = run.settings.run.match_by_order = False
        run.world.size = 1
        run.was_completed = self._state["code"] == 0
        self.notes = []
        self._numbers = CallNumbers(run, self.notes.append)

    def launch(self, script):
        StandIn.present = self
        try:
            runpy.run_path(str(script), run_name="__main__")
        except SettingsError:
            return REFUSED
        except SystemExit as ending:
            return ending.code
        return self._save(0)

    def _save(self, code):
        self._file.parent.mkdir(exist_ok=True)
        self._file.write_text(json.dumps({"code": code, "calls": [*self._calls.values()]}))
        return code

    def train(self, folder, samples):
        args = SimpleNamespace(output_dir=folder, seed=42, learning_rate=1.0, num_train_epochs=1, max_steps=-1)
        label = train_label(self._run, SimpleNamespace(args=args, model=self, train_dataset=samples, eval_dataset=None))
        finished = [number for number, call in self._calls.items() if len(call["steps"]) == STEPS]
        number = self._numbers.begin(label, self._calls, finished)
        steps = self._calls.get(number, {}).get("steps", [])
        for sample in samples[len(steps) :]:
            steps = [*steps, sample["number"]]
            with Path(sys.modules["__main__"].__file__).with_name("steps.txt").open("a") as file:
                file.write(".")
            self._num_steps += 1
            is_ending = self._num_steps == self._plan["after"]
            if is_ending and self._plan["signal"] == "SIGKILL":
                sys.exit(KILLED)
            if is_ending or len(steps) == STEPS:
                self._calls[number] = {"label": label, "steps": steps}
                self._save(STOPPED)
            if is_ending:
                sys.exit(STOPPED)
        return sum(steps)


class ScriptOperator(RuleBasedStateMachine):
    library = "stand_in"

    def __init__(self):
        super().__init__()
        self.patch = pytest.MonkeyPatch()
        self.top = Path(tempfile.mkdtemp(prefix="histories-")).resolve()
        self.project = self.working_directory = self.top / "project"
        self.project.mkdir()
        shutil.copy(SCRIPT, self.project / "folds.py")
        self.run_name = "run"
        self.begun = set()
        self.num_names = self.num_kills = 0
        self.is_completed = self.is_edited = self.has_lost_files = self.is_warned_of_swap = False

    def teardown(self):
        self.patch.undo()
        shutil.rmtree(self.top)

    def launch(self, script, run_dir):
        """Return the exit code."""
        self.patch.chdir(self.working_directory)
        linecache.clearcache()  # as in a new process
        self.patch.setattr(sys, "argv", [str(script)])
        stand_in = StandIn(run_dir, self.plan)
        code = stand_in.launch(script)
        if self.has_lost_files and self.plan["loop"] == "counter_of_those_left" and self.plan["is_unseeded"]:
            self.is_warned_of_swap |= any(as_note(note).id == "training-may-be-another" for note in stand_in.notes)
        return code

    def new_name(self):
        self.num_names += 1
        return f"place{self.num_names}"

    def start(self, fate):
        self.plan |= fate
        (self.project / "plan.json").write_text(json.dumps(self.plan))
        code = self.launch(self.project / "folds.py", self.project / self.run_name)
        assert code in (0, STOPPED, REFUSED, KILLED)
        self.num_kills += code == KILLED
        self.begun |= {file.stem for file in self.project.glob("*.begun")}
        names_its_folds = self.plan["loop"] == "names" or (self.plan["loop"] == "lines" and not self.is_edited)
        if names_its_folds and not (self.is_completed and self.plan["is_unseeded"]):
            assert code != REFUSED
        if code == 0 and self.plan["skips"] != "begun":
            assert all((self.project / f"{name}.result").exists() for name in self.plan["order"])
        self.is_completed |= code == 0
        return code

    @initialize(plan=PLANS, fate=FATES)
    def begin(self, plan, fate):
        self.plan = {**plan, "order": "ab", "library": self.library}
        self.start(fate)

    @rule(fate=FATES)
    def start_again(self, fate):
        self.start(fate)

    @rule(fate=FATES, leaves_link=st.booleans())
    def move_the_project(self, fate, leaves_link):
        old, new = self.project, self.top / self.new_name()
        os.rename(os.path.realpath(old), new)
        if leaves_link and not old.is_symlink():
            old.symlink_to(new)
        else:
            self.project = new
        self.working_directory = self.project
        self.start(fate)

    @rule(fate=FATES)
    def start_from_another_folder(self, fate):
        self.working_directory = self.top / self.new_name()
        self.working_directory.mkdir()
        self.start(fate)

    @rule(fate=FATES)
    def move_the_run(self, fate):
        old, self.run_name = self.project / self.run_name, self.new_name()
        if old.exists():
            old.rename(self.project / self.run_name)
        self.start(fate)

    @rule(fate=FATES, order=st.sampled_from(["ba", "abc", "cab", "b", "ac"]))
    def edit_the_folds(self, fate, order):
        self.plan["order"] = order
        self.is_edited = True
        with (self.project / "folds.py").open("a") as file:
            file.write(f"# {order}\n")
        self.start(fate)

    @rule(fate=FATES, name=st.sampled_from("ab"))
    def remove_the_files_of_a_fold(self, fate, name):
        for file in self.project.glob(f"{name}.*"):
            file.unlink()
            self.has_lost_files = True
        self.start(fate)

    @invariant()
    def each_fold_has_the_result_of_its_data(self):
        if self.is_warned_of_swap:
            return
        for file in self.project.glob("*.result"):
            assert float(file.read_text()) == RESULTS[file.stem], f"5: fold {file.stem} has the steps of another"

    @invariant()
    def no_saved_step_is_repeated(self):
        if self.plan["loop"] == "names":
            assert len((self.project / "steps.txt").read_text()) <= STEPS * (len(self.begun) + self.num_kills)
