"""Micro-batches that are bounded by tokens, and the settings that exclude them."""

from __future__ import annotations

import random
from types import SimpleNamespace

import pytest
import torch

from hpctrain.errors import SettingsError
from hpctrain.job.load import job_of
from hpctrain.job.source import JobSource
from hpctrain.pretrained.torch_causal_lm import CausalLM
from hpctrain.pretrained.torch_seq2seq import Seq2Seq
from hpctrain.pretrained.torch_text_classification import TextClassification
from hpctrain.train.tasks.token_batches import TokenBatches


@pytest.mark.parametrize("pads", [True, False])
@pytest.mark.parametrize("fewest", [1, 4])
def test_each_sample_is_in_one_micro_batch_within_the_limit(pads, fewest):
    for number in range(40):
        lengths = random.Random(number).choices(range(1, 51), k=number)
        parts = TokenBatches(len, 50, pads, fewest).cut(lengths)
        assert sorted(place for part in parts for place in part) == [*range(number)]
        for part in parts:
            sizes = [lengths[place] for place in part]
            assert (max(sizes) * len(sizes) if pads else sum(sizes)) <= 50
            assert len(part) < number / fewest + 1


def test_short_samples_fill_the_gaps_unless_they_are_padded():
    assert TokenBatches(len, 10, pads=False).cut([2, 8, 3, 7]) == [[1, 0], [3, 2]]
    assert TokenBatches(len, 10, pads=True).cut([2, 8, 3, 7]) == [[1], [3], [2, 0]]


def test_the_tokens_of_each_form_of_sample_are_counted():
    tokens = torch.arange(5)
    assert object.__new__(CausalLM).num_tokens((tokens, tokens[:2])) == 7
    assert object.__new__(Seq2Seq).num_tokens((tokens[:2], tokens)) == 5
    with_types = torch.cat([tokens, torch.zeros_like(tokens)])
    assert TextClassification.num_tokens(SimpleNamespace(_has_types=True), (with_types, 1)) == 5


@pytest.mark.parametrize(
    "setting",
    [
        "training.reproducible=true",
        "parallel.strategy=auto",
        "run.forecast=true",
        "privacy.noise=1",
        "task.kind=image_classification",
    ],
)
def test_what_cannot_keep_the_limit_is_refused(setting):
    settings = ["task.kind=causal_lm", "model.pretrained=m", "data.path=a.jsonl", "training.micro_batch_tokens=64"]
    with pytest.raises(SettingsError, match=r"training\.micro_batch_tokens"):
        job_of(JobSource(None, [*settings, setting], is_empty=True))
