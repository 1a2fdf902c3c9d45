"""Checks that all ranks have the same map-style data set. Samples are read from a shallow copy, or in a worker."""

from __future__ import annotations

from collections.abc import Mapping
from contextlib import suppress
from copy import copy, deepcopy
from functools import partial
from typing import Any

import numpy as np
import torch

from hpctrain.base.user_objects import copy_with
from hpctrain.checks.samples.torch_sample_digest import NUM_READS, SampleDigest, indices_checksum, read_fields
from hpctrain.collectives.group import Group
from hpctrain.errors import DataError
from hpctrain.run.loading.torch_sampler_state import GENERATORS

_LONGEST_COPIED = 4096
_DEEPEST = 6


def check_same_data(dataset: Any, world: Group, options: Mapping[str, Any], *, is_private: bool) -> None:
    """Raise DataError if the data set certainly differs between ranks. All ranks. `options` are those of its loader.

    No sample of private data is read, because neither its values nor the verdict would have noise.
    """
    if world.size == 1:
        return
    for num_reads in NUM_READS:
        samples = []
        if not is_private:
            with suppress(Exception):  # the loader reports a sample that cannot be read, if it ever needs it
                trial = dataset if options.get("num_workers") else _trial_copy(dataset, _DEEPEST, {})
                samples = read_fields(trial, options, num_reads)
        difference = _difference(dataset, SampleDigest(len(dataset), indices_checksum(dataset), samples), world)
        if not difference:
            return
    error = DataError(
        f"{difference}: give all ranks the whole data set. Make and split it with the same seed, as in "
        "random_split(..., generator=torch.Generator().manual_seed(0)), and sort lists of files. Inside the "
        "loops of a run, the global generators differ by replica"
    )
    error.is_everywhere = True
    raise error


def _difference(dataset: Any, digest: SampleDigest, world: Group) -> str:
    """Say how the first rank that differs from rank 0 does so; "" if none does. All ranks."""
    reference = world.rank_group.once(lambda: digest)
    for rank, reason in enumerate(world.comm.gather_objects(digest.difference(reference))):
        if reason:
            return f"the {type(dataset).__name__} of rank {rank} differs from that of rank 0 ({reason})"
    return ""


def _trial_copy(value: Any, depth: int, copies: dict[int, Any]) -> Any:
    """Return an object with the same data, whose counters, generators and lazily opened files are its own."""
    if isinstance(value, GENERATORS):
        return deepcopy(value)
    if id(value) in copies or not depth or isinstance(value, type | np.ndarray | torch.Tensor):
        return copies.get(id(value), value)
    inner = partial(_trial_copy, depth=depth - 1, copies=copies)
    if type(value) in (list, tuple, dict) and len(value) > _LONGEST_COPIED:
        copies[id(value)] = copy(value)
    elif type(value) in (list, tuple) or isinstance(value, dict):
        copies[id(value)] = copy_with(value, inner)
    elif hasattr(value, "__dict__") and type(value).__new__ is object.__new__:  # type: ignore[comparison-overlap]
        if hasattr(type(value), "__del__"):
            raise TypeError("a copy would close the files of the original")
        copies[id(value)] = object.__new__(type(value))  # first, because its parts may refer to it
        copy_with(value, inner, into=copies[id(value)])
    return copies.get(id(value), value)
