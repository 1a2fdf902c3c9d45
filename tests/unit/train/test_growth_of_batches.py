"""A rank's work for a batch depends on its own samples, and not on the number of ranks."""

from __future__ import annotations

from functools import partial

import numpy as np
import pytest
import xarray
from support.growth.batches import CASES, LOCAL_BATCH, corpus_of, of_loop, of_task, of_texts, text_datasets
from support.growth.work import COUNTS, NUM_STEPS, growing, work_of

from hpctrain import FieldWindows
from hpctrain.pretrained.torch_causal_records import text_costs
from hpctrain.run.loading import sample_costs

FEW, MANY = 128, 2048
# Every rank draws or reads the whole global batch. Even so, the package runs no line of Python for each sample.
INHERENT = {"sampler": {"memory"}, "private": {"memory"}, "whole_stream": {"memory", "samples"}}


def growth_of(batches, many=MANY, num_skipped=1):
    of_few, of_many = (work_of(batches(ranks), num_skipped) for ranks in (FEW, many))
    assert of_few["samples"]
    assert not of_many["gathers"]
    if "memory" in growing(of_few, of_many):
        # The peak is that of the whole process, with its other threads and Python's own tables. A batch's part recurs.
        of_many["memory"] = work_of(batches(many), num_skipped)["memory"]
    return {measure: (of_few[measure], of_many[measure]) for measure in growing(of_few, of_many)}


@pytest.mark.parametrize("many", [MANY, pytest.param(16384, marks=pytest.mark.slow)])
@pytest.mark.parametrize("case", CASES)
def test_only_what_is_inherent_grows(case, many):
    allowed = {measure for word in case.split("-") for measure in INHERENT.get(word, ())}
    num_skipped = 30 if "lanes" in case or "rounds" in case else 1  # up to the next chunks
    assert growth_of(CASES[case], many, num_skipped).keys() <= allowed


def test_balancing_among_all_replicas_would_be_found(monkeypatch):
    monkeypatch.setattr(sample_costs, "_LARGEST_GROUP", MANY)
    found = growth_of(CASES["loop-cost_function-training"], 512)
    assert found.keys() == {"ids", "cost calls", "Python calls", "Python lines", "memory"}


@pytest.mark.parametrize(("sizes", "expected"), [([0, 500_000, 0], set()), ([0, 500_000, 500_000], {"memory"})])
def test_memory_counts_as_growing_if_it_recurs(sizes, expected):
    size_of_each_pass = iter(sizes)

    def batches(_ranks):
        size = next(size_of_each_pass)
        while True:
            COUNTS["samples"] += 1
            yield bytearray(size)

    assert growth_of(batches).keys() == expected


@pytest.fixture(scope="module")
def texts(tmp_path_factory):
    corpus = partial(corpus_of, tmp_path_factory.mktemp("texts"), 200_000)
    return text_datasets(corpus(), corpus(has_prompts=False), 16)


@pytest.mark.parametrize("mode", ["training", "evaluation"])
@pytest.mark.parametrize("kind", ["records", "packed", "apart", "mix"])
def test_a_rank_reads_only_its_texts(texts, kind, mode):
    assert growth_of(partial(of_texts, mode=mode, dataset=texts[kind])) == {}
    work = work_of(of_texts(64, mode, texts[kind]))
    assert work["texts"] == work["samples"] <= 4 * LOCAL_BATCH * NUM_STEPS  # a pack has several, each is read twice


@pytest.mark.parametrize("has_counts", [True, False])
@pytest.mark.parametrize("max_tokens", [8, 40])
def test_the_costs_of_texts_are_those_of_their_tokens(tmp_path, max_tokens, has_counts):
    corpus = corpus_of(tmp_path, 50)
    if not has_counts:
        next(tmp_path.glob("*/learned.int32")).unlink()
    for samples in text_datasets(corpus, corpus, max_tokens).values():
        indices = np.arange(len(samples))[::-1]
        packs = [sample if isinstance(sample, tuple) else [sample] for sample in map(samples.__getitem__, indices)]
        expected = [sum(len(record) + 0.3 * int((record >= 0).sum()) for record in pack) for pack in packs]
        assert text_costs(samples, indices, 0.3).tolist() == expected
        assert text_costs(samples, indices[:0], 0.3).tolist() == []


def test_a_rank_reads_only_its_windows_of_fields(tmp_path):
    values = np.random.default_rng(0).random((50_000, 2, 2), np.float32)
    fields = xarray.Dataset({"u": (("time", "y", "x"), values)}, {"time": np.arange(len(values))})
    fields.to_netcdf(tmp_path / "u.nc")
    windows, _ = FieldWindows.split(tmp_path / "u.nc", ["u"], test_fraction=0.0)
    for batches in (of_task, of_loop):
        for mode in ("training", "evaluation"):
            assert growth_of(partial(batches, mode=mode, dataset=windows), 1024) == {}
