"""Checks that all ranks have the same map-style data set. It reads samples only to confirm a difference."""

from __future__ import annotations

from collections.abc import Callable, Mapping
from contextlib import suppress
from typing import Any

import numpy as np

from hpctrain.arrays.excerpts import spread
from hpctrain.arrays.nest import map_arrays
from hpctrain.base.notes import named_note
from hpctrain.checks.samples.sample_digest import Fields, SampleDigest, differing_fields, fields_of
from hpctrain.collectives.group import Group
from hpctrain.errors import DataError
from hpctrain.run.loading.local_reader import LocalReader, SampleRequest
from hpctrain.torch_support.loaded import from_torch
from hpctrain.torch_support.reachable import own_generators_kept

_NUM_READS = (1, 24)  # a difference counts only if it lasts: a random flip often falls the same way a few times
_NUM_SAMPLES = 6


def check_same_data(
    dataset: Any, world: Group, options: Mapping[str, Any], note: Callable[[str], None], *, with_content: bool = True
) -> None:
    """Raise DataError if the data set certainly differs between ranks. All ranks. `options` are those of its loader.

    Private data must be compared without content, because neither its values nor the verdict would have noise.
    """
    if world.size == 1:
        return
    digest = SampleDigest.of(dataset, with_content=with_content)
    reference = world.rank_group.once(lambda: digest)
    is_certain = digest.differs_in_indices(reference)
    reasons, certain = zip(*world.comm.gather_objects((digest.difference(reference), is_certain)), strict=True)
    if not any(reasons):
        return
    rank = next(rank for rank, reason in enumerate(reasons) if reason)
    difference = f"the {type(dataset).__name__} of rank {rank} differs from that of rank 0 ({reasons[rank]})"
    if not (any(certain) or all(_samples_differ(dataset, world, options, num_reads) for num_reads in _NUM_READS)):
        where = "in a worker" if options.get("num_workers") else "in each rank"
        text = f"{difference}, so {_NUM_SAMPLES} samples were read {where}, and they agree. If reading changes it"
        note(named_note("samples-read-to-compare", f"{text}, make these entries equal, or set run.checks=false"))
        return
    example = "np.random.default_rng(0)"
    if from_torch("Generator"):
        example = "random_split(..., generator=torch.Generator().manual_seed(0))"
    error = DataError(
        f"{difference}: give all ranks the whole data set. Make and split it with the same seed, as in {example}, "
        "and sort lists of files. Inside the loops of a run, the global generators differ by replica"
    )
    error.is_everywhere = True
    raise error


def _samples_differ(dataset: Any, world: Group, options: Mapping[str, Any], num_reads: int) -> bool:
    """Whether half of some samples do on any rank; fewer may be rare augmentations. All ranks."""
    samples = []
    with suppress(Exception), own_generators_kept(dataset):  # the loader reports a sample that cannot be read
        samples = _read_fields(dataset, options, num_reads)
    reference = world.rank_group.once(lambda: samples)
    num_different = sum(map(bool, map(differing_fields, samples, reference)))
    return any(world.comm.gather_objects(0 < len(samples) <= 2 * num_different))


def _read_fields(dataset: Any, options: Mapping[str, Any], num_reads: int) -> list[Fields]:
    """Read some samples under fixed seeds, and return the fields that were the same each time. Raises DataError."""
    reader = LocalReader(dataset, _fields_of_samples, seed=0, rank=0)
    if options.get("num_workers"):  # files that this process opened would be shared by all later workers
        from hpctrain.run.loading.torch_reader import SampleReader

        in_worker = {name: options.get(name) for name in ("worker_init_fn", "multiprocessing_context")}
        reader = SampleReader(dataset, _fields_of_samples, seed=0, rank=0, num_workers=1, **in_worker)
    indices = np.array(spread(len(dataset), _NUM_SAMPLES), np.int64)
    ((first, *others),) = reader.read([SampleRequest([indices] * num_reads, 0)])
    random_fields = set()
    for other in others:
        for sample, again in zip(first, other, strict=True):
            random_fields |= {name for name in sample if sample[name] != again.get(name)}
    return [{name: sample[name] for name in sample if name not in random_fields} for sample in first]


def _fields_of_samples(samples: list[Any]) -> list[Fields]:
    as_arrays = map_arrays(samples, np.asarray, lambda value: hasattr(value, "__array_interface__"))  # images of PIL
    return [fields_of([sample]) for sample in as_arrays]
