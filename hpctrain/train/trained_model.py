"""A trained model for predictions: takes raw samples, and returns labels or values."""

from __future__ import annotations

import sys
from collections.abc import Callable, Mapping, Sequence
from dataclasses import dataclass, replace
from functools import partial
from math import prod
from pathlib import Path
from typing import Any

import numpy as np

from hpctrain.base.printable import one_line, say
from hpctrain.checkpoint.weights import EMA, describe_weights, weight_arrays
from hpctrain.comm.solo import Solo
from hpctrain.data.data_array import align_data_array
from hpctrain.data.dataset import Preparation
from hpctrain.data.decoding import Decoding
from hpctrain.data.grid_record import GridRecord
from hpctrain.data.preparation_file import trained_marks
from hpctrain.data.sources.categories import one_hot
from hpctrain.data.sources.channels import channels_first
from hpctrain.data.sources.csv_cells import as_numbers, is_missing
from hpctrain.data.sources.images import decode_image, is_image_shape, legacy_reader
from hpctrain.data.sources.marks import Marks, MarksSetting, notes_on_replaced, usual_marks_at
from hpctrain.data.sources.names import shown
from hpctrain.data.transform import is_joined
from hpctrain.errors import InputError, ModelError
from hpctrain.job.settings import Model
from hpctrain.launch.user_key import checkpoint_key
from hpctrain.models.build import build_nn, build_torch
from hpctrain.run_dir.moved_paths import with_present_paths
from hpctrain.run_dir.run_dir import RunDir
from hpctrain.security.signing import verify_signature
from hpctrain.train.canary.canary import Canary
from hpctrain.train.canary.probe import NoiseProbe, Probe, origins_of
from hpctrain.train.outputs import SampleOutputs
from hpctrain.train.task import Task
from hpctrain.train.trained_run import locate_run, read_checkpoint, record_of, refuse_script, trained_preparation

_SAMPLES_AT_ONCE = 256
_Weights = Mapping[str, Callable[[], np.ndarray]]  # functions that read them, by name


