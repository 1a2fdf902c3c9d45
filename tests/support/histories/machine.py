"""An operator's moves, and a model of what must hold after each: the invariants of docs/architecture.md.

The model of a run is the list of the learning rates of its steps, from which it computes the weights itself. Numbers
in the messages of assertions are those of the invariants.
"""

from __future__ import annotations

import json
import os
import shutil
import sys
import tempfile
from copy import deepcopy
from dataclasses import dataclass, field
from pathlib import Path

import numpy as np
import pytest
from hypothesis import HealthCheck, Phase, Verbosity, seed, settings
from hypothesis import strategies as st
from hypothesis.errors import Flaky
from hypothesis.reporting import with_reporter
from hypothesis.stateful import RuleBasedStateMachine, initialize, invariant, rule, run_state_machine_as_test
from safetensors.numpy import load_file

from support.histories.commands import AT_FIRST, INPUTS, JOB, KEEP, KILLED, MOST_STEPS, TARGETS, Commands, write_files

BACKUP = "checkpoint.backup=mnt/backups"
RESULTS = {"job.json", "identity.json", "preparation.npz", "metrics.jsonl", "summary.json", "best.json"}
PICK = st.integers(0, 5)
RATES = st.sampled_from([0.02, 0.031, 0.047])
ORDERS = st.sampled_from(["01", "10", "1", "0"])
LAUNCHES = st.fixed_dictionaries(
    {"is_supervised": st.booleans(), "fate": st.sampled_from(["end", "kill", "stop"]), "after": st.integers(1, 9)}
)


@dataclass
class Line:
    """One run. `rates` end at its newest checkpoint; `backed_up` is a step that the backup certainly has reached."""

    project: str
    fold: int
    dir: Path | None = None
    rates: list[float] = field(default_factory=list)
    recorded_rate: float | None = None
    backed_up: int = 0
    is_finished: bool = False
    best_in_backup: int = 0


def checkpoints_in(folder):
    """The complete ones, by step."""
    found = {}
    for manifest in folder.glob("checkpoints/step-*/manifest.json") if folder else ():
        content = json.loads(manifest.read_text())
        if all((manifest.parent / file).exists() for file in content["files"]):
            found[content["step"]] = manifest.parent
    return found


def weights_of(checkpoint):
    if (checkpoint / "model.safetensors").exists():
        arrays = load_file(checkpoint / "model.safetensors")
        return np.concatenate([arrays[name].ravel() for name in sorted(arrays)])  # the bias comes first
    return load_file(checkpoint / "tracked.safetensors")["weights/value"]


def files_below(folder):
    return [Path(root, name) for root, _, names in os.walk(folder) for name in names]


def result_in(path):
    """A start without a step makes up for a backup that was cut short, and then removes the summary's note of that."""
    if path.name != "summary.json":
        return path.read_bytes()
    return json.dumps({name: value for name, value in json.loads(path.read_text()).items() if name != "backup_error"})


def backup_errors():
    summaries = [path for path in files_below("work") if path.name == "summary.json"]
    return {path for path in summaries if "backup_error" in json.loads(path.read_text())}


def best_step(line):
    file = line.dir / "checkpoints/best.json"
    return json.loads(file.read_text())["step"] if file.exists() else 0


