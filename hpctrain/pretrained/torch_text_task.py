"""`TextTask`: a task whose corpus is tokenised into the cache."""

from __future__ import annotations

import hashlib
import os
from collections import Counter
from collections.abc import Iterator, Mapping, Sequence
from functools import cached_property, partial
from itertools import islice
from operator import or_
from pathlib import Path
from typing import Any
from zlib import crc32

import numpy as np
import torch
from torch.utils.data import ConcatDataset

from hpctrain.data.sources.csv_cells import is_missing
from hpctrain.data.sources.encrypted import share_data_keys
from hpctrain.data.sources.files import Place
from hpctrain.data.sources.names import not_among
from hpctrain.data.sources.source import ColumnUse
from hpctrain.errors import DataError, ModelError, SettingsError
from hpctrain.pretrained.mix import CorpusMix
from hpctrain.pretrained.record_files import RecordFiles
from hpctrain.pretrained.records import CorpusRecord, blocks_of, corpus_files, source_of
from hpctrain.pretrained.token_cache import Corpus, tokenised, writable_cache
from hpctrain.pretrained.torch_task import PretrainedTask
from hpctrain.security.access import Access

_DEFAULT_TOKENS = 1024
_CHECKED_TOKENS = 7
_NAMED_PARTS = 20


def _private_cache(cache: Path) -> Path:
    """This user's own part of a cache: other users would replace entries that they cannot read."""
    try:
        Access(private=True).make_folder(folder := cache / f"private-{os.geteuid()}")
    except OSError as error:
        raise DataError(f"{cache} cannot be written: {error.strerror}; data.cache_dir chooses another folder") from None
    return folder


