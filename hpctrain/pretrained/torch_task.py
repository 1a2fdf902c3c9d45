"""`PretrainedTask`: what the tasks of pretrained models have in common: the model, LoRA, and the split of samples."""

from __future__ import annotations

from collections.abc import Callable, Iterator, Mapping, Sequence
from functools import cached_property, partial
from itertools import cycle, islice
from pathlib import Path
from tempfile import TemporaryDirectory
from typing import Any, Self
from zlib import crc32

import numpy as np
import torch
from torch.utils.data import Subset

from hpctrain.checkpoint.reader import Checkpoint
from hpctrain.collectives.group import Group
from hpctrain.comm.solo import Solo
from hpctrain.data.hold_out import recorded_split
from hpctrain.data.order import hold_out, is_sorted, num_held_out
from hpctrain.data.survey_record import UNRECORDED
from hpctrain.errors import DataError, ModelError, SettingsError
from hpctrain.job.settings import Data, Job, Model
from hpctrain.layout.rank_group import RankGroup
from hpctrain.model_parallel.tensor.torch_transformers_plans import known_placements, placements_of
from hpctrain.pretrained.hub import (
    check_installed,
    commit_of,
    config_folder,
    has_transformers_4,
    loading,
    model_files,
    model_folder,
    revision_to_load,
)
from hpctrain.pretrained.model_changes import FILES, changes_since, config_text, meaning_of, tokenizer_checksum
from hpctrain.pretrained.record_files import RecordFiles
from hpctrain.pretrained.records import CorpusRecord
from hpctrain.pretrained.torch_added_tokens import (
    add_tokens,
    grow_embeddings,
    token_layers,
    token_outputs,
    trainable_rows,
)
from hpctrain.pretrained.torch_backbone import freeze_backbone, resize_config, resize_processor
from hpctrain.pretrained.torch_constant_weights import hold_constants
from hpctrain.pretrained.torch_generate import end_of_turn
from hpctrain.pretrained.torch_lora import head_layers, lora_notes, with_lora
from hpctrain.pretrained.torch_own_loss import loss_difference
from hpctrain.pretrained.torch_weights import load_unread, unchanged_weights
from hpctrain.run.run import Run
from hpctrain.run.tf32 import using_tf32
from hpctrain.run_dir.run_dir import RunDir
from hpctrain.security.access import Access
from hpctrain.security.signing import verify_signature
from hpctrain.torch_support.tracing.torch_deferred_init import defer, deferred_init, materialize
from hpctrain.train.task_kind import IncludedTask
from hpctrain.train.tasks.torch_task_model import trial_pass
from hpctrain.train.weights_origin import pretrained_of, with_base_folder

_ATTENTION_DROPOUT = ("attn_pdrop", "attention_dropout", "attention_probs_dropout_prob")
RECORDS_AT_ONCE = 8


