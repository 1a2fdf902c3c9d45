"""The task `masked_lm`: a model such as BERT learns the hidden tokens of texts."""

from __future__ import annotations

from collections.abc import Collection
from typing import Any
from zlib import crc32

import torch

from hpctrain.data.sample_view import LEARNED, SampleView
from hpctrain.errors import DataError, ModelError
from hpctrain.pretrained.layout import RecordLayout
from hpctrain.pretrained.records import CorpusRecord
from hpctrain.pretrained.token_cache import Corpus
from hpctrain.pretrained.torch_padded_task import IGNORED, CorpusSamples, TokenLabelTask
from hpctrain.pretrained.unknown_tokens import INPUTS, TARGETS


class MaskedTexts(CorpusSamples):
    """Each text is masked alone, so that its masks depend neither on its batch nor on the mesh."""

    def __init__(self, corpus: Corpus, tokenizer: Any, fraction: float, vocab_size: int, *, is_fixed: bool) -> None:
        """Fixed masks follow from the text. Others use torch's generator, which is seeded by epoch and sample."""
        from transformers import DataCollatorForLanguageModeling

        super().__init__(corpus)
        self._collator: Any = DataCollatorForLanguageModeling(tokenizer, mlm_probability=fraction)
        self._vocab_size = vocab_size
        self._is_fixed = is_fixed

    def __getitem__(self, index: int) -> tuple[torch.Tensor, torch.Tensor]:
        tokens = self._record(index)
        if self._is_fixed:
            self._collator.generator = torch.Generator().manual_seed(crc32(tokens.numpy().tobytes()))
        masked, labels = self._collator.torch_mask_tokens(tokens[None].clone())
        # A random token may be one that only the tokenizer has.
        return masked[0].where(masked[0] < self._vocab_size, tokens), labels[0]


class MaskedLM(TokenLabelTask):
    """It predicts the tokens at the masks."""

    auto_class = "AutoModelForMaskedLM"
    has_vocabulary = True

    def _config(self) -> Any:
        config = super()._config()
        if getattr(config, "is_encoder_decoder", False):
            raise ModelError(f'{self._name} has a decoder, which masked_lm does not train: use task.kind="seq2seq"')
        if self.preprocessor.mask_token is None or self.preprocessor.pad_token is None:
            raise ModelError(f"the tokenizer of {self._name} lacks a mask token or a padding token: check task.kind")
        return config

    def _corpus_datasets(self) -> tuple[Any, Any]:
        """All ranks."""
        train, test = self._corpora(self.max_tokens)
        self._report_full(train, self.max_tokens)
        fraction = self._data.mask_fraction
        masking = self.preprocessor, fraction, self.vocab_size
        checksum = crc32(repr(fraction).encode(), test.checksum)
        return self._split(
            MaskedTexts(train, *masking, is_fixed=False), MaskedTexts(test, *masking, is_fixed=True), checksum
        )

    def describe_sample(self, sample: Any) -> SampleView:
        """Show the masked text, and the tokens to predict."""
        tokens, labels = sample
        hidden = ", ".join(self._quoted(label[None]) for label in labels[labels >= 0])
        return SampleView([("given", self._quoted(tokens)), (LEARNED, hidden or "nothing: this draw has no mask")])

    def _fields(self, first: Collection[str]) -> tuple[str, str]:
        return self._data.text or "text", ""

    def _encode(self, records: list[CorpusRecord], layout: RecordLayout) -> tuple[list[Any], list[str]]:
        return self._tokenise(records, layout.text, TARGETS, text=self._texts(records, layout.text))["input_ids"], []

    def collate_records(self, records: list[CorpusRecord]) -> Any:
        """The labels mark the masks."""
        tokenizer = self.preprocessor
        field, _ = self._fields(())
        samples = []
        for record, text in zip(records, self._texts(records, field), strict=True):
            encoded = tokenizer(text, verbose=False)
            self._unknown.count(self._counts, INPUTS, [text], encoded.encodings[0])
            tokens = torch.tensor(encoded["input_ids"])
            if tokenizer.mask_token_id not in tokens:
                raise DataError(f'{record.place}: "{field}" has no {tokenizer.mask_token} to fill: add one')
            self._check_whole(record, len(tokens))
            samples.append((tokens, tokens.where(tokens == tokenizer.mask_token_id, IGNORED)))
        return self.collate(samples)

    def prediction_columns(self, outputs: Any, batch: Any) -> Any:
        """Return each text with its masks filled, and the token and the probability for each mask."""
        decode = self.preprocessor.decode
        inputs, labels = batch
        columns: dict[str, list[Any]] = {"prediction": [], "fills": [], "probability": []}
        for logits, tokens, is_mask in zip(outputs["logits"], inputs["input_ids"], labels >= 0, strict=True):
            probabilities, fills = logits[is_mask].float().softmax(1).max(1)
            filled = tokens.masked_scatter(is_mask, fills)
            columns["prediction"].append(decode(filled.tolist(), skip_special_tokens=True))
            columns["fills"].append([decode([token]).strip() for token in fills.tolist()])
            columns["probability"].append(probabilities.tolist())
        return columns
