"""The data of `causal_lm`: texts, prompts and chats become tokens, of which some are learned."""

from __future__ import annotations

import re
from array import array
from collections.abc import Collection, Sequence
from dataclasses import replace
from functools import cached_property
from itertools import chain, groupby, islice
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
from hpctrain.pretrained.answer_boundary import TextPiece, pieces_of
from hpctrain.pretrained.chat import Chat, Spans
from hpctrain.pretrained.layout import RecordLayout
from hpctrain.pretrained.messages import RESPONSE_HEADING, alpaca_prompt, as_objects, without_nulls
from hpctrain.pretrained.mix import CorpusMix
from hpctrain.pretrained.records import CorpusRecord, slices_of
from hpctrain.pretrained.token_cache import Corpus
from hpctrain.pretrained.torch_generate import num_positions
from hpctrain.pretrained.torch_text_task import NOTE, GeneratingTask, filled_fields
from hpctrain.pretrained.unknown_tokens import INPUTS, TARGETS
from hpctrain.run.loading.torch_reader import in_whole_dataset

_EDGES = ("begins", "ends")  # fields of the pieces of a plain text
_TEXT_FIELDS = ("text", "messages", "prompt", "conversations", "instruction")  # the first that a corpus has is read
_APART = (
    f"{NOTE}the tokenizer would join the end of a prompt with the start of its answer, so they are tokenised apart. A "
    "pretrained model may learn faster if a space between them begins the answer"
)


