"""Checks for settings that are valid individually but not together. They do not read the data."""

from __future__ import annotations

from collections.abc import Iterator
from pathlib import Path

from pydantic import ValidationError

from hpctrain.base.fresh_files import afresh
from hpctrain.base.url import is_url
from hpctrain.job.composition import check_composition
from hpctrain.job.describe import expected, nearest, setting_facts, written
from hpctrain.job.fields import check_fields, check_without_fields
from hpctrain.job.optimizers import optimizers_with
from hpctrain.job.pretrained import check_mix, check_pretrained
from hpctrain.job.privacy_rules import check_privacy
from hpctrain.job.problem import Problem
from hpctrain.job.sections.conditions import TUNING_TASKS
from hpctrain.job.sections.facts import Effect, Trait
from hpctrain.job.sections.training import EarlyStopping
from hpctrain.job.settings import Job, Model, Task
from hpctrain.job.unused import is_set

# Sources that do not read files, and the source that is probably intended if a path is given.
_WITHOUT_FILES = {"digits": "csv", "stdlib": "text", "functions": "text", "burgers": "npy"}
_READ_TEXTS = {"lstm", "rnn", "transformer"}
_SOURCES_BY_ENDING = {
    ".npy": "npy",
    ".npz": "npy",
    ".csv": "csv",
    ".parquet": "parquet",
    ".h5": "hdf5",
    ".hdf5": "hdf5",
    ".nc": "hdf5",
    ".txt": "text",
    ".jsonl": "jsonl",
}
_WITHOUT_CLASS = ("causal_lm", "masked_lm", "seq2seq", "token_classification")


def check(job: Job) -> Iterator[Problem]:
    """All errors that do not depend on data and machine. Also checks that named files exist."""
    yield from _task(job)
    yield from check_fields(job) if job.task.forecasts_fields else check_without_fields(job)
    if job.task.is_tuning:
        yield from check_pretrained(job)
    if job.task.is_tuning or not job.has_task:
        yield from _data(job)
        yield from _split(job)
    if not job.has_task:
        yield from _model(job)
    if job.data.order == "chunks":
        yield from _chunks(job)
    yield from _evaluations(job)
    yield from _loss(job)
    yield from _optimizer(job)
    yield from _device(job)
    yield from _resume(job)
    yield from check_composition(job)
    yield from check_privacy(job)


def _task(job: Job) -> Iterator[Problem]:
    if job.task.options and not job.task.factory:
        text = "task.options are passed to task.factory, which is not set: set it, or omit the options"
        yield Problem(("task.options", "task.factory"), text)
    if not job.has_task:
        return
    for name in setting_facts():
        if is_replaced_by_task(name, job.task) and is_set(job, name):
            yield Problem((name, "task.factory"), f"{name} has no effect, because the task brings its own: omit it")


def is_replaced_by_task(name: str, task: Task) -> bool:
    """Whether a setting has no effect with this task, which brings its own data, model and loss."""
    facts = setting_facts()[name]
    if Trait.ANY_TASK in facts.traits or not (name.startswith(("data.", "model.")) or facts.effect is Effect.LOSS):
        return False
    kinds = facts.used_with.get("task.kind", ())
    if task.forecasts_fields:
        return Trait.FIELDS not in facts.traits and task.kind not in kinds
    if task.is_tuning:  # `unused.py` says so if the setting is for another kind of tuning
        return Trait.TUNING not in facts.traits and not any(kind in TUNING_TASKS for kind in kinds)
    return True


def _chunks(job: Job) -> Iterator[Problem]:
    data = job.data
    if job.task.forecasts_fields:
        if data.workers:
            text = "with data.order=chunks, each of data.workers would read and keep the same chunks: omit one of them"
            yield Problem(("data.order", "data.workers"), text)
    elif job.has_task:
        text = "data.order=chunks needs the chunks of a built-in source, but a task reads its own data: omit it"
        yield Problem(("data.order", "task.factory", "task.kind"), text)
    elif data.source not in ("hdf5", "parquet", "npy"):
        text = f'data.order=chunks is for hdf5, parquet and npy, but data.source is "{data.source}": omit it'
        yield Problem(("data.order", "data.source"), text)
    if not data.shuffle:
        text = "data.order=chunks is a way to shuffle, but data.shuffle is false: omit one of them"
        yield Problem(("data.order", "data.shuffle"), text)
    if data.partition in ("range", "random", "hash"):
        text = f"with data.order=chunks, ranks hold no fixed part of the data: omit data.partition={data.partition}"
        yield Problem(("data.order", "data.partition"), text)


