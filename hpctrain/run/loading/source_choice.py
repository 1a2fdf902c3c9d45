"""Chooses the source of batches for a data set and the arguments of a loader."""

from __future__ import annotations

from collections.abc import Callable, Mapping
from numbers import Integral
from typing import TYPE_CHECKING, Any

from hpctrain.errors import DataError, SettingsError
from hpctrain.run.loading.batch_source import BatchReader, BatchSource, IndexedSource
from hpctrain.run.loading.dataset_kinds import is_stream, stated_length
from hpctrain.run.loading.local_reader import OPTIONS, Collate, LocalReader
from hpctrain.run.loading.sample_costs import SampleCosts
from hpctrain.run.loading.table import ArrayTable, TableReader, is_table
from hpctrain.torch_support.loaded import from_torch, is_torch_installed

if TYPE_CHECKING:
    from hpctrain.collectives.group import Group
    from hpctrain.run.loading.torch_sampler_passes import SamplerPasses

_OWN_ARGUMENTS = ("shuffle", "divided", "drop_last", "collate", "sampler", "batch_sampler", "cost")


def readable_dataset(dataset: Any, batch_size: Any, options: Mapping[str, Any], *, is_private: bool) -> Any:
    """Return an `ArrayTable` for a table, and else the data set. `options`: the script's, for `batch_source`.

    Raises SettingsError for what needs torch, if the loader reads without it, and DataError.
    """
    samplers = [name for name in ("sampler", "batch_sampler") if options[name] is not None]
    # Options with their defaults, such as num_workers=0, ask for nothing.
    of_torch = samplers + [name for name in (*OPTIONS, "worker_init_fn") if options.get(name)]
    of_torch += sorted(options.keys() - {*OPTIONS, "worker_init_fn", *_OWN_ARGUMENTS})
    has_collate = options["collate"] is not None

    has_torch = bool(from_torch("Tensor"))
    if is_table(dataset, batch_size, has_collate=has_collate, has_sampler=bool(samplers), has_torch=has_torch):
        if isinstance(dataset, tuple) and isinstance(dataset[0], from_torch("Tensor")):
            from torch.utils.data import TensorDataset

            return TensorDataset(*ArrayTable(dataset).columns)  # which compares their lengths
        if has_collate:
            of_torch.append("collate_fn")
        if of_torch:
            raise SettingsError(
                f"a loader of a table takes the rows of each array at once, and has no argument {of_torch[0]}: omit "
                "it, or pass a Dataset of torch. A table takes shuffle, drop_last and cost"
            )
        if is_private:
            raise SettingsError("privacy needs a Dataset of torch: put the arrays into a TensorDataset")
        return ArrayTable(dataset)

    if is_torch_installed():
        return dataset
    if is_stream(dataset):
        raise SettingsError(
            f"the {type(dataset).__name__} is a stream, which the loader reads only with torch: install torch, or "
            "pass a tuple of arrays, or a data set with __len__ and __getitem__"
        )
    if of_torch:
        raise SettingsError(
            f"torch is not installed, and without it the loader has no argument {of_torch[0]}: omit it, or install "
            "torch. Without torch, the loader takes shuffle, drop_last, cost and collate_fn"
        )
    return dataset


