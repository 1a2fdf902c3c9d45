"""`TextTask`: a task whose corpus is tokenised into the cache."""

from __future__ import annotations

import hashlib
import os
from collections.abc import Mapping, Sequence
from functools import cached_property, partial
from itertools import islice
from operator import or_
from pathlib import Path
from typing import Any

import numpy as np
import torch

from hpctrain.data.sources.csv_cells import is_missing
from hpctrain.data.sources.encrypted import share_data_keys
from hpctrain.data.sources.files import Place
from hpctrain.data.sources.names import not_among
from hpctrain.data.sources.source import ColumnUse
from hpctrain.errors import DataError, ModelError, SettingsError
from hpctrain.pretrained.record_files import RecordFiles
from hpctrain.pretrained.records import CorpusRecord, blocks_of, corpus_files
from hpctrain.pretrained.token_cache import Corpus, tokenised
from hpctrain.pretrained.torch_task import PretrainedTask
from hpctrain.security.access import Access

_DEFAULT_TOKENS = 1024
_CHECKED_TOKENS = 7


def _private_cache(cache: Path) -> Path:
    """This user's own part of a cache: other users would replace entries that they cannot read."""
    try:
        Access(private=True).make_folder(folder := cache / f"private-{os.geteuid()}")
    except OSError as error:
        raise DataError(f"{cache} cannot be written: {error.strerror}; data.cache_dir chooses another folder") from None
    return folder


class TextTask(PretrainedTask):
    """Subclasses define `_fields` and `_encode`."""

    access = Access()  # that of its run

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
        if isinstance(sample, Mapping):
            return len(sample["input_ids"])
        if not isinstance(sample, tuple):
            return len(sample)
        if self._data.packing == "apart":
            return sum(map(len, sample))
        text, target = sample
        if torch.is_tensor(target) and target.ndim and not target.is_floating_point():
            return max(len(text), len(target))  # a label for each token, or the answer of a decoder
        return self.num_tokens(text)

    def shortened(self, inputs: Mapping[str, torch.Tensor]) -> dict[str, torch.Tensor]:
        """Inputs for the check of placements, which keeps all activations and logits several times, in float64.

        Their tokens all differ: texts may begin alike, or repeat one token, which would hide errors.
        """
        short = {name: tensor[:, :_CHECKED_TOKENS].contiguous() for name, tensor in inputs.items()}
        tokens, known = short["input_ids"], self.config.get_text_config().vocab_size
        numbers = torch.arange(tokens.numel(), device=tokens.device).view_as(tokens)
        return {**short, "input_ids": (known // 2 + numbers) % known}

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

        files = ranks.once(lambda: corpus_files(data.source, data.path))
        blocks = enumerate(blocks_of(data.source, files, by_line=True, encoding=data.encoding))
        local_blocks = islice(blocks, ranks.rank, None, ranks.size)
        words = ranks.merged(lambda: {number: np.array([*map(word, block)]) for number, block in local_blocks}, or_)
        return np.concatenate([words[number] for number in sorted(words)])

    def _encode(self, records: list[CorpusRecord], first: Sequence[str]) -> tuple[list[Any], list[str]]:
        """See `Encode`. `first`: the fields of the first record of the corpus."""
        raise NotImplementedError

    def _corpora(self, *settings: Any, by_line: bool = True) -> tuple[Corpus, Corpus]:
        """For training and for tests; the same one without `data.test_path`. `settings`: those of `_encode`."""
        from huggingface_hub.constants import HF_HOME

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
        inferred: list[str] = []
        cache = Path(data.cache_dir or Path(HF_HOME, "hpctrain"))
        if self.access:
            cache = ranks.collect(lambda: cache if ranks.rank else _private_cache(cache))[0]
        share_data_keys((data.path, data.test_path), ranks)

        def corpus(path: str, held_out: str = "") -> Corpus:
            files = ranks.collect(lambda: [] if ranks.rank else corpus_files(data.source, path, held_out))[0]
            if path and len(files) > 1:
                names = ", ".join(file.name for file in files[:5]) + ", ..." * (len(files) > 5)
                self.report.append(f"{len(files):,} files of {path} are read as one corpus: {names}")
            first = ranks.collect(lambda: [] if ranks.rank else first_fields(files, path))[0]
            if path == data.path and data.source not in ("text", "stdlib"):
                text, target = self._fields(first)
                inputs = (text, "tools") if text == "messages" and "tools" in first else (text,)
                self.column_use = ColumnUse(inputs, target, tuple(not_among(first, (*inputs, target))))
            blocks = blocks_of(data.source, files, by_line=by_line, encoding=data.encoding, note=inferred.append)
            return tokenised(
                files, blocks, lambda block: encode(block, first), key=[*key, *settings], cache=cache, ranks=ranks
            )

        def first_fields(files: Sequence[Place], path: str) -> list[str]:
            if not (block := next(blocks_of(data.source, files, by_line=by_line, encoding=data.encoding), None)):
                raise DataError(f"{path} is empty")
            return [name for name, value in block[0].fields().items() if value is not None]

        def encode(block: list[CorpusRecord], first: Sequence[str]) -> tuple[list[Any], list[str]]:
            records, labels = self._encode(block, first)
            known = self.config.get_text_config().vocab_size
            for record, tokens in zip(block, records, strict=True) if len(tokenizer) > known else ():
                if any(not -known <= token < known for token in tokens):
                    raise DataError(f"{record.place} has a token that is not among the {known:,} of {self._name}")
            return records, labels

        train = corpus(data.path, data.test_path)
        self.fingerprint["tokens"] = train.checksum
        test = corpus(data.test_path) if data.test_path else train
        self.report += inferred[:5]  # a corpus may have thousands of files
        return train, test