class TokenRows:
    """Samples of at most `max_tokens`: the records of a corpus, or pieces of all of them in a row.

    Attributes:
        kept: the number of the record or piece of each sample.
        num_cut: records that are longer.
        num_dropped: samples that are left out, because they have no token to predict.
    """

    def __init__(self, corpus: Corpus, max_tokens: int, ranks: RankGroup, *, packed: bool) -> None:
        """All ranks, each of which checks a part of the corpus."""
        self._corpus, self._max_tokens, self.is_packed = corpus, max_tokens, packed
        tokens, ends, _ = corpus.arrays
        length = -(-len(tokens) // max_tokens) if packed else len(ends)

        def check_all() -> tuple[Indices, int]:
            found = ranks.collect(lambda: self._check(by_range(length, ranks.size, ranks.rank)))
            return np.concatenate([dropped for dropped, _ in found]), sum(num_cut for _, num_cut in found)

        dropped, self.num_cut = corpus.findings.given(max_tokens, packed).get("dropped and cut", check_all)
        self.kept, self.num_dropped = RowsExcept(length, dropped), len(dropped)

    def __len__(self) -> int:
        return len(self.kept)

    def __getitem__(self, index: int) -> torch.Tensor:
        (start,), (stop,) = self._spans(np.array([self.kept[index]]))
        return torch.from_numpy(np.array(self._corpus.arrays[0][start:stop], np.int64))

    def lengths_at(self, indices: Indices) -> Indices:
        """The number of tokens of each of these samples."""
        starts, stops = self._spans(self.kept[indices])
        return np.asarray(stops - starts)

    def learned_at(self, indices: Indices) -> Indices:
        """The number of learned tokens of each of these samples. Only those that the cache has not counted are read."""
        corpus, rows = self._corpus, self.kept[indices]
        tokens, ends, _ = corpus.arrays
        starts, stops = self._spans(rows)
        if corpus.num_learned == len(tokens):
            return np.asarray(stops - starts)
        counts = np.full(len(rows), -1)
        if not self.is_packed and corpus.learned is not None:
            counts = np.where(stops == ends[rows], corpus.learned[rows], -1)
        for place in np.flatnonzero(counts < 0):
            counts[place] = np.count_nonzero(tokens[starts[place] : stops[place]] >= 0)
        return counts

    def _spans(self, rows: Indices) -> tuple[Indices, Indices]:
        tokens, ends, _ = self._corpus.arrays
        starts = rows * self._max_tokens if self.is_packed else np.where(rows > 0, ends[rows - 1], 0)
        return starts, np.minimum(starts + self._max_tokens, len(tokens) if self.is_packed else ends[rows])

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
            num_cut += 0 if self.is_packed else int((stops < ends[rows]).sum())
        return np.concatenate(dropped), num_cut


class RecordPacks:
    """Samples that are tuples of consecutive records, with at most `max_tokens` together."""

    def __init__(self, records: Any, max_tokens: int) -> None:
        """`records`: `TokenRows`, or a `Subset` of them."""
        self.records = records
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
        return tuple(self.records[number] for number in self.records_of(index))

    def records_of(self, index: int) -> range:
        """The numbers of the records of a sample."""
        return range(self._starts[index], self._starts[index + 1])


def text_costs(samples: Any, indices: Indices, label_cost: float) -> np.ndarray:
    """The work for some training samples: 1 for each token, and `label_cost` more for each learned one."""
    if isinstance(samples, Subset):
        rows: Any = samples.indices
        return text_costs(samples.dataset, rows[indices], label_cost)
    if isinstance(samples, RecordPacks):
        packs = [*map(samples.records_of, indices.tolist())]
        of_records = iter(text_costs(samples.records, np.fromiter(chain(*packs), np.int64), label_cost).tolist())
        return np.array([sum(islice(of_records, len(pack))) for pack in packs])
    costs = np.zeros(len(indices))
    if isinstance(samples, CorpusMix):
        corpora, within = np.array([*map(samples.locate, indices.tolist())]).reshape(-1, 2).T
        for number in np.unique(corpora):
            costs[corpora == number] = text_costs(samples.corpora[number], within[corpora == number], label_cost)
        return costs
    costs += samples.lengths_at(indices)
    if label_cost:
        costs += label_cost * samples.learned_at(indices)
    return costs


class CausalRecords(GeneratingTask):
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
        self.batches_vary_in_length = not packed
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

    def _place_in_corpus(self, dataset: TokenRows | RecordPacks, index: int) -> str:
        if isinstance(dataset, RecordPacks):
            records = [in_whole_dataset(dataset.records, number) for number in dataset.records_of(index)]
            return f"{self._place_in_corpus(*records[0])} to {self._place_in_corpus(*records[-1])}"
        row = dataset.kept[index]
        return f"the text that begins at token {row * self.max_tokens:,}" if dataset.is_packed else f"record {row:,}"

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

    def _fields(self, first: Collection[str]) -> tuple[str, str]:
        text = self._data.text or next((name for name in _TEXT_FIELDS if name in first), "text")
        if self._is_alpaca(text):
            return text, self._data.target_name or "output"
        return text, self._data.target_name or ("completion" if text == "prompt" else "")

    def _input_field(self) -> str:
        return self._data.text or "prompt"

    def _is_alpaca(self, name: str) -> bool:
        return name == "instruction" and not self._data.text

    def _further_inputs(self, layout: RecordLayout) -> tuple[str, ...]:
        return ("input", "system", "tools") if layout.form == "alpaca" else ("system", "tools")

    def _learned_layout(self, record: CorpusRecord) -> RecordLayout:
        layout = self._usual_layout(*self._fields(filled_fields(record)))
        fields = record.fields()
        value = self._input(record, fields, layout)
        if not isinstance(value, list) or not self._has_layouts:
            return layout
        chat = self._chat(record, fields, [*value, *_answers(record, fields, layout)])
        form = "alpaca" if layout.form == "alpaca" else "chat"
        return replace(layout, form=form, has_generation_prompt=chat.has_generation_prompt())

    def _usual_layout(self, text: str, target: str) -> RecordLayout:
        if self._is_alpaca(text):
            return RecordLayout(text, target, "alpaca")
        return RecordLayout(text, target, "prompt" if target else "text")

    def _new_layout(self, record: CorpusRecord, usual: RecordLayout | None = None) -> RecordLayout:
        """Without `usual`, for a labelled record."""
        is_labelled = usual is None
        usual = usual or self._usual_layout(*self._fields(filled_fields(record)))
        layout = super()._new_layout(record, usual)
        if layout.text != usual.text or any(layout.text == learned.text for learned in self._layouts):
            return layout
        # The run has not learned this field, so its name tells what it holds.
        is_text = is_labelled and usual.form == "text" and layout.target not in filled_fields(record)
        if usual.form == "alpaca" or is_text:
            return replace(usual, has_generation_prompt=layout.has_generation_prompt)
        return replace(layout, target=usual.target or layout.target)

    def _input(self, record: CorpusRecord, fields: dict[str, Any], layout: RecordLayout) -> str | list[Any]:
        """The text or the messages of a record, without its target."""
        name = layout.text
        value = record.field(fields, name, "data.text")
        is_json = isinstance(value, str) and re.match(r"\s*\[\s*\{", value)  # as a table stores a chat
        if is_json and name in ("messages", "conversations") and not self._data.legacy_records:
            return as_objects(record, value, name)
        if isinstance(value, list):
            return value
        text = record.text(value, name)
        if layout.form not in ("chat", "alpaca") or (name != "instruction" and self._is_formatted(text)):
            return text
        if layout.form == "alpaca":
            return alpaca_prompt(record, {**fields, "instruction": text}, as_chat=self._has_template(layout))
        return [{"role": "user", "content": text}]

    @cached_property
    def _prompt_ending(self) -> str:
        """What the template, or else Alpaca's format, puts between a question and its answer."""
        if not self.preprocessor.chat_template:
            return RESPONSE_HEADING
        question = [{"role": "user", "content": "7305914"}]
        chat = self._chat(CorpusRecord("a question", {}), {}, question)
        return chat.prompt(has_generation_prompt=True)[0].partition("7305914")[2].strip()

    def _has_template(self, layout: RecordLayout) -> bool:
        return layout.form in ("chat", "alpaca") and bool(self.preprocessor.chat_template)

    def _is_formatted(self, text: str) -> bool:
        """Whether the user has applied the template already."""
        return len(self._prompt_ending) > 3 and self._prompt_ending in text

    def _chat(self, record: CorpusRecord, fields: dict[str, Any], messages: list[Any]) -> Chat:
        legacy = self._data.legacy_records
        if self._data.source == "parquet" and not legacy:
            messages, fields = without_nulls([messages, fields])
        return Chat(self.preprocessor, record, messages, fields, legacy=legacy, skips_headers=self._has_layouts)

    def _pieces(self, text: str, answer_starts: Sequence[int], *, begins: bool) -> list[TextPiece]:
        """`begins`: whether the text needs the start token."""
        start = self.preprocessor.bos_token
        has_start = bool(start) and text.lstrip().startswith(start) and not self._data.legacy_records
        cuts = answer_starts if self._has_layouts else ()
        return pieces_of(self.preprocessor, text, cuts, begins=begins and not has_start)

    def _encode(self, records: list[CorpusRecord], layout: RecordLayout) -> tuple[list[Any], list[str]]:
        return [self._tokens(record, layout) for record in records], []

    def _tokens(self, record: CorpusRecord, layout: RecordLayout) -> np.ndarray:
        fields = record.fields()
        if layout.form == "chat" and not layout.target:  # a text among chats is no question
            layout = replace(layout, form="text")
        value = self._input(record, fields, layout)
        if isinstance(value, list):
            added = _answers(record, fields, layout)
            chat = self._chat(record, fields, [*value, *added])
            self._unused.update(chat.unused_parts())
            return self._text_tokens(*chat.text_and_answers(len(added)), begins=False, ends=False)
        only_for_chats = {"tools"} if layout.form == "alpaca" else {"system", "tools"} - {layout.text, layout.target}
        self._unused.update(f'the field "{key}"' for key in only_for_chats if fields.get(key))
        if layout.target:
            text = value + record.text(record.field(fields, layout.target, "data.target"), layout.target)
            begins = not self._has_template(layout)
            return self._text_tokens(text, [(len(value), len(text))], [len(value)], begins=begins, ends=True)
        is_piece = self._data.source in ("text", "stdlib")
        begins, ends = (not is_piece or fields.get(key, True) for key in _EDGES)
        texts = [value] if self._data.legacy_records else [*slices_of(value)]
        tokens = [
            self._text_tokens(text, None, (), begins=begins and number == 1, ends=ends and number == len(texts))
            for number, text in enumerate(texts, 1)
        ]
        return np.concatenate(tokens)

    def _text_tokens(
        self, text: str, spans: Spans | None, answer_starts: Sequence[int], *, begins: bool, ends: bool
    ) -> np.ndarray:
        """`spans` are learned, or else all. `begins`, `ends`: whether the text needs the start and the end token."""
        pieces = self._pieces(text, answer_starts, begins=begins)
        if len(pieces) > 1:
            self._counts[_APART] += 1
        parts = []
        for piece in pieces:
            tokens = np.array(piece.tokens, np.int32)
            is_predicted = np.ones(len(tokens), bool) if spans is None else piece.overlaps(spans)
            for role, has_role in ((TARGETS, is_predicted), (INPUTS, ~is_predicted)):
                positions = piece.positions.start + np.flatnonzero(has_role)
                self._unknown.count(self._counts, role, [piece.text], piece.encoding, positions)
            parts.append(np.where(is_predicted, tokens, ~tokens))
        end = self.preprocessor.eos_token_id
        if ends and end is not None and pieces[-1].tokens[-1:] != [end]:
            parts.append(np.array([end], np.int32))
        return np.concatenate(parts)

    def example(self) -> Any:
        """See `PretrainedTask`."""
        return torch.arange(min(8, self.max_tokens))

    def collate_records(self, records: list[CorpusRecord]) -> Any:
        """The tokens of each prompt."""
        return [torch.tensor(self._prompt(record)) for record in records]

    def _prompt(self, record: CorpusRecord) -> list[int]:
        fields = record.fields()
        name = self._data.text or next(filter(fields.get, ("prompt", "messages", *_TEXT_FIELDS)), "text")
        layout = self._new_layout(record, self._usual_layout(name, ""))
        value = self._input(record, fields, layout)
        if isinstance(value, list):
            chat = self._chat(record, fields, value)
            pieces = self._pieces(*chat.prompt(has_generation_prompt=layout.has_generation_prompt), begins=False)
        elif self._layouts and layout.form == "text" and value.strip() and value[-1].isspace():
            pieces = [self._before_word(value)]
        else:
            pieces = self._pieces(value, (), begins=not self._has_template(layout))
        for piece in pieces:
            self._unknown.count(self._counts, INPUTS, [piece.text], piece.encoding, piece.positions)
        tokens = [token for piece in pieces for token in piece.tokens]
        most = num_positions(self.config)
        if not 0 < len(tokens) < most:
            raise DataError(
                f'{record.place}: "{layout.text}" has {len(tokens):,} tokens, but must have 1 to {most - 1:,}'
            )
        return tokens

    def _before_word(self, text: str) -> TextPiece:
        """Tokenise a final space or line break as running text has it, where a space belongs to the next word."""
        (piece,) = self._pieces(f"{text}x", (), begins=True)
        is_later = piece.overlaps([(len(text.removesuffix(" ")), len(text) + 1)])
        return replace(piece, positions=range(int(is_later.argmax()) if is_later.any() else len(is_later)))


def _answers(record: CorpusRecord, fields: dict[str, Any], layout: RecordLayout) -> list[Any]:
    """Return the messages in the target of a chat."""
    if not layout.target:
        return []
    answer = record.field(fields, layout.target, "data.target")
    return answer if isinstance(answer, list) else [{"from": "gpt", "value": answer}]
