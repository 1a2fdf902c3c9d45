"""The task `token_classification`: a tag for each word, which is learned at its first token."""

from __future__ import annotations

from collections.abc import Collection, Mapping
from typing import Any

import numpy as np
import torch

from hpctrain.data.sample_view import LEARNED, SampleView
from hpctrain.data.sources.encrypted import share_data_keys
from hpctrain.data.sources.files import place_of
from hpctrain.data.survey_record import findings_about
from hpctrain.errors import DataError
from hpctrain.pretrained.labels import label_word, list_in
from hpctrain.pretrained.layout import RecordLayout
from hpctrain.pretrained.record_files import RecordFiles
from hpctrain.pretrained.records import CorpusRecord, is_conll
from hpctrain.pretrained.token_cache import Corpus
from hpctrain.pretrained.torch_classifier import Classifier
from hpctrain.pretrained.torch_padded_task import IGNORED, CorpusSamples, TokenLabelTask, first_among
from hpctrain.pretrained.unknown_tokens import INPUTS

_NO_TAG = str(IGNORED)


class TaggedTexts(CorpusSamples):
    """The cache has a label for each token."""

    def __init__(self, corpus: Corpus, numbers: Mapping[str, int]) -> None:
        super().__init__(corpus)
        self._numbers = np.array([IGNORED if tag == _NO_TAG else numbers[tag] for tag in corpus.classes], np.int64)

    def __getitem__(self, index: int) -> tuple[torch.Tensor, torch.Tensor]:
        tokens = self._record(index)
        _, ends, tags = self._corpus.arrays
        return tokens, torch.from_numpy(self._numbers[tags[ends[index] - len(tokens) : ends[index]]])


class TokenClassification(TokenLabelTask, Classifier):
    """Words are joined by spaces, so they have the tokens that the exported model meets in running text."""

    auto_class = "AutoModelForTokenClassification"
    peft_type = "TOKEN_CLS"
    tags_words = True

    def load_state_dict(self, state: Mapping[str, Any]) -> None:
        """Also choose the padding token."""
        super().load_state_dict(state)
        self._set_padding_token()

    def datasets(self) -> tuple[Any, Any]:
        """All ranks."""
        self._detect_conll(self._data.path)
        train, test = self._corpora(self.max_tokens)
        numbers = self._number_classes(sorted({*train.classes} - {_NO_TAG}), sorted({*test.classes} - {_NO_TAG}))
        self._report_full(train, self.max_tokens)
        return self._split(TaggedTexts(train, numbers), TaggedTexts(test, numbers), test.checksum)

    def read_records(self, path: str) -> RecordFiles:
        """See `TextTask`."""
        self._detect_conll(path)
        return super().read_records(path)

    def _detect_conll(self, path: str) -> None:
        data = self._data
        share_data_keys((path,), self._ranks)
        file = self._ranks.each(lambda: place_of(path))
        findings = findings_about([[file]] if self._ranks.once(file.is_file) else None, [path], data, self._ranks)
        if self._ranks.once(lambda: findings.get("is CoNLL", lambda: is_conll(path, data.source, data.encoding))):
            self._data = data.model_copy(update={"source": "conll"})

    def classes_of(self, sample: Any) -> list[int]:
        """See `Classifier`."""
        return sorted({*sample[1].tolist()} - {IGNORED})

    def describe_sample(self, sample: Any) -> SampleView:
        """Show the decoded text, and each token that has a tag."""
        tokens, tags = sample
        pairs = zip(tokens[:, None], tags.tolist(), strict=True)
        tagged = [f"{self._quoted(token)} {self.config.id2label[tag]}" for token, tag in pairs if tag >= 0]
        return SampleView([("given", self._quoted(tokens)), (LEARNED, ", ".join(tagged))])

    def _fields(self, first: Collection[str]) -> tuple[str, str]:
        text = self._data.text or first_among(first, "words", "tokens", "text")
        target = self._data.target_name or first_among(first, "tags", "ner_tags", "labels")
        return text, target

    def _encode(self, records: list[CorpusRecord], layout: RecordLayout) -> tuple[list[Any], list[str]]:
        field, target = layout.text, layout.target
        texts = []
        labels = []
        for record in records:
            words, tokens, positions = self._words(record, field)
            tags = [label_word(record, tag, target) for tag in _list_of(record, target, "data.target")]
            if len(tags) != len(words):
                raise DataError(f"{record.place} has {len(words):,} words, but {len(tags):,} tags: give one for each")
            if len(tokens) > self.max_tokens:
                tokens, positions = self._align(words, truncation=True, max_length=self.max_tokens)
            tag_at = dict(zip(positions, tags, strict=True))
            texts.append(tokens)
            labels += [tag_at.get(position, _NO_TAG) for position in range(len(tokens))]
        return texts, labels

    def _words(self, record: CorpusRecord, field: str) -> tuple[list[str], list[int], list[Any]]:
        """Return the words of a record, and the results of `_align`. Raises DataError."""
        words = [record.text(word, field) for word in _list_of(record, field, "data.text")]
        tokens, positions = self._align(words, counts=True)
        if None in positions:  # the tokenizer drops invisible characters
            unknown = self.preprocessor.unk_token or "?"
            words = [unknown if position is None else word for word, position in zip(words, positions, strict=True)]
            tokens, positions = self._align(words)
        if len({*positions} - {None}) < len(words):
            raise DataError(f"{record.place} has words without a token of their own: join or remove them")
        return words, tokens, positions

    def _align(self, words: list[str], *, counts: bool = False, **options: Any) -> tuple[list[int], list[Any]]:
        """Return the tokens, and for each word the position of its first token, or None."""
        encoded = self.preprocessor(" ".join(words), verbose=False, **options)
        if counts:
            self._unknown.count(self._counts, INPUTS, [" ".join(words)], encoded.encodings[0])
        positions = []
        start = 0
        for word in words:
            of_characters = map(encoded.char_to_token, range(start, start + len(word)))
            positions.append(next((position for position in of_characters if position is not None), None))
            start += len(word) + 1
        return encoded["input_ids"], positions

    def collate_records(self, records: list[CorpusRecord]) -> Any:
        """The labels mark the first token of each word."""
        samples = []
        for record in records:
            field = self._new_layout(record).text
            _, tokens, positions = self._words(record, field)
            self._check_whole(record, len(tokens))
            labels = torch.full((len(tokens),), IGNORED)
            labels[positions] = 0
            samples.append((torch.tensor(tokens), labels))
        return self.collate(samples)

    def prediction_columns(self, outputs: Any, batch: Any) -> Any:
        """Return the most probable tag of each word, and its probability."""
        columns: dict[str, list[Any]] = {"prediction": [], "probability": []}
        for logits, is_word in zip(outputs["logits"], batch[1] >= 0, strict=True):
            probabilities, tags = logits[is_word].float().softmax(1).max(1)
            columns["prediction"].append([self.config.id2label[tag] for tag in tags.tolist()])
            columns["probability"].append(probabilities.tolist())
        return columns


def _list_of(record: CorpusRecord, field: str, setting: str) -> list[Any]:
    value = record.field(record.fields(), field, setting)
    if isinstance(value, str):
        value = list_in(value) or value.split()
    if not isinstance(value, list) or not value:
        raise DataError(f'{record.place}: "{field}" is {value!r:.60}, but must be a list with an entry for each word')
    return value
