"""Histories with sweeps, `compare`, `evaluate` and `predict`.

Their invariant, number 8 of docs/architecture.md: a row's settings, status and figures belong to one state of one run.
Figures are checked against the weights in the directory, from which this module computes them itself.
"""

from __future__ import annotations

import csv
import json
import os
import shutil
import tempfile
import time
from dataclasses import dataclass
from pathlib import Path

import numpy as np
import pytest
from hypothesis import strategies as st
from hypothesis.stateful import RuleBasedStateMachine, initialize, invariant, rule

from hpctrain.checkpoint.frozen_base import copy_name, file_hashes
from hpctrain.layout.rank_group import ALONE
from support.histories.commands import AT_FIRST, INPUTS, KILLED, TARGETS, Commands, write_files
from support.histories.machine import BACKUP, PICK, RATES, Operator, checkpoints_in, files_below, weights_of

FATES = st.fixed_dictionaries({"fate": st.sampled_from(["end", "kill", "stop"]), "after": st.integers(1, 5)})
DAY = 86400


def read_rows(path):
    return list(csv.DictReader(Path(path).read_text().splitlines()))


def compared(commands, *words):
    done = commands.call("compare", *words, "--out=table.csv")
    assert done.code == 0, done.output
    return read_rows("table.csv")


def outputs_of(checkpoint):
    return np.c_[np.ones(len(INPUTS)), INPUTS] @ weights_of(checkpoint)


def loss_of(checkpoint, factor):
    """On the file of `write_files` with this factor."""
    return pytest.approx(np.mean((outputs_of(checkpoint) - factor * TARGETS) ** 2), rel=1e-5)


def best_step_in(run):
    file = run / "checkpoints/best.json"
    return json.loads(file.read_text())["step"] if file.exists() else 0


def contents_of(run):
    """Without flight records: all commands share this process's world, which goes on writing to the last one."""
    return {(path, path.read_bytes()) for path in files_below(run) if path.suffix != ".flight"}


def add_base(run):
    """As checkpoint.keep_base would, but without torch."""
    draft = Path(run, "draft")
    draft.mkdir()
    (draft / "config.json").write_text("{}")
    return draft.rename(Path(run, copy_name(file_hashes(draft, ["config.json"], ALONE)))) / "config.json"


def age(*folders, days):
    for path in [path for folder in folders for path in files_below(folder)]:
        os.utime(path, (path.stat().st_mtime - days * DAY,) * 2)


def purge(*folders, days):
    for path in [path for folder in folders for path in files_below(folder)]:
        if path.stat().st_mtime < time.time() - days * DAY:
            path.unlink()


class ComparingOperator(Operator):
    @invariant()
    def a_completed_row_is_of_the_newest_steps(self):
        for line in self.lines:
            if (line.dir / "job.json").exists() and (steps := checkpoints_in(line.dir)):
                row = compared(self.commands, line.dir)[0]
                if row["status"] == "completed":
                    assert int(row["steps"]) >= max(steps), f"8: {row} is not of {line}"
                assert row["status"] == "completed" or not line.is_finished, f"8: {row} is not of {line}"


@dataclass(frozen=True)
class State:
    """How a start that has trained has left its run."""

    rate: float
    length: int
    is_completed: bool


