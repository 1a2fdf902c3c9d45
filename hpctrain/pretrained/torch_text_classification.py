"""The task `text_classification`: a class for each text."""

from __future__ import annotations

import re
from collections.abc import Mapping, Sequence
from typing import Any

import numpy as np
import torch
from torch.nn.utils.rnn import pad_sequence

from hpctrain.data.partition import by_range
from hpctrain.data.rows import chunks_of
from hpctrain.data.sample_view import LEARNED, SampleView
from hpctrain.errors import DataError, ModelError
from hpctrain.pretrained.records import CorpusRecord
from hpctrain.pretrained.token_cache import Corpus
from hpctrain.pretrained.torch_task import Classifier
from hpctrain.pretrained.torch_text_task import TextTask


class LabelledTexts:
    """Pairs of tokens and a class."""

    def __init__(self, corpus: Corpus, numbers: Mapping[str, int]) -> None:
        self._corpus, self._numbers = corpus, [numbers[label] for label in corpus.classes]

    def __len__(self) -> int:
        return len(self._corpus.arrays[1])

    def __getitem__(self, index: int) -> tuple[torch.Tensor, int]:
        tokens = torch.from_numpy(np.array(self._corpus.record(index), np.int64))
        return tokens, self._numbers[self._corpus.arrays[2][index]]

    def classes_at(self, rows: np.ndarray) -> np.ndarray:
        """The class numbers of these samples."""
        return np.asarray(np.take(self._numbers, self._corpus.arrays[2][rows]))


class TextClassification(TextTask, Classifier):
    """Longer texts are cut at `data.max_tokens`."""

    auto_class, peft_type = "AutoModelForSequenceClassification", "SEQ_CLS"

    def load_state_dict(self, state: Mapping[str, Any]) -> None:
        """A model that generates text has no padding token, but needs it to find the last token of each text."""
        super().load_state_dict(state)
        tokenizer = self.preprocessor
        if tokenizer.pad_token is None:
            if tokenizer.eos_token is None:
                raise ModelError(f"the tokenizer of {self._name} has neither a padding token nor one that ends a text")
            tokenizer.pad_token = tokenizer.eos_token
        self.config.get_text_config().pad_token_id = tokenizer.pad_token_id

    def datasets(self) -> tuple[Any, Any]:
        """All ranks."""
        train, test = self._corpora(self.max_tokens)
        numbers = self._number_classes(train.classes, test.classes)
        ends, ranks = train.arrays[1], self._ranks
        own = chunks_of(by_range(len(ends), ranks.size, ranks.rank))
        are_full = (ends[rows] - np.where(rows > 0, ends[rows - 1], 0) == self.max_tokens for rows in own)
        if num_full := sum(ranks.gather(sum(int(is_full.sum()) for is_full in are_full))):
            self.report.append(f"{num_full:,} texts reach data.max_tokens={self.max_tokens}, where they are cut")
        return self._split(LabelledTexts(train, numbers), LabelledTexts(test, numbers), test.checksum)

    def describe_sample(self, sample: Any) -> SampleView:
        """The decoded tokens, and the class."""
        tokens, number = sample
        text = self.preprocessor.decode(tokens.tolist(), clean_up_tokenization_spaces=False)
        return SampleView([("given", f'"{text}"'), (LEARNED, self.config.id2label[number])])

    def _fields(self, first: Sequence[str]) -> tuple[str, str]:
        text = self._data.text or "text"
        target = self._data.target or next((name for name in ("label", "labels", "target") if name in first), "label")
        return text, target

    def _encode(self, records: list[CorpusRecord], first: Sequence[str]) -> tuple[list[Any], list[str]]:
        _, target = self._fields(first)
        tokens = self._tokens(records)
        labels = []
        for record in records:
            fields = record.fields()
            label = record.field(fields, target, "data.target")
            label = int(label) if isinstance(label, float) and label.is_integer() else label
            if not isinstance(label, int | str) or not str(label).strip():
                raise DataError(f'{record.place}: "{target}" is {label!r:.60}, but a class is a word or a whole number')
            word = record.text(str(label), target).strip()
            labels.append(re.sub(r"^(-?\d+)\.0+$", r"\1", word))  # CSV has 1.0 as a text
        return tokens, labels

    def _tokens(self, records: list[CorpusRecord]) -> list[list[int]]:
        text = self._data.text or "text"
        texts = [record.text(record.field(record.fields(), text, "data.text"), text) for record in records]
        tokens: list[list[int]] = self.preprocessor(texts, truncation=True, max_length=self.max_tokens)["input_ids"]
        if not all(tokens):
            raise DataError(f'{records[tokens.index([])].place}: "{text}" is empty: remove this record')
        return tokens

    def example(self) -> Any:
        """See `PretrainedTask`."""
        return torch.tensor(self.preprocessor("An example of a text.")["input_ids"][: self.max_tokens]), 0

    def collate_records(self, records: list[CorpusRecord]) -> Any:
        """All get the first class, which nothing reads."""
        return self.collate([(torch.tensor(tokens), 0) for tokens in self._tokens(records)])

    def collate(self, samples: list[Any]) -> Any:
        """Padded on the right, to the longest text."""
        texts, classes = zip(*samples, strict=True)
        tokens = pad_sequence([*texts], batch_first=True, padding_value=self.preprocessor.pad_token_id)
        mask = pad_sequence([torch.ones_like(text) for text in texts], batch_first=True)
        return {"input_ids": tokens, "attention_mask": mask}, torch.tensor(classes)