@dataclass(frozen=True)
class TrainedModel:
    """What `hpctrain.load_model` returns for the run of a job without a task.

    It prepares raw samples in the same way as the training data, and converts the outputs back.

    Attributes:
        module: the model itself, a torch module or layers of `hpctrain.nn`. It takes prepared samples.
        step: the training step of the weights.
        features: the names of the columns of a sample, in order. A feature "column=word" is 1 if the column contains
            that word, and otherwise 0. Empty if the data was not a table.
    """

    module: Any
    step: int
    features: tuple[str, ...]
    _prepare: Preparation
    _compute: Callable[[np.ndarray], np.ndarray]
    _reconstructs: bool
    _sample_shape: tuple[int, ...]
    _target_shape: tuple[int, ...]
    _channels_last: bool
    _draw: Callable[[np.ndarray, int], np.ndarray] | None
    _is_binary: bool = False
    _reads_text: bool = False
    _missing_marks: MarksSetting = "auto"
    _ignores_unseen: bool = False
    _grids: GridRecord | None = None
    _legacy_files: bool = False
    _is_unchecked: bool = False

    @property
    def _decoding(self) -> Decoding:
        shapes = self._sample_shape, self._target_shape, self._channels_last
        return Decoding(self._prepare, self._reconstructs, *shapes, self._is_binary)

    @property
    def classes(self) -> np.ndarray:
        """The class labels, in the order of the scores; empty for a regression."""
        labels = self._prepare.targets.classes
        return np.empty(0, np.str_) if labels is None else labels

    def outputs(self, samples: Any) -> np.ndarray:
        """Compute the outputs of the model, without converting them to labels or to the units of the data.

        Args:
            samples: the same as for `predict`.

        Returns:
            A NumPy array of class scores before the softmax, or of the model's other outputs.
        """
        if self._draw:
            raise InputError("a gan does not predict: use draw() to generate samples")
        samples, notes = align_data_array(samples, self._grids)
        for note in notes:
            say(f"hpctrain: {note}", file=sys.stderr)
        transform, raw = self._prepare.transform, self._raw(samples)
        is_whole = np.isfinite(raw).all(axis=tuple(range(1, raw.ndim)))
        if transform.fill is not None and np.isnan(transform.fill).any() and not is_whole.all():
            raise InputError(
                f"{len(raw) - is_whole.sum():,} of {len(raw):,} samples have missing or infinite values, but the "
                "training data had none: remove these samples"
            )
        cuts = range(0, max(len(raw), 1), _SAMPLES_AT_ONCE)
        return np.concatenate([self._compute(transform(raw[cut : cut + _SAMPLES_AT_ONCE])) for cut in cuts])

    def predict(self, samples: Any) -> np.ndarray:
        """Predict labels or values for raw samples, in the format of the training data.

        Args:
            samples: numbers of shape (n, ...), neither scaled nor normalised. If the data was a table, you can also
                pass named columns in any order: a data frame of pandas or polars, an Arrow table, a structured array, a
                dict, or a list of dicts. For images, you can also pass a list of paths or of Pillow images. For text,
                pass a list of texts of up to `data.context` bytes each.

        Returns:
            A NumPy array. For a classification, it has the labels, (n,). For a regression, it has values in the units
            of the data, (n, ...). For text, it has the next byte at each position, (n, context), and -1 after the end
            of a text. An autoencoder gives the reconstructed samples. A model trained with binary cross-entropy gives
            the probability of each label.

        Raises:
            InputError: if the samples have another shape, lack a column, or contain something that did not occur in the
                training data: an unknown word, or a missing value.

        Example:
            result = hpctrain.fit("job.toml", "training.epochs=1")  # data of 4 features
            trained = hpctrain.load_model(result.dir)
            labels = trained.predict(np.zeros((3, 4)))
        """
        predictions = self._decoding.predictions(self.outputs(samples))
        for row, text in enumerate(self._texts(samples)):
            predictions[row, len(text) :] = -1
        return predictions

    def draw(self, labels: Any, seed: int = 0) -> np.ndarray:
        """Generate samples with a model of `model.kind="gan"`.

        Args:
            labels: the class of each sample to generate, (n,). Each must be in `classes`.
            seed: the same seed gives the same samples.

        Returns:
            The samples, (n, ...), in the format of the training data.

        Raises:
            InputError: if a label is unknown, or the model is not a GAN.
        """
        wanted = np.asarray(labels)
        if self._draw is None:
            raise InputError('only a model with model.kind="gan" can draw samples')
        if unknown := sorted({*wanted.tolist()} - {*self.classes.tolist()}, key=str):
            raise InputError(f"unknown class {unknown[0]!r}; available: {', '.join(map(str, self.classes))}")
        prepare = self._prepare
        classes = np.eye(len(self.classes), dtype=prepare.transform.dtype)[prepare.targets.encode(wanted)]
        return self._decoding.samples(self._draw(classes, seed))

    def _raw(self, samples: Any) -> np.ndarray:
        """Samples in the shape that the model takes, before their preparation. Raises InputError if they do not fit."""
        shape = self._sample_shape
        if texts := self._texts(samples):
            return np.array([[*text.ljust(shape[0], b"\0")] for text in texts])
        model_shape = self._prepare.transform.shape
        if is_image_shape(model_shape) and (images := _listed(samples, _is_image)):
            legacy = legacy_reader(self._legacy_files)
            return np.stack([decode_image(one, model_shape, legacy, self._is_unchecked) for one in images])
        table = _named_columns(samples) if self.features else None
        what = 'samples without names of columns, as in {"column": [...]}' if self.features else "samples"
        marks = Marks(self._missing_marks)
        raw = as_numbers(what, samples) if table is None else self._columns(table, marks)
        if not raw.ndim or not is_joined(raw.shape[1:], shape):
            names = f": {shown(self.features)}" if self.features else ""
            raise InputError(
                f"the samples have shape {raw.shape}, but the model needs (n, {', '.join(map(str, shape))}){names}"
            )
        if marks.listed and table is None:
            raw = marks.in_numbers(self.features, raw.reshape(len(raw), len(self.features))).reshape(raw.shape)
        for note in notes_on_replaced(marks.replaced):
            say(f"hpctrain: {note}", file=sys.stderr)
        return channels_first(raw.reshape(len(raw), *shape)) if self._channels_last else raw

    def _texts(self, samples: Any) -> list[bytes]:
        """The bytes of samples that are texts; none for other samples. Raises InputError if one is too long."""
        given = _listed(samples, lambda sample: isinstance(sample, str | bytes)) if self._reads_text else []
        texts = [text.encode() if isinstance(text, str) else text for text in given]
        context = self._sample_shape[0]
        if (longest := max(map(len, texts), default=0)) > context:
            raise InputError(f"a text has {longest:,} bytes, but the model reads {context:,} (data.context): cut it")
        return texts

    def _columns(self, table: Mapping[str, Any], marks: Marks) -> np.ndarray:
        """(n, features) of 0 and 1 for features that are words of a column."""
        found = {name: _numbers_of_cells(name, table[name], marks) for name in self.features if name in table}
        for column in {name.removesuffix("[0]") for name in self.features if name not in found} & {*table}:
            found.update(_numbers_of_lists(column, table[column], self.features))
        words: dict[str, list[str]] = {}
        for name in self.features:
            if name not in found:
                words.setdefault(self._column_of(name, table), []).append(name)
        for column, names in words.items():
            ones = one_hot(
                column, table[column], [name.removeprefix(f"{column}=") for name in names], marks, self._ignores_unseen
            )
            found.update(zip(names, ones.T, strict=True))
        return np.stack([found[name] for name in self.features], axis=1)

    def _column_of(self, feature: str, table: Mapping[str, Any]) -> str:
        """The column and the word of a feature "column=word"; both may contain "=" themselves."""
        parts = feature.split("=")
        for end in range(1, len(parts)):
            if (column := "=".join(parts[:end])) in table:
                return column
        raise InputError(f'missing column "{parts[0].removesuffix("[0]")}"; the model needs {shown(self.features)}')