def _data(job: Job) -> Iterator[Problem]:
    data = job.data
    if data.mix:
        yield from check_mix(job)
    elif data.source not in _WITHOUT_FILES and not data.path:
        yield Problem(("data.path", "data.source"), f'data.source is "{data.source}", but data.path is not set')
    if data.source == "jsonl" and not job.task.kind:
        text = 'data.source "jsonl" holds texts for a pretrained model: set task.kind, e.g. to "causal_lm"'
        yield Problem(("data.source", "task.kind"), text)
    if data.source == "conll" and not job.task.kind:
        text = 'data.source "conll" holds tagged words for a pretrained model: set task.kind to "token_classification"'
        yield Problem(("data.source", "task.kind"), text)
    for name, path in {"data.path": data.path, "data.test_path": data.test_path}.items():
        if path and data.source in _WITHOUT_FILES:
            source = _SOURCES_BY_ENDING.get(Path(path).suffix.lower(), _WITHOUT_FILES[data.source])
            text = (
                f'{name} is "{path}", but data.source "{data.source}" reads no files: set data.source, '
                f'e.g. to "{source}"'
            )
            yield Problem((name, "data.source"), text)
        elif path and not is_url(path) and not _exists(path):
            yield Problem((name,), f'{name} is "{path}", but there is no such file or folder (in {Path.cwd()})')
    predicts_no_values = job.predicts in ("classes", "inputs") or job.draws or job.reads_text
    predicts_no_values = predicts_no_values or job.loss == "binary_cross_entropy"
    if data.normalize_targets == "standard" and predicts_no_values:
        text = f'data.normalize_targets is "{data.normalize_targets}", but this job predicts no values: omit it'
        yield Problem(("data.normalize_targets", "training.loss", "model.kind"), text)


def _split(job: Job) -> Iterator[Problem]:
    data = job.data
    if data.split == "random":
        return
    if data.test_path or not data.test_fraction:
        reason = "nothing is held out with data.test_path or data.test_fraction=0: omit one of them"
    elif data.split == "stratified" and (job.task.kind in _WITHOUT_CLASS or data.source == "functions"):
        reason = "these texts cannot be split by class: omit it"
    elif data.split != "stratified" and not data.split_column:
        reason = f"data.split_column is not set: name the column with the {data.split} of each sample"
    elif data.packing is True:
        reason = "data.packing joins records of both sides in a sample: set data.packing=false"
    else:
        return
    yield Problem(("data.split",), f'data.split is "{data.split}", but {reason}')


def _model(job: Job) -> Iterator[Problem]:
    model = job.model
    if job.run.profile and model.engine != "torch":
        text = f'run.profile needs torch, but model.engine is "{model.engine}": use run.trace=true'
        yield Problem(("run.profile", "model.engine"), text)
    if model.options and not model.factory:
        text = "model.options are passed to model.factory, which is not set: set it, or omit the options"
        yield Problem(("model.options", "model.factory"), text)
    if not model.factory:
        yield from _built_in(job)


def _built_in(job: Job) -> Iterator[Problem]:
    """Settings that built-in models do not support; a user's own model may support them."""
    model, source = job.model, job.data.source
    if job.reads_text and model.kind not in _READ_TEXTS:
        text = f'model.kind is "{model.kind}", but data.source "{source}" is text: use model.kind "transformer"'
        yield Problem(("model.kind", "data.source"), text)
    if model.kind in ("cnn", "unet") and not model.channels:
        text = f'model.channels is [], but a {model.kind} needs a convolution: give widths, or set model.kind to "mlp"'
        yield Problem(("model.channels", "model.kind"), text)
    if model.kind == "autoencoder" and not job.reconstructs:
        text = f'an autoencoder reconstructs its inputs, but training.loss is "{job.training.loss}": omit it'
        yield Problem(("training.loss", "model.kind"), text)
    if model.kind == "autoencoder" and not model.hidden:
        text = "model.hidden is [], but an autoencoder needs a layer that is narrower than its inputs: give widths"
        yield Problem(("model.hidden", "model.kind"), text)
    if model.kind == "gan" and job.training.loss != "auto":
        text = f'model.kind "gan" has its own loss, but training.loss is "{job.training.loss}": omit it'
        yield Problem(("training.loss", "model.kind"), text)
    if (model.kind == "tree_lstm") != (source == "functions"):
        text = (
            f'model.kind is "{model.kind}", but data.source is "{source}": model.kind "tree_lstm" and data.source '
            '"functions" belong together'
        )
        yield Problem(("model.kind", "data.source"), text)
    if model.kind in ("lstm", "rnn") and not model.hidden:
        text = f"model.hidden is [], but an {model.kind} needs at least one layer: give its width"
        yield Problem(("model.hidden", "model.kind"), text)
    if job.reads_text and job.training.loss != "auto" and job.predicts != "classes":
        text = (
            f'training.loss is "{job.training.loss}", but a model of text predicts the next byte: use "cross_entropy"'
        )
        yield Problem(("training.loss", "model.kind"), text)
    if model.kind != "transformer":
        return
    if not job.reads_text:
        text = f'model.kind "transformer" reads text, but data.source is "{source}": use data.source "text" or "stdlib"'
        yield Problem(("model.kind", "data.source"), text)
    if model.width % model.heads:
        text = f"model.width is {model.width}, which is no multiple of model.heads={model.heads}: use {_nearby(model)}"
        yield Problem(("model.width", "model.heads"), text)
    if model.kv_heads and model.heads % model.kv_heads:
        fitting = max(its for its in range(1, model.kv_heads) if model.heads % its == 0)
        text = (
            f"model.heads is {model.heads}, which is no multiple of model.kv_heads={model.kv_heads}: use "
            f"model.kv_heads={fitting}"
        )
        yield Problem(("model.kv_heads", "model.heads"), text)