class PretrainedTask(IncludedTask):
    """See `IncludedTask`.

    Attributes:
        commit: of the model on the hub; empty for a folder.
        saved_base, unchanged_weights: for `hold_constants`; `deferred_model` sets the second.
        replaced_config: the entries of the model's config that have other values in training.
    """

    auto_class = ""
    peft_type: str | None = None
    is_classifier = False
    reads_images = False
    reads_records = True
    access = Access()  # that of its run
    follows_data = True  # run.private=auto
    has_privacy = False  # whether its run has DP-SGD
    _is_scoring = False
    _findings = UNRECORDED  # what the run has recorded of the data that `_split` gets
    _patches: tuple[int, int] | None = None  # see `resize_config`

    def __init__(
        self,
        data: Data,
        model: Model,
        ranks: RankGroup,
        saved: Mapping[str, Any],
        is_resumed: bool,
        *,
        config_only: bool = False,
    ) -> None:
        """`saved`: what `describe_model` returned for the weights that will be loaded, if any. Raises InputError.

        `config_only`: no other file is needed, and the only model is `meta_model`.
        """
        super().__init__()
        self._saved, self._is_resumed = saved, is_resumed
        self._data, self._settings, self._ranks = data, model, ranks
        self._name = f'model.pretrained "{model.pretrained}"'
        ranks.each(lambda: check_installed(lora=bool(model.lora)))
        revision = ranks.once(lambda: revision_to_load(model, saved, is_resumed=is_resumed))
        self.saved_base = saved.get("frozen_base")
        if config_only:
            self.folder = config_folder(model.pretrained, revision)
            self.commit = ""
        elif "folder" in saved:  # see `with_base_folder`
            self.folder = saved["folder"]
            self.commit = saved["commit"] if model.pretrained == saved["name"] else ""
        else:
            self.folder = model_folder(
                model.pretrained,
                ranks,
                for_images=self.reads_images,
                revision=revision,
                with_weights=not model.from_config,
            )
            self.commit = commit_of(model.pretrained, self.folder)
        self.replaced_config: dict[str, Any] = {}
        self._lora_by_peft = bool(saved.get("lora_by_peft", not (saved or is_resumed)))
        self._files: dict[str, Any] = {}  # those of `FILES` that are not read from the folder
        if config_only:
            self.config = PretrainedTask._config(self)  # subclasses also check the tokenizer
            return
        config = self._as_trained("config.json", ranks.once(lambda: config_text(self.folder)))
        ranks.each(lambda: self.preprocessor)
        template = self._as_trained("chat template", getattr(self.preprocessor, "chat_template", None))
        if "chat template" in self._files:
            self.preprocessor.chat_template = template
        if not self.reads_images:
            checksum = ranks.once(lambda: tokenizer_checksum(self.preprocessor))
            self.canary_facts["the tokenizer of model.pretrained"] = checksum
        self.config = ranks.each(self._config)
        self._meaning = ranks.once(lambda: meaning_of(model, self.folder, config, template))
        self.report += ranks.once(lambda: changes_since(saved, self._meaning))
        self.model_notes: list[str] = []
        if model.added_tokens:
            add_tokens(self.preprocessor, model.added_tokens, str(self.preprocessor.chat_template))
        if data.chat_template and end_of_turn(self.preprocessor) is None:
            self.report.append(
                "data.chat_template has no single end token after an answer, so generation may not stop: write "
                "{{ eos_token }} there, or list its marker in model.added_tokens"
            )

    @classmethod
    def of_job(cls, job: Job, group: Group, saved: Mapping[str, Any], *, is_resumed: bool) -> Self:
        """See `IncludedTask`."""
        ranks = group.rank_group
        if key := job.model.pretrained_key:
            ranks.each(lambda: None if ranks.rank else verify_signature(job.model.pretrained, key))
        saved = {**saved}
        if job.training.new_weights and not is_resumed:  # a new head takes new classes
            saved.pop("classes", None)
        task = cls(job.data, job.model, ranks, saved, is_resumed)
        task.access, task.follows_data = job.run.access, job.run.private == "auto"
        task.has_privacy = job.privacy.is_on or (is_resumed and saved.get("has_privacy", False))
        task.choose_loss(job.training.loss, job.training.class_weights)
        return task

    @classmethod
    def check_job(cls, job: Job) -> None:
        """This also downloads the model, which compute nodes may be unable to."""
        if not (job.checkpoint.keep_base and RunDir(Path(job.run.dir)).kept_bases()):
            cls.of_job(job, Group(Solo()), {}, is_resumed=False)

    @classmethod
    def read_saved(cls, checkpoint: Checkpoint) -> Mapping[str, Any]:
        """See `pretrained_of`."""
        return pretrained_of(checkpoint)

    @classmethod
    def read_resumed(
        cls, checkpoint: Checkpoint, pretrained: str, ranks: RankGroup, *, is_given: bool
    ) -> Mapping[str, Any]:
        """See `with_base_folder`."""
        return with_base_folder(checkpoint, pretrained, ranks, is_given=is_given)

    def choose_loss(self, loss: str, class_weights: Sequence[float]) -> None:
        """Take these settings of the section training, before `datasets`. Only classifiers have a choice."""

    def _as_trained(self, name: str, present: Any) -> Any:
        """Return the content of one of `FILES`. A run keeps its own, unless data.changed accepts the present one."""
        trained = self._saved.get(FILES, {}).get(name, present)
        if trained == present or not self._is_resumed or self._data.changed == "accept":
            return present
        self.report.append(
            f"the {name} of {self._name} has changed: the run keeps the one with which it was trained, unless you set "
            "data.changed=accept"
        )
        self._files[name] = trained
        return trained

    @property
    def vocab_size(self) -> int:
        """The number of rows in the embedding, with those for `model.added_tokens`."""
        stored: int = self.config.get_text_config().vocab_size
        return max(stored, len(self.preprocessor)) if self._settings.added_tokens else stored

    @cached_property
    def preprocessor(self) -> Any:
        """The tokenizer, or the image processor."""
        import transformers

        auto = transformers.AutoImageProcessor if self.reads_images else transformers.AutoTokenizer
        with loading(f"the {'image processor' if self.reads_images else 'tokenizer'} of {self._name}"):
            preprocessor = auto.from_pretrained(self.folder, trust_remote_code=False)
            if self._data.image_size:
                resize_processor(preprocessor, self._data.image_size)
        return preprocessor

    def _config(self) -> Any:
        import transformers

        with loading(self._name):
            config = _load_config(self.folder, self._files.get("config.json", ""))
        if type(config) not in getattr(transformers, self.auto_class)._model_mapping:
            raise ModelError(f"{self._name} is a {config.model_type}, which has no {self.auto_class}: check task.kind")
        if getattr(config, "quantization_config", None):
            raise ModelError(f"{self._name} is quantised: name a model with weights of 16 or 32 bits")
        if has_transformers_4():
            _check_rotary_positions(config.get_text_config(), self._name)
        # torch's attention draws its own dropout, which would depend on the mesh.
        changes: dict[str, Any] = {**dict.fromkeys(_ATTENTION_DROPOUT, 0.0), "use_cache": False}
        if self._data.legacy_records:  # such a run has begun without the loss of routers
            changes["output_router_logits"] = False
        if getattr(config, "activation_function", "") == "gelu_new":
            changes["activation_function"] = "gelu_pytorch_tanh"  # the same function, in one operation instead of eight
        for name in changes.keys() - self._settings.options:
            if hasattr(config, name):
                self.replaced_config[name] = getattr(config, name)
                setattr(config, name, changes[name])
        for name, value in self._settings.options_for(config).items():
            if name == "attn_implementation":  # as from_pretrained() takes it
                config._attn_implementation = value
                continue
            if not hasattr(config, name):
                raise SettingsError(f'model.options has "{name}", which is not in the config of {self._name}')
            if name == "output_router_logits":  # with it, an export could not generate
                self.replaced_config[name] = config.output_router_logits
                value = changes.get(name, value)
            with loading(f"{self._name} with model.options.{name}"):
                setattr(config, name, value)
        if self._data.image_size:
            self._patches = resize_config(config, self._data.image_size)
        if self._settings.from_config:
            if vars(config).get("layer_types"):  # their pattern continues for another number of layers
                config.layer_types = [*islice(cycle(config.layer_types), config.num_hidden_layers)]
            with loading(f"{self._name} with model.options"):
                type(config).from_dict(config.to_dict())  # otherwise only the export would be refused
        return config

    @property
    def data_settings(self) -> Data:
        """The section `data`; after `datasets`, with the paths that were read."""
        return self._data

    @property
    def data_name(self) -> str:
        """For the header."""
        return self._data.path or " + ".join(self._data.mix) or self._data.source

    @property
    def model_name(self) -> str:
        """For the header."""
        return self._settings.pretrained + (" with LoRA" if self._settings.lora else "")

    def checkpoint_entries(self) -> dict[str, Any]:
        """See `describe_model`."""
        return {"pretrained": self.describe_model()}

    def describe_model(self) -> dict[str, Any]:
        """The entry for checkpoints: the model's name, the revision that the run first asked for, and its commit."""
        revision = self._settings.revision or "main"
        if self.commit == self._saved.get("commit") and self._settings.revision in ("", self.commit):
            revision = self._saved["revision"]
        entry = {"name": self._settings.pretrained, "revision": revision, "commit": self.commit}
        return {**entry, **self._meaning, "lora_by_peft": self._lora_by_peft}

    def own_arguments(self, batch: Any) -> dict[str, Any] | None:
        """Return the arguments for which the model computes its own loss; None if ours differs on purpose."""
        return {**batch[0], "labels": batch[1]}

    def hold_constants(self, model: torch.nn.Module, job: Job, run: Run, *, is_trial: bool) -> dict[str, Any]:
        """They are the frozen weights below LoRA."""
        return hold_constants(self, model, job, run, is_trial=is_trial) if job.model.lora else {}

    def prepare_model(self, model: Any, example: Any, job: Job) -> str:
        """Its trials compare more digits than TF32 has, which NVIDIA's images turn on."""
        # 16 bits hide small differences, but flash attention needs them.
        is_of_torch = model.config.get_text_config()._attn_implementation in ("eager", "sdpa")
        with using_tf32(False), trial_pass(model, "full" if is_of_torch else job.training.precision):
            return self._try_model(model, example, job)

    def _try_model(self, model: Any, example: Any, job: Job) -> str:
        """Refuse a model whose own loss is not ours; return the levers for the header. All ranks."""
        if error := self._ranks.once(
            lambda: loss_difference(self, model, example, self.own_arguments(example), self._name)
        ):
            raise error
        return ""

    def model_files(self) -> list[str]:
        """Return the names of the files in its folder that have weights, config and tokenizer."""
        return model_files(self.folder, self.preprocessor)

    def read_data(self, path: str) -> Any:
        """All samples of labelled data, without `datasets` before. All ranks."""
        self._is_scoring = True
        self._data = self._data.model_copy(update={"path": path, "test_path": path})
        return self.datasets()[1]

    def example(self) -> Any:
        """Return a made-up training sample, with which the model is tried if there are no labelled data."""
        raise NotImplementedError

    def canary_samples(self) -> list[Any]:
        """See `IncludedTask`."""
        return [self.example()]

    def canary_outputs(self, outputs: Any, batch: Any) -> Any:
        """See `IncludedTask`."""
        return outputs["logits"]

    def read_records(self, path: str) -> RecordFiles:
        """Find the unlabelled records at a path. All ranks."""
        raise NotImplementedError

    def check_records(self, files: RecordFiles) -> tuple[str, ...]:
        """Raise DataError for a record that would end hours of predictions. Returns notes. All ranks."""
        return ()

    def as_records(self, samples: Sequence[Any]) -> list[CorpusRecord]:
        """Return records for the texts or images that a user passes to `load_model(...).predict`."""
        field = self._input_field()
        return [
            CorpusRecord(f"sample {number}", dict(sample) if isinstance(sample, Mapping) else {field: sample})
            for number, sample in enumerate(samples)
        ]

    def record_batches(self, samples: Sequence[Any], model: torch.nn.Module) -> Iterator[Any]:
        """See `TaskKind`."""
        records = self.as_records(samples)
        at_once = self._records_at_once(model)
        for start in range(0, len(records), at_once):
            yield self.collate_records(records[start : start + at_once])

    def _records_at_once(self, model: torch.nn.Module) -> int:
        return RECORDS_AT_ONCE

    def _input_field(self) -> str:
        """Return the field for a sample that is no record."""
        return "image"

    def collate_records(self, records: list[CorpusRecord]) -> Any:
        """Return the batch for the predictions of unlabelled records. Raises DataError."""
        raise NotImplementedError

    def model(self) -> torch.nn.Module:
        """With all its weights."""
        if self._settings.from_config:
            return self._random_model()
        model = self.deferred_model()
        materialize(model.parameters())
        return model

    def deferred_loader(self) -> Callable[[], torch.nn.Module]:
        """See `TaskKind`."""
        return self.deferred_model

    def deferred_model(self) -> torch.nn.Module:
        """The same, as `deferred_init` would return it."""
        import transformers

        if self._settings.from_config:
            return deferred_init(self._random_model)
        with loading(self._name):
            model, unread, new = load_unread(
                getattr(transformers, self.auto_class), self.config, self.folder, self._patches
            )
        self._check_new(model, new)
        self._change_backbone(model.train(), new)
        model.config.get_text_config().use_cache = False
        placements = placements_of(model)
        if self._settings.added_tokens:
            with loading(f"{self._name} with model.added_tokens"):
                grow_embeddings(model, unread, self.vocab_size)
            if self._settings.lora:  # peft replaces rows in the whole weight
                placements = {name: how for name, how in placements.items() if name not in token_layers(model)}
        model = self._with_lora(model, new) if self._settings.lora else model
        model.tensor_placements = partial(known_placements, placements, self._name)
        for parameter, read in unread.items():
            defer(parameter, read)
        self.unchanged_weights = unchanged_weights(model)
        trainable: torch.nn.Module = model
        return trainable

    def meta_model(self) -> Any:
        """Return the model on the meta device, with its adapters."""
        text = self.config.get_text_config()
        if getattr(text, "pad_token_id", 0) is None and self.is_classifier:
            text.pad_token_id = 0  # training takes it from the tokenizer
        if "flash" in str(self.config._attn_implementation):  # it needs a GPU, and keeps the same tensors
            self.config._attn_implementation = "sdpa"
        with torch.device("meta"):
            model = self._random_model()
            return self._with_lora(model, set()) if self._settings.lora else model

    def _random_model(self) -> torch.nn.Module:
        import transformers

        if self._settings.added_tokens:
            self.config.get_text_config().vocab_size = self.vocab_size
        with loading(self._name):
            model = getattr(transformers, self.auto_class).from_config(self.config, dtype=torch.float32)
        model.config.get_text_config().use_cache = False
        model.tensor_placements = partial(known_placements, placements_of(model), self._name)
        trainable: torch.nn.Module = model.train()
        self._change_backbone(trainable, set())
        return trainable

    def _change_backbone(self, model: Any, new: set[str]) -> None:
        if self._settings.freeze_backbone:
            freeze_backbone(model, new)

    def _check_new(self, model: Any, new: set[str]) -> None:
        """Only the head of a classifier may be new: other layers would silently start from random weights."""
        base = f"{model.base_model_prefix}."
        if lost := sorted(
            name for name in new if not self.is_classifier or (name.startswith(base) and "pooler" not in name)
        ):
            settings = "data.image_size" if self._data.image_size else "task.kind and model.options"
            raise ModelError(
                f"{self._name} has no fitting weights for {lost[0]} and {len(lost) - 1} others of a "
                f"{type(model).__name__}: check {settings}"
            )

    def _with_lora(self, model: Any, new: set[str]) -> Any:
        settings = self._settings
        trained = head_layers(model, new) if self.is_classifier else []
        options: dict[str, Any] = {"task_type": self.peft_type, "revision": self.commit or None}
        if settings.added_tokens:
            numbers = sorted({*self.preprocessor.convert_tokens_to_ids(settings.added_tokens)})
            options["trainable_token_indices"] = trainable_rows(model, numbers)
            expected = token_outputs(model)
        model.name_or_path = model.config.name_or_path = settings.pretrained  # the adapter names its base
        with loading(f"model.lora for {self._name}"):
            adapted = with_lora(model, settings.lora, trained, by_peft=self._lora_by_peft, **options)
        if settings.added_tokens and not torch.allclose(token_outputs(model), expected):
            raise ModelError(f"with model.added_tokens, peft changes what {self._name} computes: pip install -U peft")
        self.model_notes = lora_notes(adapted, settings.lora)
        return adapted

    def _split(self, train: Any, test: Any, test_checksum: int) -> tuple[Any, Any]:
        """Hold out `data.test_fraction` of `train`, as `test` has them, unless there is a `data.test_path`.

        `test_checksum`: of the content of `test`.
        """
        if not len(train) or not len(test):
            path = self._data.test_path if len(train) else self._data.path
            raise DataError(f"{path} has no samples{''.join(f'; {line}' for line in self.report)}")
        if self._data.test_path:
            self.test_fingerprint = f"{len(test)}-{test_checksum:x}"
            return train, test
        fraction, seed = self._data.test_fraction, self._data.split_seed
        if not (num_test := num_held_out(len(train), fraction)):
            return train, None
        self.test_fingerprint = f"{num_test}-{test_checksum:x}-{seed}"
        rows: tuple[Any, Any]
        if self._data.split != "random":
            split = recorded_split(lambda: self._split_keys(train), self._data, self._findings.given(len(train)))
            rows = split.train, split.test
            self.fingerprint |= split.fingerprint
            self.test_fingerprint += f"-{crc32(split.test.tobytes()):x}"
            self.report.append(split.note)
        elif is_sorted(len(train), self._data.order):
            order = np.random.default_rng(seed).permutation(len(train))
            rows = np.sort(order[num_test:]), np.sort(order[:num_test])
        else:
            rows = hold_out(len(train), fraction, seed)
        return Subset(train, rows[0]), Subset(test, rows[1])  # type: ignore[arg-type]

    def _split_keys(self, samples: Any) -> np.ndarray:
        """The keys for `split_by_keys`: the classes, unless a subclass has fields. All ranks."""
        return np.asarray(samples.classes_at(np.arange(len(samples))))


def _load_config(folder: Path, text: str) -> Any:
    """`text`: in place of the folder's config.json, unless it is empty."""
    from transformers import AutoConfig

    if not text:
        return AutoConfig.from_pretrained(folder, trust_remote_code=False)
    with TemporaryDirectory() as other:
        Path(other, "config.json").write_text(text)
        config = AutoConfig.from_pretrained(other, trust_remote_code=False)
    config.name_or_path = str(folder)
    return config


def _check_rotary_positions(config: Any, name: str) -> None:
    """Raise ModelError for a config of transformers 5 that version 4 would silently read as another model."""
    stored = getattr(config, "rope_parameters", None) or {}
    used = {"rope_type": "default", **vars(config), **(getattr(config, "rope_scaling", None) or {})}
    if any(used.get(key) != value for key, value in stored.items()):
        raise ModelError(f'{name} has rope_parameters, which transformers 4 ignores: pip install "transformers>=5"')