class Operator(RuleBasedStateMachine):
    initial_weights = None

    def __init__(self):
        super().__init__()
        self.patch = pytest.MonkeyPatch()
        self.folder = tempfile.mkdtemp(prefix="histories-")
        self.patch.chdir(self.folder)
        write_files()
        Path("mnt/backups").mkdir(parents=True)
        self.commands = Commands(self.patch)
        self.commands.while_down = lambda: Path("job.toml").write_text(f"{JOB}lr = 0.3\nweight_decay = 0.5")
        self.lines, self.num_projects = [], 0

    def teardown(self):
        self.patch.undo()
        shutil.rmtree(self.folder)

    # The model

    @property
    def is_mounted(self):
        return not Path("away").exists()

    def has_weights(self, checkpoint, line, step):
        if self.kind == "job":
            expected, inputs = self.initial_weights, np.c_[np.ones(len(INPUTS)), INPUTS]
            for rate in line.rates[:step]:
                expected = expected - rate * 2 * inputs.T @ (inputs @ expected - TARGETS) / len(inputs)
        else:
            expected = np.zeros(MOST_STEPS)
            expected[: len(line.rates[:step])] = np.add(line.rates[:step], line.fold)
        return step <= len(line.rates) and np.allclose(weights_of(checkpoint), expected, rtol=0, atol=1e-10)

    def reachable_step(self, line):
        return max([*checkpoints_in(line.dir), line.backed_up * self.is_mounted])

    def pick(self, number):
        return self.lines[number % len(self.lines)]

    def new_project(self):
        self.num_projects += 1
        return f"work/p{self.num_projects}"

    def line(self, project, fold):
        return next((line for line in self.lines if (line.project, line.fold) == (project, fold)), Line(project, fold))

    def results(self):
        whole = {path for line in self.lines for path in checkpoints_in(line.dir).values()}
        return {path: result_in(path) for path in files_below("work") if path.name in RESULTS or path.parent in whole}

    def saved_work(self):
        folders = {path.parents[2] for path in files_below("work") if path.name == "manifest.json"}
        paths = [path for folder in folders for path in checkpoints_in(folder).values()]
        return {path: weights_of(path).tobytes() for path in paths}

    # A command, and what must hold after it

    def train(self, project, order, length, rate, *more, launch=(), source=None, size=MOST_STEPS, is_wrong=False):
        """`rate` None: the recorded one. `source`: the line and the step of run.resume."""
        lines = {fold: self.line(project, fold) for fold in map(int, "0" if self.kind == "job" else order)}
        resume = checkpoints_in(source[0].dir)[source[1]] if source else "auto"
        settings = [BACKUP, f"run.resume={resume}"] + [f"run.dir={project}"] * (self.kind != "script")
        recorded = source[0] if source else next(iter(lines.values()))
        if not source and not all(line.dir for line in lines.values()):
            settings += [*AT_FIRST] + ["data.test_path=val.csv"] * (self.kind == "job")
        if rate is None and (self.kind != "job" or recorded.recorded_rate is None):
            rate = 0.02
        Path("job.toml").write_text(JOB + (f"lr = {rate}" if rate else ""))
        if rate and self.kind == "job":  # unlike a line of the file, this stays when a later command omits it
            settings.append(f"optimizer.lr={rate}")
        rate = rate or recorded.recorded_rate
        script = [project if self.kind == "script" else "own", order, str(rate), str(length), str(size)]
        if self.kind == "job":
            script, settings = None, [*settings, f"training.max_steps={length}"]
        reachable = {fold: self.reachable_step(line) for fold, line in lines.items()}
        is_lost = not source and any(line.rates and not reachable[fold] for fold, line in lines.items())
        may_finish = not is_wrong and not all(line.is_finished for line in lines.values())
        results, work, errors = self.results(), self.saved_work(), backup_errors()

        done = self.commands.run([*settings, *more], script, **dict(launch))

        waits_for_disk = not self.is_mounted and "its disk were not mounted" in done.output
        assert done.code in ((2,) if is_wrong else (0, 75, KILLED)) or is_lost or waits_for_disk, done.output
        trained = [visit for visit in done.visits if visit.last_step > visit.first_step or visit.saved]
        assert not (is_wrong and trained), done.output
        if not trained:
            may_change = {"summary.json", "metrics.jsonl", "best.json", "identity.json"} if may_finish else ()
            now = self.results()
            changed = [path for path in results if now.get(path) != results[path] and path.name not in may_change]
            for line in lines.values():
                # An extension that was killed before its first save gives way to the job of the newest checkpoint.
                is_job_of_checkpoint = len(line.rates) == length and line.rates[-1] == rate
                if is_job_of_checkpoint and not line.is_finished and line.dir / "job.json" in changed:
                    changed.remove(line.dir / "job.json")
                    line.recorded_rate = rate
            assert not changed, f"1: a start without a step has changed {changed}\n{done.output}"
            if self.is_mounted and not any(visit.run.stop_request.signal for visit in done.visits):
                assert backup_errors() <= errors, f"1: a backup that could be made is noted as failed\n{done.output}"
        for visit in done.visits:
            line = lines[visit.fold]
            if source:
                assert visit.first_step == source[1], f"6: run.resume is not obeyed\n{done.output}"
            else:
                assert visit.first_step <= len(line.rates), f"5: the steps of another run\n{done.output}"
                assert visit.first_step or not line.rates, f"3: it begins at step 0 unasked\n{done.output}"
                assert visit.first_step >= reachable[visit.fold], f"4: saved steps are lost\n{done.output}"
            if visit in trained:
                self.follow(visit, line, source[0] if source else line, rate)
                source, reachable[visit.fold] = None, max(visit.saved, default=0)
        self.check_retention(work, trained, done)
        return done

    def follow(self, visit, line, origin, rate):
        if origin is not line or visit.first_step < len(line.rates):
            line.backed_up = line.best_in_backup = 0
        line.rates = origin.rates[: visit.first_step]
        line.rates += [rate] * (max(visit.saved, default=0) - visit.first_step)
        line.dir, line.recorded_rate = visit.dir, rate
        line.is_finished = visit.run.summary.get("status") == "completed"
        assert visit.run.settings.checkpoint.keep == KEEP, "6: a recorded setting is dropped"
        if best_step(line) != line.best_in_backup:
            line.best_in_backup = 0
        if line.is_finished:
            assert visit.last_step in checkpoints_in(line.dir)
        # A stop request in the last step ends the wait for a slow copy.
        if line.is_finished and self.is_mounted and not visit.run.stop_request.signal:
            line.backed_up = visit.last_step
            if best_step(line) in checkpoints_in(line.dir):
                line.best_in_backup = best_step(line)
        if all(line is not known for known in self.lines):
            self.lines.append(line)

    def check_retention(self, before, trained, done):
        left = set(self.saved_work().values())
        for path, weights in before.items():
            step, folder = int(path.name[5:]), path.parents[1]
            is_past = any(visit.dir == folder and step <= visit.first_step for visit in trained)
            is_pruned = is_past and sum(other > step for other in checkpoints_in(folder)) >= KEEP
            assert weights in left or is_pruned, f"2: {path} is deleted\n{done.output}"

    @invariant()
    def every_checkpoint_has_the_weights_of_its_history(self):
        for line in self.lines:
            for step, path in checkpoints_in(line.dir).items():
                assert self.has_weights(path, line, step), f"5, 6: {path} is not of {line}"

    @invariant()
    def the_backup_keeps_what_it_has_got(self):
        copies = [
            index.parent / copy["folder"]
            for index in Path("mnt" if self.is_mounted else "away").glob("backups/*/*/index.json")
            for copy in json.loads(index.read_text())["checkpoints"]
        ]
        for line in self.lines:
            steps = [
                0,
                *(int(copy.name[5:13]) for copy in copies if self.has_weights(copy, line, int(copy.name[5:13]))),
            ]
            assert max(steps) >= line.backed_up, f"4: the backup has lost {line}"
            assert line.best_in_backup in steps, f"4: the backup has lost the best of {line}"

    # The moves

    @initialize(kind=st.sampled_from(["job", "script", "script in a job's directory"]), launch=LAUNCHES)
    def start(self, kind, launch):
        self.kind = kind
        if Operator.initial_weights is None:
            done = self.commands.run(
                ["run.dir=first", "optimizer.lr=1e-300", "training.max_steps=1", "data.test_path=val.csv"]
            )
            assert done.code == 0, done.output
            Operator.initial_weights = weights_of(Path("first/checkpoints/step-00000001"))
        self.train(self.new_project(), "01", 6, 0.031, launch=launch)

    @rule(pick=PICK, order=ORDERS, more=st.integers(0, 5), rate=st.none() | RATES, launch=LAUNCHES)
    def restart_or_extend(self, pick, order, more, rate, launch):
        """With another rate the job file is edited; it is also while a killed job is down."""
        line = self.pick(pick)
        self.train(line.project, order, max(len(line.rates) + more, 1), rate, launch=launch)

    @rule(pick=PICK, which=PICK, rate=st.none() | RATES, launch=LAUNCHES, is_branch=st.booleans())
    def branch_or_roll_back(self, pick, which, rate, launch, is_branch):
        line = self.pick(pick)
        if steps := sorted(checkpoints_in(line.dir)):
            step, new = steps[which % len(steps)], self.new_project()
            unique = f"run.log_every={self.num_projects}"  # a supervisor resumes a command that is given again
            project = new if is_branch else line.project
            self.train(project, str(line.fold), step + 4, rate, unique, launch=launch, source=(line, step))

    @rule(pick=PICK)
    def resume_what_is_set_aside(self, pick):
        folders = [folder for folder in sorted(self.pick(pick).dir.glob("set-aside/*")) if checkpoints_in(folder)]
        for folder in folders[-1:] if self.kind == "job" else ():
            step = max(checkpoints_in(folder))
            assert str(folder) in self.commands.checkpoint("list", folder.parents[1]).output
            Path("job.toml").write_text(JOB)
            done = self.commands.run(
                [f"run.dir={folder}", "run.resume=auto", f"training.max_steps={step + 1}", "data.test_path=val.csv"]
            )
            assert (done.code, done.visits[0].first_step >= step) == (0, True), f"2: {done.output}"

    @rule(pick=PICK, is_move=st.booleans())
    def copy_or_move(self, pick, is_move):
        project, new = self.pick(pick).project, self.new_project()
        lines = [line for line in self.lines if line.project == project]
        if all(checkpoints_in(line.dir) for line in lines):
            (os.rename if is_move else shutil.copytree)(project, new)
            if not is_move:
                self.lines += (lines := deepcopy(lines))
            for line in lines:
                line.project, line.dir = new, new / line.dir.relative_to(project)
                line.backed_up = line.best_in_backup = 0

    @rule(pick=PICK, wrong=st.sampled_from(["model", "run.seed=5", "run.resume=no", "checkpoint.kep=1"]))
    def give_a_wrong_setting(self, pick, wrong):
        line = self.pick(pick)
        if checkpoints_in(line.dir):
            settings = ["model.hidden=[3]"] * (self.kind == "job") if wrong == "model" else [wrong]
            length = len(line.rates) + 2
            self.train(line.project, str(line.fold), length, 0.3, "checkpoint.keep=1", *settings, size=3, is_wrong=True)

    @rule(pick=PICK, more=st.sampled_from([0, 6]))
    def give_other_test_data_or_another_metric(self, pick, more):
        line = self.pick(pick)
        best, record = best_step(line), line.dir / "job.json"
        if best in checkpoints_in(line.dir) and record.exists() and "other" not in record.read_text():
            other = "data.test_path=other.csv" if self.kind == "job" else "checkpoint.keep_best=other_loss"
            self.train(line.project, str(line.fold), len(line.rates) + more, None, other)
            assert best in checkpoints_in(line.dir), "7: the best is replaced by one that cannot be compared"

    @rule(pick=PICK, what=st.sampled_from([0.3, 0.6, 0.8, 1.0, "checkpoints", "newest"]), more=st.integers(0, 2))
    def purge(self, pick, what, more):
        """By age, this share of the files. It spares the last trace of a run without a backup."""
        line = self.pick(pick)
        lines = [other for other in self.lines if other.project == line.project]
        if what == "checkpoints":
            lost = files_below(line.dir / "checkpoints")
        elif what == "newest":
            lost = [file for _, path in sorted(checkpoints_in(line.dir).items())[-1:] for file in files_below(path)]
        else:
            times = {path: path.stat().st_mtime_ns for path in files_below(line.project)}
            lost = [path for path in times if times[path] <= sorted(times.values())[int(what * (len(times) - 1))]]
            if not (self.is_mounted and all(other.backed_up for other in lines)):
                newest = [max(checkpoints_in(other.dir).values(), default=other.dir) for other in lines]
                limit = min(times[file] for folder in newest for file in files_below(folder))
                lost = [path for path in lost if times[path] < limit]
        for path in lost:
            path.unlink()
        for folder in {path.parent for path in lost} if more == 1 else ():  # only some purges remove empty folders
            if folder.name.startswith("step-") and not files_below(folder):
                folder.rmdir()
        for other in lines:
            other.is_finished &= (other.dir / "summary.json").exists()
            if not (other.dir / "job.json").exists():
                other.recorded_rate = None  # the backup may have an earlier record
        for other in lines:
            if (more and other is line) or not (other.dir / "identity.json").exists():
                self.train(other.project, str(other.fold), max(len(other.rates) + more, 1), None)

    @rule()
    def unmount_or_mount(self):
        if self.is_mounted:
            os.rename("mnt", "away")
            os.mkdir("mnt")
        else:
            shutil.rmtree("mnt")
            os.rename("away", "mnt")

    @rule(pick=PICK)
    def prune(self, pick):
        line = self.pick(pick)
        if before := checkpoints_in(line.dir):
            assert self.commands.checkpoint("prune", line.dir, "--keep", 1).code == 0
            assert {max(before), best_step(line)} & {*before} <= {*checkpoints_in(line.dir)}, "2: pruned too much"

    @rule(pick=PICK, goes_back=st.booleans())
    def restore(self, pick, goes_back):
        line, work = self.pick(pick), self.saved_work()
        if not (line.backed_up and self.is_mounted):
            return
        step = line.best_in_backup * goes_back
        done = self.commands.checkpoint("restore", "mnt/backups", line.dir, *["--step", step] * bool(step))
        assert done.code == 0, done.output
        self.check_retention(work, [], done)
        newest = max(checkpoints_in(line.dir))
        assert newest == step if step else newest >= line.backed_up, done.output
        if 0 < step < len(line.rates):
            line.rates, line.is_finished = line.rates[:step], False
            line.backed_up = line.best_in_backup = 0


def check_histories(machine, number, histories, moves):
    """With this `number` as the seed. Returns how many were tried."""
    made, said, failures = [], [], []

    class Recorded(machine):
        def __init__(self):
            super().__init__()
            made.append(1)
            said.clear()

        def teardown(self):
            if isinstance(error := sys.exception(), Exception):
                failures.append((error, [line for line in said if "=" in line or "mount" in line]))
            super().teardown()

    how = settings(
        max_examples=histories,
        stateful_step_count=moves,
        deadline=None,
        verbosity=Verbosity.debug,  # which reports the moves
        database=None,
        report_multiple_bugs=False,
        suppress_health_check=list(HealthCheck),
        phases=[Phase.generate],  # the thread of the backup makes a failure hard to shrink
    )
    try:
        with with_reporter(said.append):
            run_state_machine_as_test(seed(number)(Recorded), settings=how)
    except Flaky:  # Hypothesis would drop a failure that depends on the timing of the backup
        error, history = failures[0]
        raise AssertionError("\n".join(history)) from error
    return len(made)
