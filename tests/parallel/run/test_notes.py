"""Warnings stand out, outlast the start that gave them, and can be hidden from the terminal."""

import json
import pickle
import warnings
from contextlib import suppress
from unittest.mock import patch

import pytest

import hpctrain
from hpctrain import compare
from hpctrain.base.notes import as_note, note_about, warn_caller, warning
from hpctrain.data import survey_record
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


def test_a_start_that_fails_before_its_first_step_records_its_warnings_but_replaces_no_result(world, folder):
    def fail(path):
        with patch("hpctrain.run.lifecycle.end_world_on_exceptions"), pytest.raises(ZeroDivisionError):
            start(path, 3, at_start=[LOST], in_loop=lambda run: 1 / 0)
        world.group.barrier()
        return json.loads((path / "summary.json").read_text())["notes"]

    assert ids_of_warnings(fail(folder / "new")) == ["lost-rate"]
    assert start(folder / "old", 2) == fail(folder / "old")


@pytest.mark.parametrize(
    ("text", "one", "other"),
    [
        ("{}: files that are not read", "my data/a", "b"),
        ("the {} keeps an iterator", "Mixer", "Balanced"),
        ("the axes ({}) are read", "x, y, z", "a, b, c"),
        ("held out: {}", "site north", "year 3"),
        ("2 ranks share {} of a node", "1 core", "2 cores"),
    ],
)
def test_an_id_does_not_depend_on_names_or_numbers(text, one, other):
    assert as_note(text.format(one)).id == as_note(text.format(other)).id != "note"


def test_a_warning_on_data_keeps_its_id_in_the_record_of_a_survey():
    note = note_about("a.csv", LOST)
    stored = {"warning": ["lost-rate", "a.csv: the rate is lost"]}
    assert survey_record._encode(note) == stored
    assert survey_record._decode(stored, {}).entry() == note.entry()
