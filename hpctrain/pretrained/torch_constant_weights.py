"""Decides which weights of a job with LoRA are constants: they need no float32 copy, and no place in checkpoints."""

from __future__ import annotations

from pathlib import Path
from typing import Any, Protocol

import torch

from hpctrain.checkpoint.frozen_base import copy_name, file_hashes, weight_hashes
from hpctrain.errors import ModelError
from hpctrain.job.settings import Job
from hpctrain.run.run import Run
from hpctrain.torch_support.tracing.torch_deferred_init import materialize_as

_SIXTEEN_BITS = {"bf16_mixed": torch.bfloat16, "fp16_mixed": torch.float16}


class BaseFiles(Protocol):
    """The part of a `PretrainedTask` that knows the files of its model."""

    folder: Path
    commit: str
    saved_base: Any
    unchanged_weights: dict[str, Any]

    def model_files(self) -> list[str]:
        """Return their names."""


def hold_constants(task: BaseFiles, module: torch.nn.Module, job: Job, run: Run, *, is_trial: bool) -> dict[str, Any]:
    """Prepare the undistributed module of a `PretrainedTask`. All ranks.

    Returns the entry that `checkpoint/frozen_base.py` describes; nothing if checkpoints must hold all weights.
    """
    parameters = {f"model/{name}": weights for name, weights in module.named_parameters(remove_duplicate=False)}
    arrays = {
        f"model/{name}": {"shape": [*parameters[f"model/{name}"].shape], "tensors": tensors}
        for name, tensors in task.unchanged_weights.items()
    }
    entry = {}
    if not is_trial:  # which saves nothing
        entry = _describe(task, arrays, job, run)
        arrays = entry["arrays"]
    if job.training.precision in _SIXTEEN_BITS:
        for name in arrays:
            materialize_as(parameters[name], _SIXTEEN_BITS[job.training.precision])
    return entry if arrays else {}


def _describe(task: BaseFiles, arrays: dict[str, Any], job: Job, run: Run) -> dict[str, Any]:
    ranks = run.session.world.ranks
    saved = task.saved_base or {"files": {}, "arrays": {}}
    files = saved["files"]  # a resumed run has compared them
    if run.checkpoint is None:
        files = file_hashes(task.folder, ranks.once(task.model_files), ranks)
        if not all(ranks.gather(files == ranks.once(lambda: files) and all(files.values()))):
            raise ModelError(
                f'model.pretrained "{job.model.pretrained}" must have the same readable files on all nodes'
            )
    if run.checkpoint is not None or job.training.initial_weights:
        # Loaded weights replace those of the files, so only those stay constants that are known to be the same.
        is_same = weight_hashes(files) == weight_hashes(saved["files"])
        arrays = {name: array for name, array in arrays.items() if is_same and saved["arrays"].get(name) == array}
    if not arrays:
        unused = ", and checkpoint.keep_base has no effect" if job.checkpoint.keep_base else ""
        reason = "which may differ from the files of model.pretrained"
        if not task.unchanged_weights:
            reason = "which are small, or converted when they are read"
        run.note(f"checkpoints hold the frozen weights, {reason}{unused}")
    folders = [task.folder.resolve()]
    if job.checkpoint.keep_base:
        folders.append(run.dir.resolve() / copy_name(files))
    return {
        "name": job.model.pretrained,
        "commit": task.commit,
        "folders": [*map(str, folders)],
        "files": files,
        "dtype": job.training.dtype,
        "arrays": arrays,
    }
