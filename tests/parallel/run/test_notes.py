"""Warnings stand out, outlast the start that gave them, and can be hidden from the terminal."""

import json
import pickle
import warnings
from contextlib import suppress

import pytest

import hpctrain
from hpctrain import compare
from hpctrain.base.notes import as_note, warn_caller, warning
from hpctrain.watch.__main__ import main as watch

LOST = warning("lost-rate", "the rate is lost")
ADVICE = "use 3 more cores"


def start(folder, steps, *settings, at_start=(), in_loop=lambda run: None):
    with hpctrain.Run("loop", "run.curves=false", "checkpoint.every_steps=1", *settings, dir=folder) as run:
        for note in at_start:
            run.note(note)
        for _ in run.steps(steps):
            in_loop(run)
            run.step(loss=1.0)
    return json.loads((folder / "summary.json").read_text())["notes"]


def ids_of_warnings(notes):
    return [note["id"] for note in notes if note["level"] == "warning"]


def test_the_end_repeats_the_warnings_of_all_starts(world, folder, capsys):
    notes = start(folder, 2, at_start=[LOST, ADVICE])
    assert {"id": "lost-rate", "level": "warning", "text": LOST} in notes
    assert {"id": "use-more-cores", "level": "note", "text": ADVICE} in notes
    first = capsys.readouterr().out
    assert start(folder, 4)[: len(notes)] == notes
    if world.group.rank == 0:
        assert f"note: {LOST} [WARNING lost-rate]\n" in first
        assert (first.count(LOST), first.count(ADVICE)) == (2, 1)
        assert LOST in capsys.readouterr().out.partition("completed: 4")[2]


def test_a_checkpoint_carries_them_without_a_summary(world, folder):
    start(folder, 2, in_loop=lambda run: run.note(LOST))
    world.group.barrier()
    with suppress(FileNotFoundError):
        (folder / "summary.json").unlink()
    assert ids_of_warnings(start(folder, 3)) == ["lost-rate"]


def test_a_roll_back_forgets_later_warnings(folder):
    start(folder, 3, in_loop=lambda run: run.note(LOST if run.num_steps == 2 else ADVICE))
    assert ids_of_warnings(start(folder, 3, f"run.resume={folder}/checkpoints/step-00000001")) == []


@pytest.mark.parametrize("channel", ["note", "warn", "python"])
def test_a_silenced_warning_stays_in_the_summary(world, folder, capsys, channel):
    def tell(run):
        if channel == "note" or run.world.rank == run.world.size - 1:
            getattr(run, channel, warn_caller)(LOST)

    with warnings.catch_warnings(record=True) as caught:
        notes = start(folder, 2, 'run.silence=["lost-rate"]', in_loop=tell)
    assert ids_of_warnings(notes) == ["lost-rate"]
    assert LOST not in "".join([*capsys.readouterr(), *map(str, caught)])


def test_a_note_in_every_step_does_not_fill_the_summary(folder):
    notes = start(folder, 12, "checkpoint.every_steps=0", in_loop=lambda run: run.note(f"step {run.num_steps} is slow"))
    assert sum(note["id"] == "step-is-slow" for note in notes) == 8


@pytest.mark.outside_core
def test_watch_and_compare_mark_the_run(world, folder, capsys):
    start(folder / "a", 2, at_start=[LOST, ADVICE, "another", "a third"])
    start(folder / "b", 2)
    if world.group.rank == 0:
        capsys.readouterr()
        assert watch([str(folder / "a"), "--once"]) == 0
        assert "warning lost-rate" in capsys.readouterr().out
        assert compare.main([str(folder / "a"), str(folder / "b")]) == 0
        shown = capsys.readouterr().out
        assert shown.count("completed, 1 warning") == 1
        assert "a has the warning lost-rate" in shown


def test_a_note_keeps_its_level_in_a_message_between_ranks():
    assert as_note(pickle.loads(pickle.dumps(LOST))).entry() == LOST.entry()
