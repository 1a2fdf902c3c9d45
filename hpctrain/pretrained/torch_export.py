"""Exports a tuned model as a folder for `from_pretrained`."""

from __future__ import annotations

import json
import os
import shutil
from pathlib import Path
from typing import Any

from hpctrain.checkpoint.reader import Checkpoint
from hpctrain.errors import CheckpointError, InputError
from hpctrain.job.record import read_record
from hpctrain.pretrained.hub import quiet
from hpctrain.pretrained.torch_task import Classifier
from hpctrain.run_dir.moved_paths import with_present_paths
from hpctrain.run_dir.run_dir import RunDir
from hpctrain.train.tasks.torch_trained_task import load_task
from hpctrain.whole_file import why_not_written


def export_pretrained(checkpoint: Checkpoint, folder: Path, *, adapter: bool, ema: bool) -> str:
    """Write a new folder; returns what it holds. Raises InputError and CheckpointError.

    `adapter`: only that of LoRA, which is otherwise merged into the weights. `ema`: see `weight_arrays`.
    """
    run_dir = RunDir(Path(str(checkpoint.path)).resolve().parents[1])
    if not run_dir.job.exists():
        raise InputError(f"{checkpoint.path} is not in its run directory, whose {run_dir.job.name} names the model")
    job = with_present_paths(read_record(run_dir.job)).job()
    if not job.task.kind:
        raise InputError(f"--format pretrained needs a run with task.kind, which {run_dir.path} is not: omit it")
    if adapter and not job.model.lora:
        raise InputError(f"{run_dir.path} was trained without model.lora, so it has no adapter: omit --adapter")
    trained = load_task(job, checkpoint, None, ema=ema)
    model: Any = trained.module
    task: Any = trained.task
    with quiet():
        model = model.merge_and_unload() if job.model.lora and not adapter else model
        model.config.update(task.replaced_config)
        _write(folder, model, task)
    what = "the adapter" if adapter else "the model with its adapter merged" if job.model.lora else "the model"
    return f"{what}, and its {'image processor' if task.reads_images else 'tokenizer'}"


def _write(folder: Path, model: Any, task: Any) -> None:
    """The folder is complete, or does not exist."""
    from safetensors import SafetensorError

    partial = folder.with_name(f".{folder.name}.{os.getpid()}.partial")
    try:
        partial.mkdir(parents=True)
        model.save_pretrained(partial, **({"save_embedding_layers": False} if hasattr(model, "peft_type") else {}))
        task.preprocessor.save_pretrained(partial)
        if hasattr(model, "peft_type") and isinstance(task, Classifier):  # an adapter has no config of the model
            (partial / "labels.json").write_text(json.dumps(task.state_dict()["classes"]))
        if (generation := task.folder / "generation_config.json").exists() and not isinstance(task, Classifier):
            shutil.copyfile(generation, partial / generation.name)
        partial.rename(folder)
    except (OSError, SafetensorError) as error:
        why = why_not_written(error, folder) if isinstance(error, OSError) else error
        raise CheckpointError(f"cannot write {folder}: {why}") from error
    finally:
        shutil.rmtree(partial, ignore_errors=True)
