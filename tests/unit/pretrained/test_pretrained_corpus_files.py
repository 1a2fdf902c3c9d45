"""No file, row or character of a corpus is lost on the way to the tokenizer."""

from __future__ import annotations

import csv
import os
import subprocess
import sys
from collections import Counter

import pytest

from hpctrain.errors import DataError, SettingsError
from hpctrain.pretrained.mix import CorpusMix
from hpctrain.pretrained.records import blocks_of, corpus_files
from hpctrain.pretrained.token_cache import writable_cache


def texts_of(path, **options):
    return [record.fields()["text"] for block in blocks_of("csv", [path], by_line=True, **options) for record in block]


@pytest.mark.parametrize("texts", [['"No', "b", '15"'], ['"Yes"', '"No," she said']])
def test_tabs_without_quoting(tmp_path, texts):
    (tmp_path / "a").write_text("text\tlabel\n" + "".join(f"{text}\t1\n" for text in texts))
    notes = []
    assert texts_of(tmp_path / "a", note=notes.append) == texts
    assert "part of the texts" in notes[0]


@pytest.mark.parametrize("texts", [['"No', '15"'], ["two\nlines", "b"], ["a\ttab", '"b"']])
def test_tabs_as_a_spreadsheet_writes_them(tmp_path, texts):
    with (tmp_path / "a").open("w", newline="") as file:
        csv.writer(file, "excel-tab").writerows([1, text] for text in ["text", *texts])
    assert texts_of(tmp_path / "a") == texts


def test_columns_with_the_same_name(tmp_path):
    (tmp_path / "a").write_text("text,text\na,b\n")
    with pytest.raises(DataError, match='several columns called "text"'):
        texts_of(tmp_path / "a")
    assert texts_of(tmp_path / "a", legacy=True) == ["b"]


@pytest.mark.parametrize("word", ["word ", "words"])
def test_a_long_line_is_read_in_pieces(tmp_path, word):
    (tmp_path / "a").write_text(word * 200_000)
    pieces = [block[0].fields() for block in blocks_of("text", [tmp_path / "a"], by_line=False)]
    assert "".join(piece["text"] for piece in pieces) == word * 200_000
    assert [(piece["begins"], piece["ends"]) for piece in pieces] == [(True, False), (False, False), (False, True)]
    assert len([*blocks_of("text", [tmp_path / "a"], by_line=False, legacy=True)]) == 1


def test_linked_folders_are_read_and_files_are_named(tmp_path):
    for name in ("corpus/news/a.jsonl", "corpus/b.csv", "storage/a.jsonl"):
        (tmp_path / name).parent.mkdir(parents=True, exist_ok=True)
        (tmp_path / name).touch()
    (tmp_path / "corpus/web").symlink_to(tmp_path / "storage")
    notes = []
    assert len(corpus_files("jsonl", str(tmp_path / "corpus"), note=notes.append)) == 2
    assert [note.rpartition(": ")[2] for note in notes] == ["news/a.jsonl, web/a.jsonl", "1 .csv"]
    assert len(corpus_files("jsonl", str(tmp_path / "corpus"), legacy=True)) == 1


def test_a_mix_has_its_shares_and_every_sample():
    mix = CorpusMix(["abc", "wxyz"], [2, 1])
    assert Counter(mix) == {"a": 3, "b": 3, "c": 2, "w": 1, "x": 1, "y": 1, "z": 1}
    with pytest.raises(SettingsError, match="raise its smallest weight"):
        CorpusMix(["a", "b"], [1, 1e-320])


def test_a_cache_that_cannot_be_written_is_replaced(tmp_path, monkeypatch):
    monkeypatch.chdir(tmp_path)
    assert writable_cache(tmp_path / "home/cache") == tmp_path / "home/cache"
    (tmp_path / "home").touch()  # permissions would not stop root
    cache = writable_cache(tmp_path / "home/cache")
    assert (cache.parent, cache.stat().st_mode & 0o777) == (tmp_path, 0o700)


@pytest.mark.slow
def test_matplotlib_is_silent_without_a_home(tmp_path):
    (tmp_path / "home").touch()
    environment = {name: value for name, value in os.environ.items() if not name.startswith(("MPL", "XDG"))}
    command = [sys.executable, "-c", "import hpctrain.base.plotting, matplotlib; matplotlib.get_cachedir()"]
    done = subprocess.run(command, env={**environment, "HOME": str(tmp_path / "home")}, capture_output=True, check=True)
    assert not done.stderr