def load_model(
    run: str | Path = "",
    *,
    best: bool = False,
    ema: bool = True,
    task: Task | None = None,
    key_file: str | Path = "",
    public_key: str | Path | None = None,
    check: bool = True,
) -> Any:
    """Load the trained model of a run, from its newest complete checkpoint.

    The model is loaded on the CPU. Any process may call it alone, also without MPI.

    Args:
        run: a run directory, or the path of one checkpoint. It may also be the name of a job, which selects that job's
            newest run with a checkpoint. Default: the newest such run in `runs/`.
        best: whether to load the checkpoint that `checkpoint.keep_best` has kept, in place of the newest.
        ema: whether to load the moving average of the weights, if the run has one.
        task: the task that was trained. Pass it if `task.factory` cannot create that task, for example if you defined
            its class in a notebook, or trained it with arguments, as in `hpctrain.fit(MyTask(width=6))`.
        key_file: the key of an encrypted run. Default: the key that the environment names, or the key file that the run
            was given.
        public_key: if given, the run directory must have been signed by the owner of this key: see `verify_signature`.
        check: whether to warn if the model does not compute what it computed when it was saved. For this check, a
            task's `datasets()` is called. In a launch with several ranks, the check of a task is skipped, and a message
            says so.

    Returns:
        A `TrainedTask` for the run of a task, and otherwise a `TrainedModel`.

    Raises:
        InputError: if there is no such run, or if it is the run of your own loop. Export the weights of such a run with
            `hpctrain checkpoint export`.

    Example:
        task = Classifier()  # from the example of Task
        result = hpctrain.fit(task, "training.epochs=1")
        trained = hpctrain.load_model(result.dir, task=task)
        labels = trained.outputs(x).argmax(1)
    """
    run_dir, path = locate_run(run)
    if path and best:
        raise InputError(f"{run} is one checkpoint: omit best=True, or name its run directory")
    if public_key is not None:
        verify_signature(run_dir.path, public_key)
    run_dir = RunDir(run_dir.path, checkpoint_key(path.parent if path else run_dir.checkpoints, key_file))
    checkpoint, _ = read_checkpoint(run_dir, path or ("best" if best else "last"), Solo())
    record = record_of(run_dir, checkpoint)
    refuse_script(run_dir, record)
    if ema and checkpoint.names(EMA):
        say(f"hpctrain: load_model takes {describe_weights(checkpoint)}; ema=False takes the weights", file=sys.stderr)
    has_ema = bool(ema and checkpoint.names(EMA))
    check = check and record.job().has_canary
    if record.job().has_task:
        from hpctrain.train.canary.torch_alone import check_loaded_task
        from hpctrain.train.tasks.torch_trained_task import load_task

        job = with_present_paths(record).job()
        trained = load_task(job, checkpoint, task, ema=ema)
        if check:
            _warn(check_loaded_task(trained, checkpoint, job.task, job.model.factory, job.run.seed, has_ema=has_ema))
        return trained
    if task is not None:
        raise InputError(f"{run_dir.path} is not the run of a task: omit task=...")
    job, arrays = record.job(), trained_preparation(run_dir, record, checkpoint)
    weights = {name: partial(checkpoint.read, array) for name, array in weight_arrays(checkpoint, ema=ema).items()}
    decoding = Decoding.of(arrays, job.loss, job.reconstructs)
    prepare, features = decoding.prepare, tuple(arrays["features"].tolist())
    shape, outputs = prepare.transform.shape, prepare.targets.outputs
    sizes = {
        "input_shape": (prod(shape) + outputs,) if job.draws else shape,
        "num_outputs": prod(shape) if job.reconstructs else outputs,
        "seed": job.run.seed,
        "dtype": job.training.dtype,
    }
    load = _load_torch if job.model.engine == "torch" else _load_nn
    module, compute = load(job.model.model_copy(update={"noise": 0.0}), weights, sizes)
    if check and not (job.draws or job.model.noise):  # their evaluations add noise, which this model lacks
        probe: Probe = NoiseProbe(shape, arrays)
        if job.has_own_module:
            probe = Probe({}, why_skipped="load_model reads no training data")
        if job.model.factory:
            probe.origins = origins_of(module, job.model.factory)
        canary = Canary(probe, module, lambda batch: [SampleOutputs(batch.ids, compute(batch.inputs), None)])
        if finding := canary.check(checkpoint.state, has_ema=has_ema):
            _warn([finding.text])
    draw = _generator(module, job.model.engine) if job.draws else None
    shapes = decoding.sample_shape, decoding.target_shape, decoding.channels_last
    kinds = draw, decoding.is_binary, job.reads_text
    model = TrainedModel(module, checkpoint.step, features, prepare, compute, job.reconstructs, *shapes, *kinds)
    model = replace(model, _grids=GridRecord.from_arrays(arrays), _legacy_files=job.data.legacy_files is True)
    model = replace(model, _is_unchecked=job.data.is_unchecked)
    marks = trained_marks(job.data, arrays).setting
    return replace(model, _missing_marks=marks, _ignores_unseen=job.data.unseen_categories == "ignore")


