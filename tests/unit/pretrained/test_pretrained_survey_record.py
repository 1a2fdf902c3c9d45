"""A resumed run finds its tokens without reading its corpus."""

import gzip
import json
import os
import shutil
from pathlib import Path

import pytest
from support import tuning_kinds
from support.tiny_pretrained import save_model, write_jsonl

from hpctrain import load_job
from hpctrain.data.survey_record import SurveyRecord
from hpctrain.errors import DataError
from hpctrain.pretrained import records, token_cache
from hpctrain.security.keyring import Keyring
from hpctrain.security.keys import KeySource
from hpctrain.train.resume import check_data
from hpctrain.train.tasks.find_task import create_task


@pytest.fixture(scope="module")
def bases(tmp_path_factory):
    folder = tmp_path_factory.mktemp("bases")
    tuning_kinds.save_model(folder / "bert", "bert")
    save_model(folder / "llama", "llama")
    return folder


def start(job, earlier=None):
    saved = json.loads(json.dumps(earlier[0].describe_model())) if earlier else {}
    task = create_task(job, saved=saved, is_resumed=bool(earlier))
    record = SurveyRecord(earlier[1].content() if earlier else b"")
    with record.in_use():
        sides = task.datasets()
    return task, record, (task.fingerprint, task.test_fingerprint, task.report, [repr(side[3]) for side in sides])


@pytest.mark.parametrize(
    ("kind", "base", "settings"),
    [
        ("causal_lm", "llama", ["data.split=group", "data.split_column=label"]),
        ("text_classification", "bert", ["data.split=stratified"]),
        pytest.param("token_classification", "bert", [], marks=pytest.mark.slow),
    ],
)
def test_a_resume_reads_the_corpus_only_if_it_has_changed(bases, tmp_path, monkeypatch, kind, base, settings):
    monkeypatch.chdir(tmp_path)
    # Each tokenizer knows one of the first two words, so swapping them changes its tokens.
    corpus = [{"text": f"a w1 {'c' * n}", "label": n % 5, "tags": [*"ABA"], "x": "x" * 3000} for n in range(1, 99)]
    path = write_jsonl(Path("a.jsonl"), corpus)
    given = [f"task.kind={kind}", f"model.pretrained={bases / base}", f"data.path={path}", "data.cache_dir=cache"]
    job = load_job(None, [*given, *settings])
    with Keyring(KeySource(text="0" * 64), is_run_encrypted=kind == "causal_lm").in_use():
        first = start(job)
        with monkeypatch.context() as patch:
            patch.setattr(records, "_numbered", lambda *_, **__: pytest.fail("the corpus is parsed"))
            patch.setattr(token_cache, "_content_hashes", lambda *_: pytest.fail("the corpus is hashed"))
            resumed = start(job, first)
        assert resumed[2] == first[2]
        assert resumed[1].notes()
        assert gzip.decompress(resumed[1].content()) == gzip.decompress(first[1].content())

        shutil.rmtree("cache")
        assert start(job, first)[2] == first[2]

        before = path.stat()
        path.write_text(path.read_text().replace("a w1", "w1 a", 1))
        os.utime(path, ns=(before.st_atime_ns, before.st_mtime_ns))
        assert start(job, first)[0].fingerprint["tokens"] != first[0].fingerprint["tokens"]


def test_an_edited_tokenizer_is_named(bases, tmp_path):
    base = shutil.copytree(bases / "llama", tmp_path / "base")
    path = write_jsonl(tmp_path / "a.jsonl", [{"text": "a b c " * 20}] * 20)
    given = [f"model.pretrained={base}", f"data.path={path}", f"data.cache_dir={tmp_path}/cache"]
    job = load_job(None, ["task.kind=causal_lm", *given])
    first = start(job)[0]
    config = json.loads((base / "tokenizer_config.json").read_text())
    (base / "tokenizer_config.json").write_text(json.dumps({**config, "eos_token": "a"}))
    edited = start(job)[0].fingerprint
    with pytest.raises(DataError, match=r"the tokenizer of model\.pretrained has changed"):
        check_data(first.fingerprint, edited)
    check_data(first.fingerprint, {**edited, "tokens": first.fingerprint["tokens"]})
