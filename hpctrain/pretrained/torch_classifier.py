"""`Classifier`: what the tasks with classes have in common: the names and order of the classes, and the loss."""

from __future__ import annotations

from collections.abc import Mapping, Sequence
from typing import Any
from zlib import crc32

import numpy as np
import torch
from torch.nn.functional import cross_entropy
from torch.utils.data import Subset

from hpctrain.data.class_counts import ClassCounts, count_classes
from hpctrain.data.decoding import probability_columns
from hpctrain.data.partition import by_range
from hpctrain.data.rows import RowRange, RowsAt, chunks_of
from hpctrain.data.saved_preparation import misfit_error
from hpctrain.data.sources.names import not_among, shown
from hpctrain.data.survey import measured_rows
from hpctrain.data.targets import other_forms
from hpctrain.errors import DataError, SettingsError
from hpctrain.pretrained.labels import MULTI_LABEL, ONE_CLASS, REGRESSION, WHOLE_NUMBER, doubts_about
from hpctrain.pretrained.torch_task import PretrainedTask


class Classifier(PretrainedTask):
    """Its batches are pairs of the model's arguments and the classes.

    Its data sets have `classes_at` if each sample has one class.

    Attributes:
        problem: the `problem_type` of transformers. In a regression, the "classes" name the outputs.
    """

    is_classifier = True
    problem = ONE_CLASS
    _loss = "auto"
    _class_weights: Sequence[float] = ()

    def choose_loss(self, loss: str, class_weights: Sequence[float]) -> None:
        """See `PretrainedTask`."""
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

    @property
    def is_multi_label(self) -> bool:
        """See `TaskKind`."""
        return self.problem == MULTI_LABEL

    def classes_of(self, sample: Any) -> list[int]:
        """See `TaskKind`."""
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
        names = self.state_dict()["classes"]
        counts = self._findings.given(names).get("class counts", lambda: [*map(self._count_classes, sides)])
        self.class_counts = ClassCounts(names, *counts)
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
        forms = other_forms([*train, *test])
        train, test = ([*dict.fromkeys(forms.get(label, label) for label in side)] for side in (train, test))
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
        numbers = {label: number for number, label in enumerate(labels)}
        return {label: numbers[form] for label, form in forms.items()} | numbers  # an older run may have both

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