class Analyst(RuleBasedStateMachine):
    """Sweeps a job in work/sweep, and works on its runs by hand.

    Attributes:
        states: of the run in each directory.
        completed: for each final validation loss, the states that have given it.
        scores: the files of `evaluate`.
    """

    def __init__(self):
        super().__init__()
        self.patch = pytest.MonkeyPatch()
        self.folder = tempfile.mkdtemp(prefix="histories-")
        self.patch.chdir(self.folder)
        write_files()
        self.commands = Commands(self.patch)
        self.states, self.completed, self.scores, self.number = {}, {}, [], 0

    def teardown(self):
        self.patch.undo()
        shutil.rmtree(self.folder)

    def pick(self, number):
        """A run with checkpoints, or None."""
        runs = [path.parent for path in sorted(Path("work").rglob("job.json")) if "set-aside" not in path.parts]
        runs = [run for run in runs if checkpoints_in(run)]
        return runs[number % len(runs)] if runs else None

    def new_name(self):
        self.number += 1
        return f"n{self.number}"

    def follow(self, done):
        for visit in done.visits:
            job, summary = visit.run.loaded.job, visit.run.summary
            state = State(job.optimizer.lr, job.training.max_steps, summary.get("status") == "completed")
            if visit.last_step > visit.first_step or visit.saved:
                self.states[visit.dir] = state
            else:
                self.states.pop(visit.dir, None)  # it may have been restored, or have made its last evaluation
            if state.is_completed and visit.first_step <= state.length:
                self.completed.setdefault(summary["final"]["test_loss"], set()).add(state)

    def train(self, run, *settings, **fate):
        done = self.commands.run([f"run.dir={run}", "run.resume=auto", "data.test_path=val.csv", *settings], **fate)
        assert done.code in (0, 75, KILLED), done.output
        self.follow(done)

    def check(self, row, run):
        if not (run / "job.json").exists():
            assert row["status"] != "completed", f"8: {row}"
            return
        record = json.loads((run / "job.json").read_text())
        shown = State(
            float(row.get("optimizer.lr") or record["optimizer"]["lr"]),
            int(row.get("training.max_steps") or record["training"]["max_steps"]),
            row["status"] == "completed",
        )
        assert shown == self.states.get(run, shown), f"8: {row} is not of {self.states[run]}"
        summary = json.loads((run / "summary.json").read_text()) if (run / "summary.json").exists() else {}
        assert (summary.get("status") == "completed") == shown.is_completed, f"8: {row} and {summary}"
        if shown.is_completed:
            checkpoints = checkpoints_in(run)
            assert shown in self.completed[float(row["test_loss"])], f"8: the settings and figures of {row}"
            assert int(row["steps"]) == max(checkpoints), f"8: {row}"
            assert float(row["test_loss"]) == loss_of(checkpoints[max(checkpoints)], 0.15), f"8: {row}"
            for column, step in {"other.csv:loss": max(checkpoints), "best other.csv:loss": best_step_in(run)}.items():
                if row.get(column):
                    assert float(row[column]) == loss_of(checkpoints[step], 0.6), f"8: {column} of {row}"

    @invariant()
    def each_run_has_a_row_of_its_present_state(self):
        runs = {path.parent for path in Path("work").rglob("job.json") if "set-aside" not in path.parts}
        if runs:
            rows = compared(self.commands, "work", *(f"--scores={path}" for path in self.scores))
            folders = [*runs, *map(Path("work/sweep/runs").joinpath, self.planned() if self.is_found(runs) else ())]
            root = Path(os.path.commonpath([folder.parent for folder in folders]))
            assert runs <= {root / row["run"] for row in rows}, f"8: {rows} lack one of {runs}"
            for row in rows:
                self.check(row, root / row["run"])

    def is_found(self, runs):
        return any(run.is_relative_to("work/sweep") for run in runs)

    def planned(self):
        return [run["name"] for run in json.loads(Path("work/sweep/sweep.json").read_text())["runs"]]

    # The moves

    @initialize(rate=RATES, fate=FATES)
    def start(self, rate, fate):
        self.rate = rate
        self.sweep(fate)

    @rule(fate=FATES)
    def sweep_again(self, fate):
        self.sweep(fate)

    def sweep(self, fate):
        settings = [BACKUP, *AT_FIRST, "data.test_path=val.csv", f"optimizer.lr={self.rate}"]
        done = self.commands.sweep("job.toml", *settings, "--over=training.max_steps=4,6", "--out=work/sweep", **fate)
        assert done.code in (0, 1, 75), done.output
        self.follow(done)
        rows = read_rows("work/sweep/results.csv")
        assert (done.code == 0) == all(row["status"] == "completed" for row in rows), f"8: {rows}\n{done.output}"
        for row in rows:
            self.check(row, Path("work/sweep/runs", row["run"]))
        return done

    @rule(rate=RATES)
    def remove_the_sweep_and_sweep_again(self, rate):
        shutil.rmtree("work/sweep")
        self.states = {run: state for run, state in self.states.items() if run.exists()}
        self.rate = rate
        done = self.sweep({})
        rates = [json.loads(path.read_text())["optimizer"]["lr"] for path in Path("work/sweep").glob("*/*/job.json")]
        assert (done.code, rates) == (0, [rate, rate]), f"8: the runs of an earlier sweep\n{done.output}"

    @rule(pick=PICK, rate=RATES, fate=FATES, goes_back=st.booleans())
    def train_on_or_roll_back(self, pick, rate, fate, goes_back):
        """A roll-back reaches the same step again, with other weights."""
        if run := self.pick(pick):
            checkpoints = checkpoints_in(run)
            settings = [f"optimizer.lr={rate}", f"training.max_steps={max(checkpoints) + 4}"]
            if goes_back and len(checkpoints) > 1:
                settings[1:] = [f"training.max_steps={max(checkpoints)}", f"run.resume={checkpoints[min(checkpoints)]}"]
            self.train(run, *settings, **fate)

    @rule(pick=PICK, is_move=st.booleans())
    def remove_or_move(self, pick, is_move):
        if run := self.pick(pick):
            state = self.states.pop(run, None)
            if is_move:
                target = Path("work/kept/far/below", self.new_name())
                target.parent.mkdir(parents=True, exist_ok=True)
                run.rename(target)
                self.states |= {target: state} if state else {}
            else:
                shutil.rmtree(run)

    @rule(pick=PICK, which=st.sampled_from(["last", "best"]))
    def evaluate_and_predict(self, pick, which):
        run = self.pick(pick)
        if run is None or (which == "best" and not best_step_in(run)):
            return
        checkpoints = checkpoints_in(run)
        checkpoint = checkpoints[best_step_in(run) if which == "best" else max(checkpoints)]
        before = contents_of(run)
        out, words = Path(self.new_name()), [run, "--data=other.csv", f"--checkpoint={which}"]
        for command, target in {"evaluate": out / "scores.json", "predict": out / "predictions"}.items():
            done = self.commands.call(f"inference.{command}", *words, "--out", target)
            assert done.code == 0, done.output
        self.scores.append(out / "scores.json")
        assert not {path for path, _ in contents_of(run) ^ before}, "1: the run is not only read"

        from pyarrow.parquet import read_table

        assert read_table(out / "predictions")["prediction"].to_pylist() == pytest.approx(outputs_of(checkpoint))
        (row,) = compared(self.commands, run, "--scores", out / "scores.json")
        if row["status"] == "completed":
            assert float(row["best " * (which == "best") + "other.csv:loss"]) == loss_of(checkpoint, 0.6)

    @rule(pick=PICK)
    def purge_an_old_run_with_a_base(self, pick):
        """The run has just saved again, and the purge also reaches its backup."""
        run = self.pick(pick)
        if run is None or any(run.glob("base-*")):
            return
        base = add_base(run)
        self.train(run, f"training.max_steps={max(checkpoints_in(run)) + 2}")
        backup = Path("mnt/backups", json.loads((run / "backup.json").read_text())["folder"])
        age(run, backup, days=40)
        self.train(run, f"training.max_steps={max(checkpoints_in(run)) + 2}")
        purge(run, backup, days=30)
        assert base.exists(), "4: the base is purged"
        assert best_step_in(run) in checkpoints_in(run), "4: the best checkpoint is purged"
        assert any(backup.glob(f"base-*/{base.name}")), "4: the base is purged from the backup"
        assert any(backup.glob(f"step-{best_step_in(run):08d}.*/manifest.json")), "4: the backup has lost the best"
