"""A digest of a task's validation data, by which a resumed run sees whether they are the same."""

from __future__ import annotations

import numpy as np
import torch

from hpctrain.errors import DataError
from hpctrain.run.loading.torch_checksum import checksum
from hpctrain.run.loading.torch_user_state import state_kept
from hpctrain.torch_support.tracing.torch_pytree import tensors_in
from hpctrain.train.tasks.torch_task_samples import TaskSamples
from hpctrain.train.tasks.torch_task_stream import TaskStream

_NUM_SAMPLES = 4


def samples_digest(samples: TaskSamples) -> str:
    """The number of samples, and a checksum of a few of them if reading them twice gives the same values."""
    if isinstance(samples, TaskStream) and samples.is_divided:
        return "divided stream"  # its samples depend on the number of ranks
    try:
        with state_kept([samples.reader.dataset]):
            first = _checksum_of_some(samples)
            second = _checksum_of_some(samples)
    except DataError:  # the evaluation reports it
        return str(len(samples))
    if first != second:
        return str(len(samples))
    return f"{len(samples)}-{first:x}"


def _checksum_of_some(samples: TaskSamples) -> int:
    """Only tensors count, because texts may be paths."""
    total = 0
    for number in np.linspace(0, len(samples) - 1, _NUM_SAMPLES, dtype=np.int64):
        for tensor in tensors_in(samples.batch(np.array([number]), 1).collated):
            # The last bits of computed values may depend on the processor.
            rounded = tensor.to(torch.bfloat16) if tensor.is_floating_point() else tensor
            total = checksum(rounded, total)
    return total
