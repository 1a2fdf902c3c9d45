"""Exports a tuned model as a folder for `from_pretrained`, with one weight in memory at a time."""

from __future__ import annotations

import json
import os
import shutil
from collections import defaultdict
from collections.abc import Callable, Mapping
from functools import partial
from pathlib import Path
from typing import Any

import numpy as np
import torch

from hpctrain.arrays.freed_memory import returning_freed_memory
from hpctrain.arrays.library import dtype_name
from hpctrain.base.whole_file import why_not_written
from hpctrain.checkpoint.reader import Checkpoint
from hpctrain.checkpoint.tensor_file import encode_tensors
from hpctrain.errors import CheckpointError, InputError
from hpctrain.job.record import read_record
from hpctrain.pretrained.hub import has_transformers_4, quiet
from hpctrain.pretrained.torch_lazy_tensor import LazyTensor, Recent, values_of
from hpctrain.pretrained.torch_task import Classifier
from hpctrain.run_dir.moved_paths import with_present_paths
from hpctrain.run_dir.run_dir import RunDir
from hpctrain.torch_support.tracing.torch_deferred_init import deferred_values, is_deferred
from hpctrain.train.tasks.torch_trained_task import load_task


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
    trained = load_task(job, checkpoint, None, ema=ema, deferred=True)
    model: Any = trained.module
    task: Any = trained.task
    with quiet():
        model.config.update(task.replaced_config)
        save = partial(model.save_pretrained, save_embedding_layers=False) if adapter else partial(_save_merged, model)
        _write(folder, save, task, adapter=adapter)
    what = "the adapter" if adapter else "the model with its adapter merged" if job.model.lora else "the model"
    return f"{what}, and its {'image processor' if task.reads_images else 'tokenizer'}"


@returning_freed_memory()
def _save_merged(model: Any, folder: Path) -> None:
    """Like `merge_and_unload` and `save_pretrained`, which need all weights in memory."""
    adapters: Mapping[torch.Tensor, list[Any]] = defaultdict(list)
    if hasattr(model, "peft_type"):
        for layer in model.modules():
            if hasattr(type(layer), "get_delta_weight"):
                adapters[layer.get_base_layer().weight].append(layer)
                layer.merge = lambda **_: None  # left to `merged`
        model = model.merge_and_unload()  # unload() would drop a trained head

    @torch.no_grad()
    def merged(weights: torch.Tensor) -> torch.Tensor:
        values = deferred_values(weights) if is_deferred(weights) else weights.detach()
        return sum((layer.get_delta_weight("default") for layer in adapters[weights]), values)

    names = _untied_names(model).difference(model._keys_to_ignore_on_save or ())
    lazy: dict[str, torch.Tensor] = {
        name: LazyTensor.of(weights.shape, weights.dtype, partial(merged, weights))
        for name, weights in model.state_dict(keep_vars=True).items()
        if name in names
    }
    model.save_pretrained(folder, state_dict={})
    if not has_transformers_4():  # whose models have their weights as the files have them
        from transformers.core_model_loading import revert_weight_conversion

        lazy = revert_weight_conversion(model, lazy)
    recent: Recent = {}
    arrays = {name: _LazyValues(tensor, recent) for name, tensor in lazy.items()}
    with (folder / "model.safetensors").open("wb") as file:
        file.writelines(encode_tensors(arrays))


def _untied_names(model: Any) -> set[str]:
    """The keys of the model's `state_dict`, with only one for each tied weight."""
    if has_transformers_4():
        every_name = dict(model.named_parameters(remove_duplicate=False)).keys()
        repeated = every_name - dict(model.named_parameters()).keys()
        return set(model.state_dict()) - repeated
    from transformers.modeling_utils import remove_tied_weights_from_state_dict

    return set(remove_tied_weights_from_state_dict(model.state_dict(), model))


class _LazyValues:
    """Implements `Values`: they are in memory from the request for their first rows to that for their last ones."""

    def __init__(self, tensor: torch.Tensor, recent: Recent) -> None:
        self.shape, self.dtype = tuple(tensor.shape), np.dtype(dtype_name(tensor.dtype))
        self._compute = partial(values_of, tensor, recent)
        self._values: np.ndarray | None = None

    def __getitem__(self, rows: Any) -> np.ndarray:
        values = self._compute().numpy() if self._values is None else self._values
        self._values = values if self.shape and rows.stop < self.shape[0] else None
        return np.asarray(values[rows])


def _write(folder: Path, save: Callable[[Path], None], task: Any, *, adapter: bool) -> None:
    """The folder is complete, or does not exist."""
    from safetensors import SafetensorError

    unfinished = folder.with_name(f".{folder.name}.{os.getpid()}.partial")
    try:
        unfinished.mkdir(parents=True)
        save(unfinished)
        task.preprocessor.save_pretrained(unfinished)
        if adapter and isinstance(task, Classifier):  # an adapter has no config of the model
            (unfinished / "labels.json").write_text(json.dumps(task.state_dict()["classes"]))
        if (generation := task.folder / "generation_config.json").exists() and not isinstance(task, Classifier):
            shutil.copyfile(generation, unfinished / generation.name)
        unfinished.rename(folder)
    except (OSError, SafetensorError) as error:
        why = why_not_written(error, folder) if isinstance(error, OSError) else error
        raise CheckpointError(f"cannot write {folder}: {why}") from error
    finally:
        shutil.rmtree(unfinished, ignore_errors=True)