def _nearby(model: Model) -> str:
    """The nearest widths that are divisible by the number of heads."""
    below = model.width // model.heads * model.heads
    return f"{below} or {below + model.heads}" if below else f"{model.heads}"


def _evaluations(job: Job) -> Iterator[Problem]:
    """The names of metrics are checked when data and task are known."""
    training, name = job.training, "training.early_stopping"
    try:
        EarlyStopping.model_validate(training.early_stopping, strict=True)
    except ValidationError as error:
        for key in dict.fromkeys(str(entry["loc"][0]) for entry in error.errors()):
            if field := EarlyStopping.model_fields.get(key):
                text = f"{name}.{key} is {written(training.early_stopping[key])}, but must be {expected(field)}"
            else:
                text = f"{name} has no entry {key}; its entries: {', '.join(EarlyStopping.model_fields)}"
            yield Problem((name,), text)
    for key, is_used in {name: training.early_stopping, "schedule.name": job.schedule.name == "plateau"}.items():
        if is_used and not (training.evaluate_every or training.evaluate_every_steps):
            text = f"{key} needs evaluations, but training.evaluate_every is 0: set it to 1 or more"
            yield Problem((key, "training.evaluate_every"), text)
    for key, needed in (
        ("training.new_weights", "training.initial_weights"),
        ("training.initial_weights_key", "training.initial_weights"),
        ("model.pretrained_key", "model.pretrained"),
        ("checkpoint.best_mode", "checkpoint.keep_best"),
        ("checkpoint.keep_base", "model.lora"),
    ):
        if is_set(job, key) and not is_set(job, needed):
            yield Problem((key, needed), f"{key} only works with {needed}, which is not set: set it, or omit both")


def _loss(job: Job) -> Iterator[Problem]:
    targets = job.training.loss_targets
    if targets != "auto" and not job.has_own_loss:
        text = f'training.loss_targets is for your own loss, but training.loss is "{job.training.loss}": omit it'
        yield Problem(("training.loss_targets", "training.loss"), text)
    elif targets == "values" and job.reads_text:
        text = 'training.loss_targets is "values", but a model of text predicts the next byte, a class: omit it'
        yield Problem(("training.loss_targets", "data.source"), text)


def _optimizer(job: Job) -> Iterator[Problem]:
    name = job.optimizer.name
    if job.optimizer.is_own and job.model.engine == "torch":
        text = (
            f'optimizer.name is "{name}", but only model.engine numpy and cupy take your own class: for torch, return '
            "the optimizer from the method optimizer() of a task"
        )
        yield Problem(("optimizer.name", "model.engine"), text)
    if job.optimizer.options and not job.optimizer.is_own:
        text = f'optimizer.options are passed to your own class, but optimizer.name is "{name}": omit them'
        yield Problem(("optimizer.options", "optimizer.name"), text)
    for key in type(job.optimizer).model_fields:
        if job.optimizer.is_own and optimizers_with(key) and is_set(job, f"optimizer.{key}"):
            text = f'optimizer.{key} is not passed to your own class "{name}": set optimizer.options.{key} instead'
            yield Problem((f"optimizer.{key}", "optimizer.name"), text)
    if job.optimizer.name == "nesterov" and not job.optimizer.momentum:
        text = 'optimizer.momentum is 0, but optimizer.name "nesterov" needs it: set a value above 0, or use "sgd"'
        yield Problem(("optimizer.momentum", "optimizer.name"), text)


def _device(job: Job) -> Iterator[Problem]:
    wanted, engine = job.run.device, job.model.engine
    if wanted == "cuda" and engine == "numpy":
        text = 'run.device is "cuda", but model.engine "numpy" computes on the CPU: use engine "cupy" or "torch"'
        yield Problem(("run.device", "model.engine"), text)
    if wanted == "cpu" and engine == "cupy":
        text = 'run.device is "cpu", but model.engine "cupy" computes on a GPU: use engine "numpy" or "torch"'
        yield Problem(("run.device", "model.engine"), text)
    if job.training.cuda_graph is True:
        yield Problem(
            ("training.cuda_graph",),
            "training.cuda_graph is true, but this release cannot replay steps, because no real GPU has confirmed "
            'their capture: use "auto" or false',
        )


def _resume(job: Job) -> Iterator[Problem]:
    resume = job.run.resume
    if resume not in ("no", "auto") and not _exists(resume):
        meant = nearest(resume, ["no", "auto"])
        hint = f'did you mean "{meant}"?' if meant else f"there is none in {Path.cwd()}"
        text = f'run.resume is "{resume}", but must be "no", "auto" or the path of a checkpoint ({hint})'
        yield Problem(("run.resume",), text)


def _exists(path: str) -> bool:
    try:
        return afresh(path).exists()
    except OSError:  # a name that is too long, or a folder that may not be looked into
        return False
