"""`PretrainedTask`: what the tasks of pretrained models have in common: the model, LoRA, and the split of samples."""

from __future__ import annotations

from collections.abc import Mapping, Sequence
from functools import cached_property, partial
from itertools import cycle, islice
from typing import Any
from zlib import crc32

import numpy as np
import torch
from torch.nn.functional import cross_entropy
from torch.utils.data import Subset

from hpctrain.data.class_counts import ClassCounts, count_classes
from hpctrain.data.decoding import probability_columns
from hpctrain.data.order import hold_out, is_sorted, num_held_out
from hpctrain.data.partition import by_range
from hpctrain.data.rows import RowRange, RowsAt, chunks_of
from hpctrain.data.sample_view import SampleView
from hpctrain.data.saved_preparation import misfit_error
from hpctrain.data.sources.names import not_among, shown
from hpctrain.data.sources.source import ColumnUse
from hpctrain.data.split import split_by_keys
from hpctrain.data.survey import measured_rows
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
from hpctrain.pretrained.labels import ONE_CLASS, REGRESSION, WHOLE_NUMBER, doubts_about
from hpctrain.pretrained.model_changes import changes_since, meaning_of
from hpctrain.pretrained.record_files import RecordFiles
from hpctrain.pretrained.records import CorpusRecord
from hpctrain.pretrained.torch_added_tokens import (
    add_tokens,
    grow_embeddings,
    token_layers,
    token_outputs,
    trainable_rows,
)
from hpctrain.pretrained.torch_generate import end_of_turn
from hpctrain.pretrained.torch_lora import head_layers, lora_notes, with_lora
from hpctrain.pretrained.torch_own_loss import loss_difference
from hpctrain.pretrained.torch_weights import load_unread, unchanged_weights
from hpctrain.torch_support.tracing.torch_deferred_init import defer, deferred_init, materialize
from hpctrain.train.task import Task

_ATTENTION_DROPOUT = ("attn_pdrop", "attention_dropout", "attention_probs_dropout_prob")