def batch_source(
    dataset: Any,
    batch_size: Any,
    *,
    seed: int,
    world: Group,
    note: Callable[[str], None],
    shuffle: bool | None,
    divided: bool,
    drop_last: bool,
    collate: Callable[[list[Any]], Any] | None,
    sampler: Any = None,
    batch_sampler: Any = None,
    cost: Any = None,
    is_private: bool = False,
    may_repeat: bool = True,
    **options: Any,
) -> BatchSource:
    """See `Run.loader`; `dataset` is from `readable_dataset`. All ranks. Raises SettingsError and DataError."""
    check_sampling(dataset, sampler, batch_sampler, cost, is_private=is_private)
    has_sampler = sampler is not None or batch_sampler is not None
    if has_sampler and shuffle:
        raise SettingsError("a sampler chooses the order of the samples: omit shuffle=True")
    if batch_sampler is not None:
        if batch_size not in (None, 1) or drop_last:  # 1 is the default of DataLoader
            raise SettingsError("batch_sampler chooses the size of each batch: omit batch_size and drop_last")
    elif isinstance(batch_size, bool) or not isinstance(batch_size, Integral) or batch_size < 1:
        raise SettingsError(f"batch_size is {batch_size!r}, but must be the number of samples of all ranks in a step")
    name, common = type(dataset).__name__, {"seed": seed, "rank": world.rank, **options}
    if is_stream(dataset):
        from hpctrain.run.loading.torch_stream_source import StreamSource

        if shuffle:
            note(f"shuffle=True has no effect on the {name}: a stream is read in its own order")
        divided = divided or getattr(dataset, "divided", False) is True
        of_stream: dict[str, Any] = {"drop_last": drop_last, "divided": divided, "may_repeat": may_repeat}
        return StreamSource(dataset, int(batch_size), collate, world, note=note, **of_stream, **common)
    if divided:
        raise SettingsError(
            f"divided=True is for an IterableDataset: each rank reads only its samples of a {name} anyway"
        )
    # Only a sampler can do without the length of the data set.
    length = stated_length(dataset) if has_sampler and hasattr(dataset, "__getitem__") else num_samples_of(dataset)
    costs = None if cost is None else SampleCosts(cost, length)
    if has_sampler:
        from hpctrain.run.loading.torch_reader import SampleReader
        from hpctrain.run.loading.torch_sampler_source import SamplerSource

        sample_reader = SampleReader(dataset, collate, **common)
        passes = sampler_passes(dataset, sampler, batch_sampler, batch_size, seed=seed, note=note, drop_last=drop_last)
        passes.agree(world)
        samples = "samples" if length is None else f"{length:,} samples"
        batches = "batches" if sampler is None else f"{'full ' * drop_last}batches of {batch_size:,}"
        description = f"{samples} in {batches} from a {passes.name}"
        return SamplerSource(sample_reader, passes, description, costs, sampler, passes.batch_sampler)
    shuffle = shuffle is None or shuffle
    reader = _reader(dataset, collate, **common)
    source = IndexedSource(reader, num_samples_of(dataset), int(batch_size), seed, shuffle, drop_last, costs=costs)
    if not source.length:
        raise DataError(f"the {name} gives no batch: it has {source.description}")
    return source


def _reader(dataset: Any, collate: Collate | None, *, seed: int, rank: int, **options: Any) -> BatchReader:
    if isinstance(dataset, ArrayTable):
        return TableReader(dataset)
    if not is_torch_installed():
        return LocalReader(dataset, collate, seed=seed, rank=rank)
    from hpctrain.run.loading.torch_reader import SampleReader

    return SampleReader(dataset, collate, seed=seed, rank=rank, **options)


def check_sampling(dataset: Any, sampler: Any, batch_sampler: Any, cost: Any, *, is_private: bool) -> None:
    """Raise SettingsError if these arguments of a loader cannot be honoured."""
    if sampler is not None and batch_sampler is not None:
        raise SettingsError("the loader got both sampler and batch_sampler: pass one of them")
    for name, value in {"sampler": sampler, "batch_sampler": batch_sampler, "cost": cost}.items():
        if value is None:
            continue
        if is_stream(dataset):
            raise SettingsError(f"{name} needs indices, but the {type(dataset).__name__} is a stream: omit {name}")
        if is_private:
            raise SettingsError(f"privacy draws and divides each batch itself, by Poisson sampling: omit {name}")
        if name != "cost" and (isinstance(value, type) or not hasattr(value, "__iter__")):
            raise SettingsError(f"{name} is a {type(value).__name__}: pass a Sampler of torch, or a list")


def sampler_passes(
    dataset: Any,
    sampler: Any,
    batch_sampler: Any,
    batch_size: int,
    *,
    seed: int,
    note: Callable[[str], None],
    drop_last: bool = False,
) -> SamplerPasses:
    """Return the passes of whichever of the two samplers is given. Raises SettingsError."""
    from torch.utils.data import BatchSampler

    from hpctrain.run.loading.torch_sampler_passes import SamplerPasses

    if sampler is None:
        return SamplerPasses(batch_sampler, dataset, type(batch_sampler).__name__, seed, note)
    batches = BatchSampler(sampler, int(batch_size), bool(drop_last))
    return SamplerPasses(batches, dataset, type(sampler).__name__, seed, note)


def num_samples_of(dataset: Any) -> int:
    """Raises DataError unless it is a map-style data set."""
    if not (hasattr(dataset, "__len__") and hasattr(dataset, "__getitem__")):
        advice = "pass its dataset" if hasattr(dataset, "dataset") else "it needs __len__ and __getitem__, or __iter__"
        raise DataError(f"a {type(dataset).__name__} is no Dataset of torch: {advice}")
    return len(dataset)