class TextTask(PretrainedTask):
    """Subclasses define `_fields`, `_encode`, and `_corpus_datasets`, or `datasets` if they take no `data.mix`."""

    access = Access()  # that of its run
    _unused: Counter[str]  # the records with each part that `_encode` has left out of the present corpus
    _test_path_of_mix = ""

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

    def num_tokens(self, sample: Any) -> int:
        """Return the number of tokens in a sample, without padding."""
        raise NotImplementedError

    def shortened(self, inputs: Mapping[str, torch.Tensor], num_ranks: int = 1) -> dict[str, torch.Tensor]:
        """Inputs for the check of placements, which keeps all activations and logits several times, in float64.

        Their tokens all differ: texts may begin alike, or repeat one token, which would hide errors.
        `num_ranks`: of `domain`, each of which needs some tokens.
        """
        short = {
            name: tensor[:, : max(_CHECKED_TOKENS, 2 * num_ranks + 1)].contiguous() for name, tensor in inputs.items()
        }
        tokens, known = short["input_ids"], self.config.get_text_config().vocab_size
        numbers = torch.arange(tokens.numel(), device=tokens.device).view_as(tokens)
        tokens = (known // 2 + numbers) % known
        if self._settings.added_tokens:  # the check needs a gradient for their rows
            tokens[0, 0] = self.preprocessor.convert_tokens_to_ids(self._settings.added_tokens[0])
        return {**short, "input_ids": tokens}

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
        files = self._ranks.once(lambda: corpus_files(data.source, path))
        blocks = partial(blocks_of, data.source, files, by_line=True, encoding=data.encoding)
        return RecordFiles(path, blocks, has_only_texts=data.source == "csv")

    def _fields(self, first: Sequence[str]) -> tuple[str, str]:
        """The names of the field with the text and of the target, given the fields of the first record."""
        raise NotImplementedError

    def _further_inputs(self, first: Sequence[str]) -> tuple[str, ...]:
        """The names of the fields besides `_fields` that the model gets if a record has them."""
        return ()

    def _blocks(self, files: Sequence[Place], **options: Any) -> Iterator[list[CorpusRecord]]:
        data = self._data
        return blocks_of(data.source, files, encoding=data.encoding, legacy=data.legacy_records, **options)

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

    def _encode(self, records: list[CorpusRecord], first: Sequence[str]) -> tuple[list[Any], list[str]]:
        """See `Encode`. `first`: the fields of the first record of the corpus."""
        raise NotImplementedError

    def _corpora(self, *settings: Any, by_line: bool = True) -> tuple[Corpus, Corpus]:
        """For training and for tests; the same one without `data.test_path`. `settings`: those of `_encode`."""
        data, ranks, tokenizer = self._data, self._ranks, self.preprocessor
        self.fingerprint["values of data.max_tokens"] = ranks.each(lambda: self.max_tokens)
        if not tokenizer.is_fast:
            raise ModelError(f"{self._name} has a tokenizer without tokenizer.json, which is not supported")
        tokenizer.backend_tokenizer.no_truncation()
        rules = hashlib.sha256(tokenizer.backend_tokenizer.to_str().encode()).hexdigest()
        key = [type(self).__name__, rules, tokenizer.special_tokens_map, data.source, data.text, data.target, by_line]
        if self.commit:  # `rules` lacks some of the tokenizer's config, such as the side on which it cuts
            key.append(self.commit)
        if data.encoding:
            key.append(data.encoding)
        if not data.legacy_records:  # a legacy run finds the entry that it began with, and no other run does
            key += [tokenizer.truncation_side, tokenizer.split_special_tokens, self.config.get_text_config().vocab_size]
        inferred: list[str] = []
        has_fields = data.source not in ("text", "stdlib")
        cache = self._cache
        share_data_keys((data.path, data.test_path), ranks)

        def corpus(path: str, held_out: str = "") -> Corpus:
            files, notes = ranks.once(lambda: listed(path, held_out))
            self.report += notes
            first = ranks.collect(lambda: [] if ranks.rank else first_fields(files, path))[0]
            if path == data.path and has_fields:
                text, target = self._fields(first)
                inputs = (text, *(name for name in self._further_inputs(first) if name in first))
                self.column_use = ColumnUse(inputs, target, tuple(not_among(first, (*inputs, target))))
            blocks = self._blocks(files, by_line=by_line, note=inferred.append)
            self._unused = Counter()
            entry = tokenised(
                files,
                blocks,
                partial(encode, first=first),
                key=[*key, *settings],
                cache=cache,
                ranks=ranks,
                unused=self._unused,
            )
            self._note_unused(path, entry)
            return entry

        def listed(path: str, held_out: str) -> tuple[list[Place], list[str]]:
            notes: list[str] = []
            return corpus_files(data.source, path, held_out, legacy=data.legacy_records, note=notes.append), notes

        def first_fields(files: Sequence[Place], path: str) -> list[str]:
            if not (block := next(self._blocks(files, by_line=by_line), None)):
                raise DataError(f"{path} is empty")
            return [name for name, value in block[0].fields().items() if value is not None]

        def encode(block: list[CorpusRecord], first: Sequence[str]) -> tuple[list[Any], list[str]]:
            records, labels = self._encode(block, first)
            if has_fields:
                used = {*self._fields(first), *self._further_inputs(first)}
                for record in block:
                    filled = {name for name, value in record.fields().items() if value not in (None, "", [])}
                    self._unused.update(f'the field "{name:.40}"' for name in filled - used)
            known = self.vocab_size
            for record, tokens in zip(block, records, strict=True) if len(tokenizer) > known else ():
                if any(not -known <= token < known for token in tokens):
                    raise DataError(f"{record.place} has a token that is not among the {known:,} of {self._name}")
            return records, labels

        train = corpus(data.path, data.test_path or self._test_path_of_mix)
        self.fingerprint["tokens"] = train.checksum
        test = train if data.test_path in ("", data.path) else corpus(data.test_path)
        self.report += inferred[:5]  # a corpus may have thousands of files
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
        return self._ranks.once(lambda: _private_cache(cache)) if self.access else cache

    def _note_unused(self, path: str, corpus: Corpus) -> None:
        counts = Counter(corpus.unused)
        del counts[f'the field "{self._data.split_column:.40}"']
        if counts:
            parts = ", ".join(f"{name} ({count:,})" for name, count in counts.most_common(_NAMED_PARTS))
            self.report.append(
                f"{path}: not used (in how many records): {parts}{', ...' * (len(counts) > _NAMED_PARTS)}"
            )