def _warn(texts: Sequence[str]) -> None:
    for text in texts:
        say(one_line(f"hpctrain: load_model: {text}"), file=sys.stderr)


def _named_columns(samples: Any) -> dict[str, Any] | None:
    """The columns of a table by name, also if pandas has numbered them; None for an array without names.

    NumPy converts most tables to an array, but in the order of their own columns.
    """
    if isinstance(samples, list | tuple) and samples and all(isinstance(row, Mapping) for row in samples):
        common = (key for key in samples[0] if all(key in row for row in samples))
        return {str(key): [row[key] for row in samples] for key in common}
    if hasattr(samples, "keys"):
        keys = samples.keys()
        return {str(key): samples[key] for key in keys}
    names = getattr(samples, "column_names", None) or getattr(samples, "columns", None)  # of Arrow, of polars
    names = names or getattr(getattr(samples, "dtype", None), "names", None)
    return {name: np.asarray(samples[name]) for name in names} if names else None


def _listed(samples: Any, is_sample: Callable[[Any], bool]) -> list[Any]:
    """One sample or a sequence of them as a list; empty if they are of another kind."""
    if is_sample(samples):
        return [samples]
    is_sequence = isinstance(samples, list | tuple) or getattr(samples, "ndim", 0) == 1
    return [*samples] if is_sequence and all(map(is_sample, samples)) else []


