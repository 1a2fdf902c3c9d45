"""The data of `causal_lm`: texts, prompts and chats become tokens, of which some are learned."""

from __future__ import annotations

import re
from array import array
from collections.abc import Sequence
from itertools import chain, groupby
from typing import Any

import numpy as np
import torch
from torch.utils.data import Subset

from hpctrain.data.order import Indices
from hpctrain.data.partition import by_range
from hpctrain.data.rows import RowRange, Rows, RowsExcept, chunks_of
from hpctrain.data.sample_view import LEARNED, SampleView
from hpctrain.errors import DataError, ModelError
from hpctrain.layout.rank_group import RankGroup
from hpctrain.pretrained.chat import Chat, Spans
from hpctrain.pretrained.messages import alpaca_prompt, as_objects, without_nulls
from hpctrain.pretrained.records import CorpusRecord, slices_of
from hpctrain.pretrained.token_cache import Corpus
from hpctrain.pretrained.torch_generate import num_positions
from hpctrain.pretrained.torch_text_task import TextTask

_EDGES = ("begins", "ends")  # fields of the pieces of a plain text
_TEXT_FIELDS = ("text", "messages", "prompt", "conversations", "instruction")  # the first that a corpus has is read


class TokenRows:
    """Samples of at most `max_tokens`: the records of a corpus, or pieces of all of them in a row.

    Attributes:
        kept: the number of the record or piece of each sample.
        num_cut: records that are longer.
        num_dropped: samples that are left out, because they have no token to predict.
    """

    def __init__(self, corpus: Corpus, max_tokens: int, ranks: RankGroup, *, packed: bool) -> None:
        """All ranks, each of which checks a part of the corpus."""
        self._corpus, self._max_tokens, self._is_packed = corpus, max_tokens, packed
        tokens, ends, _ = corpus.arrays
        length = -(-len(tokens) // max_tokens) if packed else len(ends)
        found = ranks.collect(lambda: self._check(by_range(length, ranks.size, ranks.rank)))
        self.kept = RowsExcept(length, np.concatenate([dropped for dropped, _ in found]))
        self.num_cut, self.num_dropped = sum(num_cut for _, num_cut in found), length - len(self.kept)

    def __len__(self) -> int:
        return len(self.kept)

    def __getitem__(self, index: int) -> torch.Tensor:
        (start,), (stop,) = self._spans(np.array([self.kept[index]]))
        return torch.from_numpy(np.array(self._corpus.arrays[0][start:stop], np.int64))

    def lengths_at(self, indices: Indices) -> Indices:
        """The number of tokens of each of these samples."""
        starts, stops = self._spans(self.kept[indices])
        return np.asarray(stops - starts)

    def _spans(self, rows: Indices) -> tuple[Indices, Indices]:
        tokens, ends, _ = self._corpus.arrays
        starts = rows * self._max_tokens if self._is_packed else np.where(rows > 0, ends[rows - 1], 0)
        return starts, np.minimum(starts + self._max_tokens, len(tokens) if self._is_packed else ends[rows])

    def _check(self, own: Rows) -> tuple[Indices, int]:
        """Those of some rows that have no token to predict, and the number of those that are cut."""
        tokens, ends, _ = self._corpus.arrays
        dropped, num_cut = [np.empty(0, np.int64)], 0
        for rows in chunks_of(own):
            starts, stops = self._spans(rows)
            is_useful = stops - starts > 1
            # Most samples end with a token to predict, which spares a pass over the corpus.
            for row in np.flatnonzero(is_useful)[tokens[stops[is_useful] - 1] < 0]:
                is_useful[row] = tokens[starts[row] + 1 : stops[row]].max() >= 0
            dropped.append(rows[~is_useful])
            num_cut += 0 if self._is_packed else int((stops < ends[rows]).sum())
        return np.concatenate(dropped), num_cut


class RecordPacks:
    """Samples that are tuples of consecutive records, with at most `max_tokens` together."""

    def __init__(self, records: Any, max_tokens: int) -> None:
        """`records`: `TokenRows`, or a `Subset` of them."""
        self._records = records
        rows: Any = RowRange(0, len(records))
        if isinstance(records, Subset):
            rows = records.indices
            records = records.dataset
        lengths = chain.from_iterable(records.lengths_at(chunk).tolist() for chunk in chunks_of(rows))
        self._starts = array("q")
        num_free = 0
        for number, length in enumerate(lengths):
            if length > num_free:
                self._starts.append(number)
                num_free = max_tokens
            num_free -= length
        self._starts.append(len(rows))

    def __len__(self) -> int:
        return len(self._starts) - 1

    def __getitem__(self, index: int) -> tuple[torch.Tensor, ...]:
        return tuple(self._records[number] for number in range(self._starts[index], self._starts[index + 1]))


class CausalRecords(TextTask):
    """A sample is a tensor of tokens, with ~token for one that is not predicted, or a tuple of such tensors."""

    auto_class, peft_type = "AutoModelForCausalLM", "CAUSAL_LM"

    def _config(self) -> Any:
        from transformers import MODEL_FOR_MASKED_LM_MAPPING

        config = super()._config()
        is_encoder = type(config) in MODEL_FOR_MASKED_LM_MAPPING and not getattr(config, "is_decoder", False)
        if is_encoder or getattr(config, "is_encoder_decoder", False):
            raise ModelError(
                f"{self._name} is a {config.model_type}, which sees the tokens that causal_lm is to predict: use a "
                "model that generates text, or another task.kind"
            )
        if self._data.chat_template:
            self.preprocessor.chat_template = self._data.chat_template
        return config

    def _corpus_datasets(self) -> tuple[Any, Any]:
        data = self._data
        is_plain = data.source in ("text", "stdlib")
        is_apart = data.packing == "apart"
        packed = is_plain if data.packing == "auto" else data.packing is True
        corpora = self._corpora(self.preprocessor.chat_template, by_line=not (is_plain and packed))
        train, test = (TokenRows(corpus, self.max_tokens, self._ranks, packed=packed) for corpus in corpora)
        self.fingerprint["values of data.packing"] = 2 if is_apart else int(packed)
        layout = "packed into" if packed or is_apart else "in"
        self.report.append(f"{len(corpora[0].arrays[0]):,} tokens, {layout} samples of at most {self.max_tokens:,}")
        sides = {"records": train}
        if corpora[1] is not corpora[0]:
            sides["test records"] = test
        for name, rows in sides.items():
            if rows.num_cut:
                self.report.append(f"{rows.num_cut:,} {name} are longer than data.max_tokens, and are cut")
            if rows.num_dropped and not packed:
                self.report.append(f"{rows.num_dropped:,} {name} are left out: they have no token to predict in them")
        train, test = self._split(train, test, corpora[1].checksum)
        if is_apart:
            return RecordPacks(train, self.max_tokens), test and RecordPacks(test, self.max_tokens)
        return train, test

    def describe_sample(self, sample: Any) -> SampleView:
        """The decoded tokens, in stretches that are learned or only given. The first token is never predicted."""
        if isinstance(sample, tuple):
            return SampleView([part for record in sample for part in self.describe_sample(record).parts])
        tokens = torch.where(sample < 0, ~sample, sample).tolist()
        parts = []
        end = 0
        before = ""
        for is_learned, stretch in groupby([False, *(sample[1:] >= 0).tolist()]):
            end += len([*stretch])
            # A stretch that is decoded alone may lose its leading space.
            text = self.preprocessor.decode(tokens[:end], clean_up_tokenization_spaces=False)
            added = text[len(before) :]
            parts.append((LEARNED if is_learned else "given", f'"{added}"'))
            before = text.rstrip("\ufffd")  # a character may end in the next stretch
        return SampleView(parts)

    def _split_keys(self, samples: Any) -> np.ndarray:
        return np.asarray(super()._split_keys(samples)[samples.kept[:]])

    def _fields(self, first: Sequence[str]) -> tuple[str, str]:
        text = self._data.text or next((name for name in _TEXT_FIELDS if name in first), "text")
        if self._is_alpaca(text):
            return text, self._data.target or "output"
        return text, self._data.target or ("completion" if text == "prompt" else "")

    def _is_alpaca(self, name: str) -> bool:
        return name == "instruction" and not self._data.text

    def _further_inputs(self, first: Sequence[str]) -> tuple[str, ...]:
        text, _ = self._fields(first)
        return ("input", "system", "tools") if self._is_alpaca(text) else ("system", "tools")

    def _input(self, record: CorpusRecord, fields: dict[str, Any], name: str) -> str | list[Any]:
        """The text or the messages of a record, without its target."""
        value = record.field(fields, name, "data.text")
        if self._is_alpaca(name):
            return alpaca_prompt(record, fields, as_chat=bool(self.preprocessor.chat_template))
        is_json = isinstance(value, str) and re.match(r"\s*\[\s*\{", value)  # as a table stores a chat
        if is_json and name in ("messages", "conversations") and not self._data.legacy_records:
            return as_objects(record, value, name)
        return value if isinstance(value, list) else record.text(value, name)

    def _chat(self, record: CorpusRecord, fields: dict[str, Any], messages: list[Any]) -> Chat:
        legacy = self._data.legacy_records
        if self._data.source == "parquet" and not legacy:
            messages, fields = without_nulls([messages, fields])
        return Chat(self.preprocessor, record, messages, fields, legacy=legacy)

    def _has_start(self, text: str) -> bool:
        start = self.preprocessor.bos_token
        return bool(start) and text.lstrip().startswith(start) and not self._data.legacy_records

    def _encode(self, records: list[CorpusRecord], first: Sequence[str]) -> tuple[list[Any], list[str]]:
        text, target = self._fields(first)
        return [self._tokens(record, text, target) for record in records], []

    def _tokens(self, record: CorpusRecord, name: str, target: str) -> np.ndarray:
        fields = record.fields()
        value = self._input(record, fields, name)
        answer = record.field(fields, target, "data.target") if target else None
        if isinstance(value, list):
            added = [] if answer is None else answer if isinstance(answer, list) else [{"from": "gpt", "value": answer}]
            chat = self._chat(record, fields, [*value, *added])
            self._unused.update(chat.unused_parts())
            return self._text_tokens(*chat.text_and_answers(len(added)), begins=False, ends=False)
        only_for_chats = {"tools"} if self._is_alpaca(name) else {"system", "tools"} - {name, target}
        self._unused.update(f'the field "{key}"' for key in only_for_chats if fields.get(key))
        if answer is not None:
            text = value + record.text(answer, target)
            return self._text_tokens(text, [(len(value), len(text))], begins=True, ends=True)
        is_piece = self._data.source in ("text", "stdlib")
        begins, ends = (not is_piece or fields.get(key, True) for key in _EDGES)
        texts = [value] if self._data.legacy_records else [*slices_of(value)]
        tokens = [
            self._text_tokens(text, None, begins=begins and number == 1, ends=ends and number == len(texts))
            for number, text in enumerate(texts, 1)
        ]
        return np.concatenate(tokens)

    def _text_tokens(self, text: str, spans: Spans | None, *, begins: bool, ends: bool) -> np.ndarray:
        """`spans` are learned, or else all. `begins`, `ends`: whether the text needs the start and the end token."""
        tokenizer = self.preprocessor
        begins = begins and not self._has_start(text)
        encoded = tokenizer(text, add_special_tokens=begins, return_offsets_mapping=spans is not None, verbose=False)
        tokens, end = np.array(encoded["input_ids"], np.int32), tokenizer.eos_token_id
        if len(tokens) and tokens[-1] == end and not text.endswith(tokenizer.eos_token):
            tokens = tokens[:-1]  # the tokenizer has added it
        has_end = len(tokens) > 0 and tokens[-1] == end
        if spans is not None:
            first, last = np.array(encoded["offset_mapping"], np.int64).reshape(-1, 2)[: len(tokens)].T
            is_predicted = np.any([(last > start) & (first < stop) for start, stop in spans], axis=0)
            tokens = np.where(is_predicted, tokens, ~tokens)
        return np.append(tokens, end) if ends and end is not None and not has_end else tokens

    def example(self) -> Any:
        """See `PretrainedTask`."""
        return torch.arange(min(8, self.max_tokens))

    def collate_records(self, records: list[CorpusRecord]) -> Any:
        """The tokens of each prompt."""
        return [torch.tensor(self._prompt(record)) for record in records]

    def _prompt(self, record: CorpusRecord) -> list[int]:
        fields, tokenizer = record.fields(), self.preprocessor
        name = self._data.text or next(filter(fields.get, ("prompt", "messages", *_TEXT_FIELDS)), "text")
        value = self._input(record, fields, name)
        text = self._chat(record, fields, value).prompt() if isinstance(value, list) else value
        begins = isinstance(value, str) and not self._has_start(text)
        tokens: list[int] = tokenizer(text, add_special_tokens=begins, verbose=False)["input_ids"]
        if tokens[-1:] == [tokenizer.eos_token_id] and not text.endswith(tokenizer.eos_token):
            tokens.pop()  # the tokenizer has added it
        most = num_positions(self.config)
        if not 0 < len(tokens) < most:
            raise DataError(f'{record.place}: "{name}" has {len(tokens):,} tokens, but must have 1 to {most - 1:,}')
        return tokens
