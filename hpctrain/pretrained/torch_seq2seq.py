"""The task `seq2seq`: a model with an encoder and a decoder, such as T5 or BART, learns to answer a text."""

from __future__ import annotations

from collections.abc import Collection
from typing import Any

import numpy as np
import torch
from torch.nn.functional import pad

from hpctrain.data.sample_view import LEARNED, SampleView
from hpctrain.errors import ModelError
from hpctrain.pretrained.layout import RecordLayout
from hpctrain.pretrained.records import CorpusRecord
from hpctrain.pretrained.torch_generate import end_tokens, generate_with_decoder
from hpctrain.pretrained.torch_padded_task import CorpusSamples, TokenLabelTask, first_among
from hpctrain.pretrained.torch_text_task import GeneratingTask
from hpctrain.pretrained.unknown_tokens import TARGETS

_CUT = "cut"  # the label in the cache of a record whose text or answer is cut


class AnsweredTexts(CorpusSamples):
    """A record in the cache has the tokens of a text, and ~token for each of its answer."""

    def __getitem__(self, index: int) -> tuple[torch.Tensor, torch.Tensor]:
        tokens = self._record(index)
        return tokens[tokens >= 0], ~tokens[tokens < 0]


class Seq2Seq(TokenLabelTask, GeneratingTask):
    """The text and its answer each have at most `data.max_tokens`."""

    auto_class = "AutoModelForSeq2SeqLM"
    peft_type = "SEQ_2_SEQ_LM"

    def _config(self) -> Any:
        config = super()._config()
        if hasattr(self.preprocessor, "tgt_lang"):
            raise ModelError(f"{self._name} needs language codes, which seq2seq does not set: write a hpctrain.Task")
        if getattr(config, "decoder_start_token_id", None) is None or self.preprocessor.pad_token is None:
            raise ModelError(f"{self._name} lacks a decoder_start_token_id or a padding token, which seq2seq needs")
        return config

    def _corpus_datasets(self) -> tuple[Any, Any]:
        """All ranks."""
        train, test = self._corpora(self.max_tokens, end_tokens(self.preprocessor, self.folder))
        self._report_cut(train, lambda rows: np.take(train.classes, train.arrays[2][rows]) == _CUT)
        return self._split(AnsweredTexts(train), AnsweredTexts(test), test.checksum)

    def describe_sample(self, sample: Any) -> SampleView:
        """Show the decoded text and answer."""
        return SampleView([("given", self._quoted(sample[0])), (LEARNED, self._quoted(sample[1]))])

    def _fields(self, first: Collection[str]) -> tuple[str, str]:
        text = self._data.text or first_among(first, "text", "prompt", "source")
        target = self._data.target_name or first_among(first, "target", "completion", "summary")
        return text, target

    def _encode(self, records: list[CorpusRecord], layout: RecordLayout) -> tuple[list[Any], list[str]]:
        field, target = layout.text, layout.target
        texts = self._tokenise(records, field, text=self._texts(records, field))
        answers = self._tokenise(records, target, TARGETS, text_target=self._texts(records, target, "data.target"))
        ends = end_tokens(self.preprocessor, self.folder)
        joined = []
        labels = []
        for text, answer in zip(texts["input_ids"], answers["input_ids"], strict=True):
            if answer[-1] not in ends and len(answer) < self.max_tokens:  # the model would never learn to stop
                answer.extend(ends[:1])
            joined.append(text + [~token for token in answer])
            labels.append(_CUT if self.max_tokens in (len(text), len(answer)) else "")
        return joined, labels

    def collate(self, samples: list[Any]) -> Any:
        """The decoder gets the answer one position later. It is causal, so its padding needs no mask."""
        inputs, labels = super().collate(samples)
        shifted = pad(labels, (1, 0), value=self.config.decoder_start_token_id)[:, :-1]
        return {**inputs, "decoder_input_ids": shifted.where(shifted >= 0, self.preprocessor.pad_token_id)}, labels

    def collate_records(self, records: list[CorpusRecord]) -> Any:
        """Return the arguments of the encoder."""
        texts = []
        for record in records:
            field = self._new_layout(record).text
            texts += self._tokenise([record], field, text=self._texts([record], field))["input_ids"]
        return dict(self._collator.tokenizer.pad({"input_ids": texts}, return_tensors="pt"))

    def prediction_step(self, model: torch.nn.Module, batch: Any) -> Any:
        """Generate the answer to each text."""
        ends = end_tokens(self.preprocessor, self.folder)
        return generate_with_decoder(model, self.preprocessor, batch, ends, self.max_new_tokens, self.prompt_batches)
