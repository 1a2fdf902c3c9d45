"""`TextTask`: a task whose corpus is tokenised into the cache."""

from __future__ import annotations

import hashlib
import json
import os
from collections import Counter, deque
from collections.abc import Collection, Iterator, Mapping, Sequence
from dataclasses import asdict
from functools import cached_property, partial
from itertools import islice
from operator import add, or_
from pathlib import Path
from typing import Any
from zlib import crc32

import numpy as np
import torch
from torch.utils.data import ConcatDataset

from hpctrain.data.fingerprint import TOKENIZER
from hpctrain.data.sources.csv_cells import is_missing
from hpctrain.data.sources.encrypted import share_data_keys
from hpctrain.data.sources.files import Place
from hpctrain.data.sources.names import not_among
from hpctrain.data.sources.source import ColumnUse
from hpctrain.data.survey_record import RecordedFindings, findings_about
from hpctrain.errors import DataError, ModelError, SettingsError
from hpctrain.pretrained.layout import RecordLayout, layout_for, main_layout
from hpctrain.pretrained.mix import CorpusMix
from hpctrain.pretrained.record_files import RecordFiles
from hpctrain.pretrained.records import CorpusRecord, blocks_of, corpus_files, source_of
from hpctrain.pretrained.token_cache import Corpus, tokenised, writable_cache
from hpctrain.pretrained.torch_generate import MAX_NEW_TOKENS
from hpctrain.pretrained.torch_prompt_batches import PromptBatches
from hpctrain.pretrained.torch_task import RECORDS_AT_ONCE, PretrainedTask
from hpctrain.pretrained.unknown_tokens import UnknownTokens, unknown_notes
from hpctrain.run.loading.torch_reader import in_whole_dataset
from hpctrain.security.access import Access
from hpctrain.security.readers import readers_of

_DEFAULT_TOKENS = 1024
_CHECKED_TOKENS = 7
_NAMED_PARTS = 20
NOTE = "note:"  # begins a key of `TextTask._counts` whose rest is for the user

_FirstRecord = tuple[list[str], RecordLayout, Counter[str]]
"""The fields of the first record of a corpus, its layout, and the notes on that."""


def filled_fields(record: CorpusRecord) -> list[str]:
    """Return the names of the fields that are not null."""
    return [name for name, value in record.fields().items() if value is not None]


def _private_cache(cache: Path) -> Path:
    """This user's own part of a cache: other users would replace entries that they cannot read."""
    try:
        Access(private=True).make_folder(folder := cache / f"private-{os.geteuid()}")
    except OSError as error:
        raise DataError(f"{cache} cannot be written: {error.strerror}; data.cache_dir chooses another folder") from None
    return folder


