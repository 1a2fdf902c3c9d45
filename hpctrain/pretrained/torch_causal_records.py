"""The data of `causal_lm`: texts, prompts and chats become tokens, of which some are learned."""

from __future__ import annotations

from collections.abc import Sequence
from itertools import groupby
from typing import Any

import numpy as np
import torch

from hpctrain.data.order import Indices
from hpctrain.data.partition import by_range
from hpctrain.data.rows import Rows, RowsExcept, chunks_of
from hpctrain.data.sample_view import LEARNED, SampleView
from hpctrain.errors import DataError, ModelError
from hpctrain.layout.rank_group import RankGroup
from hpctrain.pretrained.chat import Spans, render_chat, render_prompt, role_of
from hpctrain.pretrained.records import CorpusRecord
from hpctrain.pretrained.token_cache import Corpus
from hpctrain.pretrained.torch_generate import num_positions
from hpctrain.pretrained.torch_text_task import TextTask

_EDGES = ("begins", "ends")  # fields of the pieces of a plain text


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


class CausalRecords(TextTask):
    """A sample is a tensor of tokens, with ~token for one that is not predicted."""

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

    def datasets(self) -> tuple[Any, Any]:
        """All ranks."""
        data = self._data
        packed = data.source in ("text", "stdlib") if data.packing == "auto" else data.packing
        is_plain = data.source in ("text", "stdlib")
        corpora = self._corpora(self.preprocessor.chat_template, by_line=not (is_plain and packed))
        train, test = (TokenRows(corpus, self.max_tokens, self._ranks, packed=packed) for corpus in corpora)
        self.fingerprint["values of data.packing"] = int(packed)
        self.report.append(
            f"{len(corpora[0].arrays[0]):,} tokens, {'packed into' if packed else 'in padded'} samples of at most "
            f"{self.max_tokens:,}"
        )
        if train.num_cut:
            self.report.append(f"{train.num_cut:,} records are longer than data.max_tokens, and are cut")
        if train.num_dropped and not packed:
            self.report.append(f"{train.num_dropped:,} records are left out: they have no token to predict in them")
        return self._split(train, test, corpora[1].checksum)

    def describe_sample(self, sample: Any) -> SampleView:
        """The decoded tokens, in stretches that are learned or only given. The first token is never predicted."""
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
        text = self._data.text or next((name for name in ("text", "messages", "prompt") if name in first), "text")
        target = self._data.target or ("completion" if text == "prompt" else "")
        return text, target

    def _encode(self, records: list[CorpusRecord], first: Sequence[str]) -> tuple[list[Any], list[str]]:
        text, target = self._fields(first)
        return [self._tokens(record, text, target) for record in records], []

    def _tokens(self, record: CorpusRecord, name: str, target: str) -> np.ndarray:
        fields, tokenizer = record.fields(), self.preprocessor
        value = record.field(fields, name, "data.text")
        answer = record.field(fields, target, "data.target") if target else None
        spans: Spans | None = None
        if isinstance(value, list):
            added = [] if answer is None else answer if isinstance(answer, list) else [{"from": "gpt", "value": answer}]
            tools = fields.get("tools") if isinstance(fields.get("tools"), list) else None
            text, spans = render_chat(tokenizer, record, [*value, *added], tools)
            if added:  # only the answers among these are learned
                spans = spans[sum(role_of(message) == "assistant" for message in value) :]
        elif answer is None:
            text = record.text(value, name)
        else:
            text = (prompt := record.text(value, name)) + record.text(answer, target)
            spans = [(len(prompt), len(text))]
        is_piece = self._data.source in ("text", "stdlib")
        begins, ends = (not isinstance(value, list) and (not is_piece or fields.get(key, True)) for key in _EDGES)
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
        name = self._data.text or next((name for name in ("prompt", "messages") if fields.get(name)), "text")
        value = record.field(fields, name, "data.text")
        is_chat = isinstance(value, list)
        text = render_prompt(tokenizer, record, value, fields.get("tools")) if is_chat else record.text(value, name)
        tokens: list[int] = tokenizer(text, add_special_tokens=not is_chat, verbose=False)["input_ids"]
        if tokens[-1:] == [tokenizer.eos_token_id] and not text.endswith(tokenizer.eos_token):
            tokens.pop()  # the tokenizer has added it
        most = num_positions(self.config)
        if not 0 < len(tokens) < most:
            raise DataError(f'{record.place}: "{name}" has {len(tokens):,} tokens, but must have 1 to {most - 1:,}')
        return tokens
