"""Exports the model of a task as a folder for `from_pretrained` of transformers or peft."""

from __future__ import annotations

import json
import os
import shutil
from collections.abc import Iterator, Sequence
from contextlib import contextmanager
from functools import partial
from pathlib import Path
from typing import Any

import torch

from hpctrain.base.printable import one_line, say
from hpctrain.base.whole_file import read_json_object, why_not_written
from hpctrain.checkpoint.reader import Checkpoint
from hpctrain.checkpoint.weights import EMA
from hpctrain.errors import CheckpointError, DataError, InputError
from hpctrain.job.settings import Job
from hpctrain.pretrained.hub import quiet
from hpctrain.pretrained.torch_classifier import Classifier
from hpctrain.pretrained.torch_export_weights import save_merged
from hpctrain.pretrained.torch_generate import end_tokens
from hpctrain.pretrained.torch_task import PretrainedTask
from hpctrain.torch_support.torch_eager import uncompiled
from hpctrain.train.canary.enforce import enforce_canary
from hpctrain.train.canary.torch_alone import canary_alone
from hpctrain.train.task import Task
from hpctrain.train.tasks.find_task import check_arguments, create_task
from hpctrain.train.tasks.kinds import task_class
from hpctrain.train.tasks.torch_task_data import TaskData
from hpctrain.train.tasks.torch_task_model import seeded
from hpctrain.train.tasks.torch_trained_task import load_task

_PREPROCESSORS = ("preprocessor", "processor", "image_processor", "tokenizer")  # attributes of a task


def export_pretrained(
    job: Job,
    checkpoint: Checkpoint,
    folder: Path,
    *,
    settings: Sequence[str],
    adapter: bool,
    ema: bool,
    dtype: str,
    max_shard_size: str,
) -> str:
    """Write a new folder, with the options of the command; returns what it holds. Raises HpctrainError."""
    is_accepted = any(setting.startswith("data.changed") for setting in settings) and job.data.changed == "accept"
    data = None if task_class(job.task) else _data_of_user_task(job, checkpoint, settings)
    changed = "accept" if is_accepted else "refuse"
    trained = load_task(job, checkpoint, data.task if data else None, ema=ema, deferred=not data, changed=changed)
    model: Any = uncompiled(trained.module)
    task = trained.task
    tuned = task if isinstance(task, PretrainedTask) else None
    _check_model(model, adapter=adapter)
    if tuned:
        for note in tuned.report:
            _note(note)
    if job.has_canary:
        canary, has_ema = canary_alone(trained, data, job.task), bool(ema and checkpoint.names(EMA))
        enforce_canary(canary, checkpoint.state, settings, _note, has_ema=has_ema, is_accepted=is_accepted)
    what = "the model with its adapter merged" if hasattr(model, "peft_type") else "the model"
    if dtype == "stored":
        dtype = _stored_dtype(tuned.folder) if tuned else ""
    with quiet(), _new_folder(folder) as draft:
        if tuned:
            model.config.update(tuned.replaced_config)
        if adapter:
            what = "the adapter"
            if tuned:
                _note_base_of_adapter(job, tuned)
            model.save_pretrained(draft, save_embedding_layers=False if tuned else "auto")
        else:
            what += f" in {dtype}" * bool(dtype)
            save_merged(model, draft, getattr(torch, dtype, None), max_shard_size)
        for name in _PREPROCESSORS:
            preprocessor: Any = getattr(task, name, None)
            if hasattr(preprocessor, "save_pretrained"):
                preprocessor.save_pretrained(draft)
                what += f", and its {'tokenizer' if hasattr(preprocessor, 'get_vocab') else 'processor'}"
        if adapter and isinstance(task, Classifier):  # an adapter has no config of the model
            (draft / "labels.json").write_text(json.dumps(task.state_dict()["classes"]))
        if tuned and model.can_generate():
            _write_generation_config(tuned, model, draft / "generation_config.json")
    return what