class PretrainedTask(Task):
    """All ranks create it, and call `datasets`, together.

    Attributes:
        fingerprint, test_fingerprint, report: see `TrainingData`; `datasets` fills them.
        column_use, class_counts: see `OpenedData`; `datasets` fills them.
        commit: of the model on the hub; empty for a folder.
        saved_base, unchanged_weights: for `hold_constants`; `deferred_model` sets the second.
        replaced_config: the entries of the model's config that have other values in training.
        model_notes: for the user; `model` fills them.
    """

    auto_class = ""
    peft_type: str | None = None
    reads_images = False
    pads = True
    _is_scoring = False
    column_use: ColumnUse | None = None
    class_counts: ClassCounts | None = None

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
        self.fingerprint: dict[str, int] = {}
        self.test_fingerprint = ""
        self.report: list[str] = []
        self.replaced_config: dict[str, Any] = {}
        self._lora_by_peft = bool(saved.get("lora_by_peft", not (saved or is_resumed)))
        if config_only:
            self.config = PretrainedTask._config(self)  # subclasses also check the tokenizer
            return
        self.config = ranks.each(self._config)
        ranks.each(lambda: self.preprocessor)
        self._meaning = ranks.once(lambda: meaning_of(model, self.folder))
        self.report += ranks.once(lambda: changes_since(saved, self._meaning))
        self.model_notes: list[str] = []
        if model.added_tokens:
            add_tokens(self.preprocessor, model.added_tokens, str(self.preprocessor.chat_template))
        if data.chat_template and end_of_turn(self.preprocessor) is None:
            self.report.append(
                "data.chat_template has no single end token after an answer, so generation may not stop: write "
                "{{ eos_token }} there, or list its marker in model.added_tokens"
            )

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
            return auto.from_pretrained(self.folder, trust_remote_code=False)

    def _config(self) -> Any:
        import transformers

        with loading(self._name):
            config = transformers.AutoConfig.from_pretrained(self.folder, trust_remote_code=False)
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
        for name, value in self._settings.options.items():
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
        if self._settings.from_config:
            if vars(config).get("layer_types"):  # their pattern continues for another number of layers
                config.layer_types = [*islice(cycle(config.layer_types), config.num_hidden_layers)]
            with loading(f"{self._name} with model.options"):
                type(config).from_dict(config.to_dict())  # otherwise only the export would be refused
        return config

    def describe_data(self) -> tuple[str, tuple[str, ...], Mapping[str, int], str]:
        """Their name, and report and fingerprints of `TrainingData`. After `datasets`."""
        name = self._data.path or " + ".join(self._data.mix) or self._data.source
        return name, (*self.report,), self.fingerprint, self.test_fingerprint

    def describe_sample(self, sample: Any) -> SampleView:
        """One sample of its data sets, before collation, as `hpctrain preview` shows it."""
        raise NotImplementedError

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

    def trial_precision(self, model: Any, job: Job) -> str:
        """Return the precision for `prepare_model`: 16 bits hide small differences, but flash attention needs them."""
        is_of_torch = model.config.get_text_config()._attn_implementation in ("eager", "sdpa")
        return "full" if is_of_torch else job.training.precision

    def prepare_model(self, model: Any, example: Any, job: Job) -> str:
        """Refuse a model whose own loss is not ours; return the levers for the header. All ranks, in a `trial_pass`."""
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

    def read_records(self, path: str) -> RecordFiles:
        """Find the unlabelled records at a path. All ranks."""
        raise NotImplementedError

    def as_records(self, samples: Sequence[Any]) -> list[CorpusRecord]:
        """Return records for the texts or images that a user passes to `load_model(...).predict`."""
        field = "image" if self.reads_images else self._data.text or "text"
        return [
            CorpusRecord(f"sample {number}", dict(sample) if isinstance(sample, Mapping) else {field: sample})
            for number, sample in enumerate(samples)
        ]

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

    def deferred_model(self) -> torch.nn.Module:
        """The same, as `deferred_init` would return it."""
        import transformers

        if self._settings.from_config:
            return deferred_init(self._random_model)
        with loading(self._name):
            model, unread, new = load_unread(getattr(transformers, self.auto_class), self.config, self.folder)
        self._check_new(model, new)
        model.config.get_text_config().use_cache = False
        placements = placements_of(model)
        if self._settings.added_tokens:
            with loading(f"{self._name} with model.added_tokens"):
                grow_embeddings(model, unread, self.vocab_size)
            if self._settings.lora:  # peft replaces rows in the whole weight
                placements = {name: how for name, how in placements.items() if name not in token_layers(model)}
        model = self._with_lora(model.train(), new) if self._settings.lora else model.train()
        model.tensor_placements = partial(known_placements, placements, self._name)
        for parameter, read in unread.items():
            defer(parameter, read)
        self.unchanged_weights = unchanged_weights(model)
        trainable: torch.nn.Module = model
        return trainable

    def meta_model(self) -> Any:
        """Return the model on the meta device, with its adapters."""
        text = self.config.get_text_config()
        if getattr(text, "pad_token_id", 0) is None and isinstance(self, Classifier):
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
        return trainable

    def _check_new(self, model: Any, new: set[str]) -> None:
        """Only the head of a classifier may be new: other layers would silently start from random weights."""
        base = f"{model.base_model_prefix}."
        is_classifier = isinstance(self, Classifier)
        if lost := sorted(
            name for name in new if not is_classifier or (name.startswith(base) and "pooler" not in name)
        ):
            raise ModelError(
                f"{self._name} has no fitting weights for {lost[0]} and {len(lost) - 1} others of a "
                f"{type(model).__name__}: check task.kind and model.options"
            )

    def _with_lora(self, model: Any, new: set[str]) -> Any:
        settings = self._settings
        trained = head_layers(model, new) if isinstance(self, Classifier) else []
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
            split = split_by_keys(self._split_keys(train), self._data)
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