class TextTask(PretrainedTask):
    """Subclasses define `_fields`, `_encode`, and `_corpus_datasets`, or `datasets` if they take no `data.mix`."""

    batches_vary_in_length = True
    _unused: Counter[str]  # the records with each part that `_encode` has left out of the present corpus
    _test_path_of_mix = ""

    @property
    def _has_layouts(self) -> bool:
        """A run whose checkpoints lack "layouts" goes on without them, and so keeps its tokens."""
        return "layouts" in self._saved or not self._is_resumed

    @cached_property
    def _layouts(self) -> list[RecordLayout]:
        """Those of the corpora that the run learns; in a new run, `datasets` fills them."""
        saved = self._saved.get("layouts", ()) if self._is_resumed else ()
        return [RecordLayout(**layout) for layout in saved]

    @cached_property
    def _counts(self) -> Counter[str]:
        """What was found in the records of the present corpus: see `UnknownTokens`."""
        return Counter()

    @cached_property
    def _unknown(self) -> UnknownTokens:
        return UnknownTokens(self.preprocessor)

    def describe_model(self) -> dict[str, Any]:
        """The entry also says how records are read."""
        entry = {**super().describe_model(), "has_privacy": self.has_privacy}
        if self._has_layouts:
            entry["layouts"] = [*map(asdict, self._layouts)]
        return entry

    @cached_property
    def max_tokens(self) -> int:
        """`data.max_tokens`, or its default. Raises SettingsError."""
        most = getattr(self.config.get_text_config(), "max_position_embeddings", None) or 10**8
        if self.config.model_type.endswith(("roberta", "camembert", "mpnet")):
            most -= 2  # their positions begin after the number of the padding token
        if self._data.max_tokens > most:
            raise SettingsError(
                f"data.max_tokens is {self._data.max_tokens:,}, but {self._name} takes at most {most:,}"
            )
        return self._data.max_tokens or min(most, _DEFAULT_TOKENS)

    def shortened(self, inputs: Mapping[str, torch.Tensor], num_ranks: int = 1) -> dict[str, torch.Tensor]:
        """Their tokens all differ: texts may begin alike, or repeat one token, which would hide errors."""
        short = {
            name: tensor[:, : max(_CHECKED_TOKENS, 2 * num_ranks + 1)].contiguous() for name, tensor in inputs.items()
        }
        tokens, known = short["input_ids"], self.config.get_text_config().vocab_size
        numbers = torch.arange(tokens.numel(), device=tokens.device).view_as(tokens)
        tokens = (known // 2 + numbers) % known
        if self._settings.added_tokens:  # the check needs a gradient for their rows
            tokens[0, 0] = self.preprocessor.convert_tokens_to_ids(self._settings.added_tokens[0])
        return {**short, "input_ids": tokens}

    def name_sample(self, dataset: Any, index: int) -> str:
        """The cache of tokens knows no files or lines, so records are counted through the whole corpus."""
        path = self.data_name
        if isinstance(dataset, CorpusMix):
            corpus, index = dataset.locate(index)
            path = [*self._data.mix][corpus]
            dataset, index = in_whole_dataset(dataset.corpora[corpus], index)
        return f"{path}, {self._place_in_corpus(dataset, index)} (from 0)"

    def _place_in_corpus(self, dataset: Any, index: int) -> str:
        return f"record {index:,}"

    def datasets(self) -> tuple[Any, Any]:
        """All ranks. Each corpus of a mix is read and split on its own, so no repeated sample is on both sides."""
        data = self._data
        if not data.mix or self._is_scoring:
            return self._corpus_datasets()
        share_data_keys((*data.mix, data.test_path), self._ranks)
        self._test_path_of_mix = data.test_path
        trains, tests, test_fingerprints = [], [], []
        fingerprint: dict[str, int] = {}
        for path in data.mix:
            train, test = self._part_of_mix(
                path, test_path="", test_fraction=0 if data.test_path else data.test_fraction
            )
            trains.append(train)
            if test is not None:
                tests.append(test)
                test_fingerprints.append(self.test_fingerprint)
            for name, value in self.fingerprint.items():
                fingerprint[name] = crc32(str(value).encode(), fingerprint.get(name, 0))
        if data.test_path:
            tests.append(self._part_of_mix(data.test_path)[1])
            test_fingerprints.append(self.test_fingerprint)
        mix = CorpusMix(trains, [*data.mix.values()])
        self.fingerprint = {**fingerprint, "shares of data.mix": crc32(str(mix.counts).encode())}
        self.test_fingerprint = "+".join(test_fingerprints)
        self.column_use = None  # the corpora differ in their fields
        for path, train, count in zip(data.mix, trains, mix.counts, strict=True):
            self.report.append(
                f"{path} is {count / len(mix):.1%} of the mix: {len(train):,} samples, "
                f"{count / len(train):,.2f} times in an epoch"
            )
        return mix, ConcatDataset(tests) if tests else None

    def _corpus_datasets(self) -> tuple[Any, Any]:
        """Return the training and the test samples of `data.path`. All ranks."""
        raise NotImplementedError

    def _part_of_mix(self, path: str, **settings: Any) -> tuple[Any, Any]:
        data = self._data
        source = self._ranks.once(lambda: source_of(path, data.source))
        if source == "text":
            settings.update(text="", target="")
        start = len(self.report)
        self._data = data.model_copy(update={"path": path, "source": source, **settings})
        try:
            sides = self._corpus_datasets()
        finally:
            self._data = data
        self.report[start:] = [line if line.startswith(path) else f"{path}: {line}" for line in self.report[start:]]
        return sides

    def read_records(self, path: str) -> RecordFiles:
        """Each line of a plain text is a record."""
        data = self._data
        share_data_keys((path,), self._ranks)
        files = self._corpus_files(path, legacy=False)
        options: dict[str, Any] = {"encoding": data.encoding, "legacy_files": data.legacy_files is True}
        blocks = partial(blocks_of, data.source, files, by_line=True, with_empty_rows=True, **options)
        return RecordFiles(path, blocks, has_only_texts=data.source == "csv")

    def check_records(self, files: RecordFiles) -> tuple[str, ...]:
        """Tokenise all records once, since a bad one must not end hours of work. Returns notes. All ranks."""
        ranks = self._ranks
        self._counts.clear()
        blocks = islice(files.blocks(), ranks.rank, None, ranks.size)
        ranks.each(lambda: deque(map(self.collate_records, blocks), maxlen=0))
        return tuple(self._notes_on(files.path, ranks.merged(lambda: Counter(self._counts), add)))

    def _input_field(self) -> str:
        return self._data.text or (main_layout(self._layouts).text if self._layouts else "text")

    def _fields(self, first: Collection[str]) -> tuple[str, str]:
        """The fields with the text and the target that the settings and the names in a record suggest."""
        raise NotImplementedError

    def _learned_layout(self, record: CorpusRecord) -> RecordLayout:
        """Return the layout of a corpus that is trained on, from its first record."""
        return RecordLayout(*self._fields(filled_fields(record)))

    def _new_layout(self, record: CorpusRecord, usual: RecordLayout | None = None) -> RecordLayout:
        """Return the layout of a record that is not trained on. `usual`: see `layout_for`."""
        usual = usual or self._learned_layout(record)
        fields = filled_fields(record)
        layout = layout_for(fields, usual, self._layouts, text=self._data.text, target=self._data.target_name)
        if not self._layouts or self._data.source == "text":
            return layout
        for role in ("text", "target"):
            name, other = getattr(layout, role), getattr(usual, role)
            learned = [getattr(known, role) for known in self._layouts]
            if getattr(self._data, role) or not name or not other or not any(learned):
                continue
            if name != other and other in fields:
                self._counts[f'{NOTE}the field "{name}" is read as in training, not "{other}"; see data.{role}'] += 1
            elif name not in learned:
                self._counts[f'{NOTE}the field "{name}" is read, for lack of "{max(learned, key=bool)}"'] += 1
        return layout

    def _notes_on(self, path: str, counts: Mapping[str, int]) -> Iterator[str]:
        """Runs without layouts may be private too."""
        if self.has_privacy or not self._has_layouts:
            return
        yield from unknown_notes(path, counts)
        for key in sorted(counts):
            if key.startswith(NOTE):
                yield f"{path}: {key.removeprefix(NOTE)}"

    def _further_inputs(self, layout: RecordLayout) -> tuple[str, ...]:
        """The names of the fields besides `_fields` that the model gets if a record has them."""
        return ()

    def _corpus_files(self, path: str, held_out: str = "", *, legacy: bool) -> list[Place]:
        """Return `corpus_files`, and report its notes. All ranks."""

        def find() -> tuple[list[Place], list[str]]:
            notes: list[str] = []
            return corpus_files(self._data.source, path, held_out, legacy=legacy, note=notes.append), notes

        files, notes = self._ranks.once(find)
        self.report += [note for note in notes if note not in self.report]
        return files

    def _blocks(self, files: Sequence[Place], **options: Any) -> Iterator[list[CorpusRecord]]:
        data = self._data
        return blocks_of(
            data.source,
            files,
            encoding=data.encoding,
            legacy=data.legacy_records,
            legacy_files=data.legacy_files is True,
            **options,
        )

    def _split_keys(self, samples: Any) -> np.ndarray:
        """The word in `data.split_column` of each record, if that is set. All ranks."""
        data, ranks = self._data, self._ranks
        if data.split == "stratified":
            return super()._split_keys(samples)

        def word(record: CorpusRecord) -> str:
            value = record.field(record.fields(), data.split_column, "data.split_column")
            if isinstance(value, list | dict) or is_missing(str(value)):
                raise DataError(f'{record.place}: "{data.split_column}" is {value!r:.60}, but must be a {data.split}')
            return str(value).strip()

        files = ranks.once(lambda: corpus_files(data.source, data.path, legacy=data.legacy_records))
        blocks = enumerate(self._blocks(files, by_line=True))
        local_blocks = islice(blocks, ranks.rank, None, ranks.size)
        words = ranks.merged(lambda: {number: np.array([*map(word, block)]) for number, block in local_blocks}, or_)
        return np.concatenate([words[number] for number in sorted(words)])

    def _encode(self, records: list[CorpusRecord], layout: RecordLayout) -> tuple[list[Any], list[str]]:
        """See `Encode`."""
        raise NotImplementedError

    def _corpora(self, *settings: Any, by_line: bool = True) -> tuple[Corpus, Corpus]:
        """For training and for tests; the same one without `data.test_path`. `settings`: those of `_encode`."""
        data, ranks, tokenizer = self._data, self._ranks, self.preprocessor
        self.fingerprint["values of data.max_tokens"] = ranks.each(lambda: self.max_tokens)
        if not tokenizer.is_fast:
            raise ModelError(f"{self._name} has a tokenizer without tokenizer.json, which is not supported")
        # The backend remembers both options from its last call, or from tokenizer.json, so ranks would differ.
        tokenizer.backend_tokenizer.no_truncation()
        tokenizer.backend_tokenizer.no_padding()
        rules = hashlib.sha256(tokenizer.backend_tokenizer.to_str().encode()).hexdigest()
        key = [
            type(self).__name__,
            rules,
            tokenizer.special_tokens_map,
            data.source,
            data.text,
            data.target_name,
            by_line,
        ]
        self.fingerprint[TOKENIZER] = crc32(json.dumps([rules, tokenizer.special_tokens_map], default=str).encode())
        if self.commit:  # `rules` lacks some of the tokenizer's config, such as the side on which it cuts
            key.append(self.commit)
        if data.encoding:
            key.append(data.encoding)
        if not data.legacy_records:  # a legacy run finds the entry that it began with, and no other run does
            key += [tokenizer.truncation_side, tokenizer.split_special_tokens, self.config.get_text_config().vocab_size]
        if data.source == "csv" and not (data.legacy_records or data.legacy_files is True):
            key.append("a bare NA is null")
        inferred: list[str] = []
        has_fields = data.source not in ("text", "stdlib")
        share_data_keys((data.path, data.test_path), ranks)

        def corpus(path: str, held_out: str = "", *, is_learned: bool = False) -> Corpus:
            files = self._corpus_files(path, held_out, legacy=data.legacy_records)
            findings = findings_about([files], [path], data, ranks)
            first, layout, counts = ranks.once(lambda: recorded_first(findings, files, path, is_learned))
            if is_learned and self._has_layouts and layout not in self._layouts:
                self._layouts.append(layout)
            self.report += self._notes_on(path, counts)
            self._counts.clear()
            if path == data.path and has_fields:
                inputs = (layout.text, *(name for name in self._further_inputs(layout) if name in first))
                self.column_use = ColumnUse(inputs, layout.target, tuple(not_among(first, (*inputs, layout.target))))
            self._unused = Counter()
            entry = tokenised(
                files,
                partial(self._blocks, by_line=by_line, note=inferred.append),
                partial(encode, layout=layout),
                key=[*key, *settings, asdict(layout)] if self._has_layouts else [*key, *settings],
                cache=self._cache_for(files),
                ranks=ranks,
                unused=self._unused,
                counts=self._counts,
                findings=findings,
            )
            self._note_unused(path, entry)
            self.report += self._notes_on(path, entry.counts)
            return entry

        def recorded_first(
            findings: RecordedFindings, files: Sequence[Place], path: str, is_learned: bool
        ) -> _FirstRecord:
            """Some formats are read completely before their first record."""
            findings = findings.given(json.dumps([key, settings], default=str), is_learned or self._layouts)
            return findings.get("first record", partial(first_record, files, path, is_learned), RecordLayout)

        def first_record(files: Sequence[Place], path: str, is_learned: bool) -> _FirstRecord:
            self._counts.clear()
            if not (block := next(self._blocks(files, by_line=by_line), None)):
                raise DataError(f"{path} is empty")
            layout_of = self._learned_layout if is_learned else self._new_layout
            return filled_fields(block[0]), layout_of(block[0]), Counter(self._counts)

        def encode(block: list[CorpusRecord], layout: RecordLayout) -> tuple[list[Any], list[str]]:
            records, labels = self._encode(block, layout)
            if has_fields:
                used = {layout.text, layout.target, *self._further_inputs(layout)}
                for record in block:
                    filled = {name for name, value in record.fields().items() if value not in (None, "", [])}
                    self._unused.update(f'the field "{name:.40}"' for name in filled - used)
            known = self.vocab_size
            for record, tokens in zip(block, records, strict=True) if len(tokenizer) > known else ():
                if any(not -known <= token < known for token in tokens):
                    raise DataError(f"{record.place} has a token that is not among the {known:,} of {self._name}")
            return records, labels

        is_learned = not self._is_scoring and (not data.mix or data.path in data.mix)
        train = corpus(data.path, data.test_path or self._test_path_of_mix, is_learned=is_learned)
        self.fingerprint["tokens"] = train.checksum
        test = train if data.test_path in ("", data.path) else corpus(data.test_path)
        self._findings = train.findings.given(test.checksum, test.classes)
        # A corpus may have thousands of files, and a rank may have read only some of them.
        self.report += ranks.merged(lambda: inferred[:5], lambda one, other: [*dict.fromkeys([*one, *other])][:5])
        return train, test

    @cached_property
    def _cache(self) -> Path:
        """The folder of the token cache. All ranks."""
        from huggingface_hub.constants import HF_HOME

        cache = Path(self._data.cache_dir)
        if not self._data.cache_dir:
            default = Path(HF_HOME, "hpctrain")
            cache = self._ranks.once(lambda: writable_cache(default))
            if cache != default:
                self.report.append(f"{default} is read-only, so tokens are cached in {cache}; see data.cache_dir")
        return cache

    def _cache_for(self, files: Sequence[Place]) -> Path:
        """The folder for the tokens of these files, which reveal their whole text. All ranks."""
        cache = self._cache

        def choose() -> Path:
            local = (file for file in files if isinstance(file, Path))
            is_closed = self.follows_data and self._data.source != "stdlib" and readers_of(local) is not None
            return _private_cache(cache) if self.access or is_closed else cache

        return self._ranks.once(choose)

    def _note_unused(self, path: str, corpus: Corpus) -> None:
        counts = Counter(corpus.unused)
        del counts[f'the field "{self._data.split_column:.40}"']
        if counts:
            parts = ", ".join(f"{name} ({count:,})" for name, count in counts.most_common(_NAMED_PARTS))
            self.report.append(
                f"{path}: not used (in how many records): {parts}{', ...' * (len(counts) > _NAMED_PARTS)}"
            )


class GeneratingTask(TextTask):
    """Its predictions are generated texts. `predict` may set both attributes."""

    has_vocabulary = True
    max_new_tokens = MAX_NEW_TOKENS
    prompt_batches = PromptBatches()

    def _records_at_once(self, model: torch.nn.Module) -> int:
        self.prompt_batches = PromptBatches.for_model(model, 1, RECORDS_AT_ONCE)
        return self.prompt_batches.rows