def _note(text: str) -> None:
    say(one_line(f"note: {text}"))


def _data_of_user_task(job: Job, checkpoint: Checkpoint, settings: Sequence[str]) -> TaskData:
    """Tasks find their classes and their vocabulary in `datasets`."""
    seed = job.run.seed
    task: Task = seeded(seed, partial(create_task, job))
    for note in check_arguments(task, job, checkpoint.state, settings):
        _note(note)
    try:
        data: TaskData = seeded(seed, partial(TaskData.of, task, seed=seed, rank=0, workers=0, prefetch=0))
    except OSError as error:
        raise DataError(f"datasets() of the task runs before model(), and cannot read its data: {error}") from error
    return data


def _check_model(model: Any, *, adapter: bool) -> None:
    """Raise InputError if the folder would not hold what was trained."""
    from transformers import PreTrainedModel

    is_adapted = hasattr(model, "peft_type")
    base = model.get_base_model() if is_adapted else model
    if not isinstance(base, PreTrainedModel) or (hasattr(base, "peft_config") and not is_adapted):
        raise InputError(
            "--format pretrained needs a plain model of transformers, or the result of get_peft_model() for one, which "
            f"this {type(base).__name__} is not: omit it"
        )
    if adapter and not is_adapted:
        raise InputError("the run was trained without model.lora or peft, so it has no adapter: omit --adapter")
    if not is_adapted:
        return
    from peft import get_peft_model_state_dict

    if model.active_peft_config.is_prompt_learning or not hasattr(model, "merge_and_unload"):
        if not adapter:
            raise InputError("peft cannot merge this kind of adapter into the weights: use --adapter")
    elif adapter:
        saved = get_peft_model_state_dict(model, adapter_name=model.active_adapter, save_embedding_layers=False)
        addresses = {tensor.data_ptr() for tensor in saved.values()}
        for name, weights in model.named_parameters():
            if weights.requires_grad and weights.data_ptr() not in addresses and model.active_adapter not in name:
                raise InputError(f"{name} was trained, but is no part of the adapter: omit --adapter")


def _note_base_of_adapter(job: Job, task: PretrainedTask) -> None:
    if options := sorted(job.model.options.keys() - task.replaced_config):
        say(f"note: an adapter does not hold model.options: pass {', '.join(options)} to from_pretrained() too")
    if not task.commit and Path(job.model.pretrained).resolve() != task.folder.resolve():
        say(f'note: the adapter names "{job.model.pretrained}" as its base, but needs the model in {task.folder}')


def _stored_dtype(folder: Path) -> str:
    config = read_json_object(folder / "config.json") or {}
    dtype = config.get("dtype") or config.get("torch_dtype")
    return str(dtype) if dtype in ("bfloat16", "float16") else "float32"


def _write_generation_config(task: PretrainedTask, model: Any, path: Path) -> None:
    """Keep the settings of the pretrained model, and stop at the tokens with which training has ended its answers."""
    config = read_json_object(task.folder / path.name) or {**model.generation_config.to_diff_dict(), "use_cache": True}
    config.pop("_from_model_config", None)  # with it, transformers may take the end token from config.json again
    if ends := end_tokens(task.preprocessor, task.folder):
        config["eos_token_id"] = ends if len(ends) > 1 else ends[0]
    path.write_text(json.dumps(config, indent=2))


@contextmanager
def _new_folder(folder: Path) -> Iterator[Path]:
    """Context with a draft of the folder, which afterwards is complete, or does not exist."""
    from safetensors import SafetensorError

    unfinished = folder.with_name(f".{folder.name}.{os.getpid()}.partial")
    try:
        unfinished.mkdir(parents=True)
        yield unfinished
        unfinished.rename(folder)
    except (OSError, SafetensorError) as error:
        why = why_not_written(error, folder) if isinstance(error, OSError) else error
        raise CheckpointError(f"cannot write {folder}: {why}") from error
    finally:
        shutil.rmtree(unfinished, ignore_errors=True)