def _check_rotary_positions(config: Any, name: str) -> None:
    """Raise ModelError for a config of transformers 5 that version 4 would silently read as another model."""
    stored = getattr(config, "rope_parameters", None) or {}
    used = {"rope_type": "default", **vars(config), **(getattr(config, "rope_scaling", None) or {})}
    if any(used.get(key) != value for key, value in stored.items()):
        raise ModelError(f'{name} has rope_parameters, which transformers 4 ignores: pip install "transformers>=5"')


class Classifier(PretrainedTask):
    """Its batches are pairs of the model's arguments and the classes.

    Its data sets have `classes_at` if each sample has one class.

    Attributes:
        problem: the `problem_type` of transformers. In a regression, the "classes" name the outputs.
    """

    problem = ONE_CLASS
    _loss = "auto"
    _class_weights: Sequence[float] = ()

    def choose_loss(self, loss: str, class_weights: Sequence[float]) -> None:
        """Take these settings of the section training, before `datasets`."""
        self._loss = loss
        self._class_weights = class_weights
        if class_weights:  # only then, because a task with weights costs a collective in each step
            self.weights = self._sample_weights  # type: ignore[method-assign]

    def _sample_weights(self, batch: Any) -> dict[str, torch.Tensor]:
        if self.problem != ONE_CLASS:
            return {}
        return {"loss": torch.tensor(self._class_weights, device=batch[1].device)[batch[1]]}

    def _weights_like(self, logits: torch.Tensor) -> torch.Tensor | None:
        return logits.new_tensor(self._class_weights) if self._class_weights else None

    def own_arguments(self, batch: Any) -> dict[str, Any] | None:
        """The model's own loss has no class weights."""
        return None if self._class_weights else {**batch[0], "labels": batch[1]}

    @property
    def predicts_values(self) -> bool:
        """Whether it is a regression."""
        return self.problem == REGRESSION

    def classes_of(self, sample: Any) -> list[int]:
        """Return the numbers of the distinct classes of a sample."""
        return [sample[1]]

    @property
    def class_names(self) -> list[str]:
        """The names of the classes in the order of the logits, for metrics."""
        return [name for _, name in sorted(self.config.id2label.items())]

    def state_dict(self) -> dict[str, Any]:
        """The names of the classes, with which the model can be created without the data."""
        state: dict[str, Any] = {"classes": [*self.config.id2label.values()]}
        if self.problem != ONE_CLASS:
            state["problem_type"] = self.problem
        return state

    def describe_model(self) -> dict[str, Any]:
        """The entry also has the names of the classes."""
        return {**super().describe_model(), **self.state_dict()}

    def load_state_dict(self, state: Mapping[str, Any]) -> None:
        """For the next call of `model`."""
        names = state["classes"]
        self.config.id2label, self.config.label2id = dict(enumerate(names)), {name: n for n, name in enumerate(names)}
        self.config.problem_type = self.problem = state.get("problem_type", ONE_CLASS)

    def _split(self, train: Any, test: Any, test_checksum: int) -> tuple[Any, Any]:
        """Also counts the classes on both sides."""
        sides = super()._split(train, test, test_checksum)
        if not hasattr(train, "classes_at"):
            return sides
        self.class_counts = ClassCounts(self.state_dict()["classes"], *map(self._count_classes, sides))
        self.report += self.class_counts.notes(self._data.split)
        return sides

    def _count_classes(self, samples: Any) -> np.ndarray:
        ranks = self._ranks
        num_classes = len(self.config.id2label)
        if samples is None:
            return np.zeros(num_classes, np.int64)
        rows: Any = RowRange(0, len(samples))
        if isinstance(samples, Subset):
            rows = samples.indices
            samples = samples.dataset
        rows = measured_rows(rows, self._data.split_seed, self._data.order)
        local_rows = RowsAt(rows, by_range(len(rows), ranks.size, ranks.rank))
        return count_classes(samples.classes_at, chunks_of(local_rows), num_classes, ranks)

    def _number_classes(self, train: Sequence[str], test: Sequence[str]) -> dict[str, int]:
        """The number of each label."""
        labels, names = self._saved_classes(sorted({*train, *test})) or self._new_classes(train, test)
        self.load_state_dict({"classes": names, "problem_type": self.problem})
        self.fingerprint["classes"] = crc32(repr(labels).encode())
        self.report.append(f"{len(names):,} classes: {', '.join(names[:10])}{', ...' * (len(names) > 10)}")
        if weights := self._class_weights:
            if len(weights) != len(names) or not any(weights):
                raise SettingsError(
                    f"training.class_weights has {len(weights)} numbers, but needs one, not all 0, for each of the "
                    f"{len(names):,} classes, in this order: {shown(names)}"
                )
            named = [f"{name} {weight:g}" for name, weight in zip(names, weights, strict=True)]
            self.report.append(f"class weights: {shown(named)}")
        return {label: number for number, label in enumerate(labels)}

    def _saved_classes(self, present: Sequence[str]) -> tuple[list[str], list[str]] | None:
        """The labels and names of the classes of the weights that will be loaded, if the data have no others."""
        names = self._saved.get("classes")
        if not names:
            return None
        unknown = not_among(present, names)
        if not unknown:
            return names, names
        numbers = [*map(str, range(len(names)))]
        if dict(enumerate(names)) == self.config.id2label and not not_among(present, numbers):
            return numbers, names  # the data number the classes that the pretrained model names
        if self._is_scoring:
            raise DataError(
                f"{self._data.path} has classes that the run was not trained on: {shown(unknown)} (known: "
                f"{shown(names)}). Correct or remove these samples"
            )
        if self._is_resumed:
            raise misfit_error(f"the targets have the new classes {shown(unknown)} (known: {shown(names)})")
        return None

    def _new_classes(self, train: Sequence[str], test: Sequence[str]) -> tuple[list[str], list[str]]:
        """The labels and names of the classes. A model that has them already keeps their order and its names."""
        if unknown := sorted({*test} - {*train}):
            raise DataError(f'{self._data.test_path} has the class "{unknown[0]}", but {self._data.path} has not')
        if len(train) < 2:
            raise DataError(f"{self._data.path} needs at least two classes, but has {', '.join(train) or 'no samples'}")
        self._check_names(train)
        are_numbers = all(WHOLE_NUMBER.fullmatch(label) for label in train)
        labels = names = sorted(train, key=int) if are_numbers else sorted(train)
        known = [self.config.id2label[number] for number in sorted(self.config.id2label)]
        spellings = {label.casefold(): label for label in train}
        respelled = [spellings.get(name.casefold(), name) for name in known]
        if sorted(known) == sorted(train):
            labels = names = known
        elif sorted(respelled) == sorted(train):
            labels = names = respelled
        elif labels == [*map(str, range(len(known)))] and known[0] != "LABEL_0":
            names = known
        elif len(known) == len(names) and known[0] != "LABEL_0":
            self.report.append(f"the model's outputs for {shown(known)} now stand for {shown(names)}, in this order")
        return labels, names

    def _check_names(self, classes: Sequence[str]) -> None:
        """Refuse or report classes that look like mistakes. Folders of images are named on purpose."""
        notes = []
        for doubt, is_plausible in doubts_about(classes):
            notes.append(f"{self._data.path} has {doubt}")
            if not is_plausible and not self.reads_images and self._loss == "auto":
                loss = "cross_entropy" if self.problem == ONE_CLASS else "binary_cross_entropy"
                raise DataError(f"{notes[-1]}: correct these records, or set training.loss={loss} if that is meant")
        self.report += notes[:5]

    def prediction_columns(self, outputs: Any, batch: Any) -> Any:
        """The name of the most probable class, and the probabilities."""
        names = np.array(self.state_dict()["classes"], object)
        scores = outputs["logits"].float().cpu().numpy()
        return {"prediction": names[scores.argmax(1)], **probability_columns(scores, names)}

    def loss(self, outputs: Any, batch: Any) -> torch.Tensor:
        """Cross-entropy."""
        return cross_entropy(outputs["logits"], batch[1], self._weights_like(outputs["logits"]), reduction="none")

    def metrics(self, outputs: Any, batch: Any) -> dict[str, torch.Tensor]:
        """Accuracy."""
        return {"accuracy": outputs["logits"].argmax(1) == batch[1]}