def _is_image(sample: Any) -> bool:
    return isinstance(sample, str | Path) or hasattr(sample, "getpixel")


def _numbers_of_cells(column: str, cells: Any, marks: Marks) -> np.ndarray:
    """A column of numbers, in which words and the marks of missing values are read as in a file."""
    values = np.asarray(cells)
    if values.ndim == 1 and values.dtype.kind not in "buif":
        words = np.array(
            [cell if isinstance(cell, str) or not is_missing(str(cell)) else "" for cell in cells], np.str_
        )
        values = marks.in_words(column, words)
        marks.count(column, values[usual_marks_at(values)].tolist())
    numbers = as_numbers(f'column "{column}"', values)
    return marks.in_numbers([column], numbers[:, None])[:, 0] if numbers.ndim == 1 else numbers


def _numbers_of_lists(column: str, lists: Any, features: Sequence[str]) -> dict[str, np.ndarray]:
    """The features "column[0]", "column[1]", ... of a column of lists, which may be nested."""

    def flat(value: Any) -> list[Any]:
        value = value.as_py() if hasattr(value, "as_py") else value
        return [number for item in value for number in flat(item)] if isinstance(value, list | np.ndarray) else [value]

    names = [name for name in features if name.startswith(f"{column}[") and name[len(column) + 1 : -1].isdecimal()]
    rows = [flat(row) for row in lists]
    if others := {*map(len, rows)} - {len(names)}:
        raise InputError(f'column "{column}" has a list of {min(others):,} values, but the model needs {len(names):,}')
    return dict(zip(names, as_numbers(f'column "{column}"', rows).reshape(len(rows), len(names)).T, strict=True))


def _generator(module: Any, engine: str) -> Callable[[np.ndarray, int], np.ndarray]:
    """A function from classes, (n, classes) of 0 and 1, and a seed to samples in the form of model inputs."""
    (generator,) = (its.generator for its in module.modules() if hasattr(its, "generator"))
    if engine != "torch":
        from hpctrain.nn.dropout import key_dropout

        def draw(classes: np.ndarray, seed: int) -> np.ndarray:
            key_dropout(generator, seed, np.arange(len(classes)))
            return np.asarray(generator.forward_pass(classes)[0])

        return draw

    import torch

    from hpctrain.nn import torch_dropout

    def draw_by_torch(classes: np.ndarray, seed: int) -> np.ndarray:
        torch_dropout.key_dropout(generator, seed, np.arange(len(classes)))
        with torch.no_grad():
            return np.asarray(generator(torch.from_numpy(classes)))

    return draw_by_torch


def _load_torch(model: Model, weights: _Weights, sizes: dict[str, Any]) -> tuple[Any, Callable[..., np.ndarray]]:
    import torch

    module = build_torch(model, **sizes).eval()
    module.load_state_dict({name: torch.from_numpy(values()) for name, values in weights.items()})

    def compute(inputs: np.ndarray) -> np.ndarray:
        with torch.no_grad():
            return np.asarray(module(torch.from_numpy(inputs.copy())))

    return module, compute


def _load_nn(model: Model, weights: _Weights, sizes: dict[str, Any]) -> tuple[Any, Callable[..., np.ndarray]]:
    module = build_nn(model, np, **sizes)
    module.eval()
    arrays = {name: parameter.value for name, parameter in module.named_parameters()} | dict(module.named_buffers())
    for name in sorted(arrays.keys() | weights.keys()):
        saved, array = weights[name]() if name in weights else None, arrays.get(name)
        if saved is None or array is None or saved.shape != array.shape:
            raise ModelError(
                f'"{name}" is {"absent" if array is None else array.shape} in the model, but '
                f"{'absent' if saved is None else saved.shape} in its checkpoint: restore the code of {model.factory}"
            )
        array[...] = saved
    return module, lambda inputs: np.asarray(module.forward_pass(inputs)[0])
