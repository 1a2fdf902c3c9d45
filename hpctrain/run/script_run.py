"""`ScriptRun`: the half of `Run` that only a script's own loop uses. `Run` documents its methods."""

from __future__ import annotations

from collections.abc import Callable, Sequence
from dataclasses import replace
from typing import Any

import numpy as np

from hpctrain.arrays.library import package_of
from hpctrain.errors import ModelError, SettingsError
from hpctrain.parallel.checks.check_interval import next_check
from hpctrain.parallel.checks.counted_samples import do_samples_count
from hpctrain.run.batch_gather import array_gather
from hpctrain.run.batch_sums import array_mean, array_sum, without_masked
from hpctrain.run.draws.script_draws import ScriptDraws
from hpctrain.run.loader import RunLoader
from hpctrain.run.loading.batch_source import LoadedBatch
from hpctrain.run.loading.local_reader import LocalReader
from hpctrain.run.loading.source_choice import batch_source, readable_dataset
from hpctrain.run.loading.table import ArrayTable
from hpctrain.run.replica_place import ReplicaPlace
from hpctrain.run.reports import RunReports
from hpctrain.run.run_state import RunState
from hpctrain.run.saving.keep_best import BestCheckpoint
from hpctrain.run.script_loop import ScriptLoop
from hpctrain.run.step_end import StepEnd
from hpctrain.torch_support.loaded import is_torch_installed


class ScriptRun:
    """`divisors`: the sum of those of `mean`; NaN after invalid weights on a GPU."""

    def __init__(self, run: RunState, reports: RunReports, step_end: StepEnd) -> None:
        # A resumed run keeps its step and its seed.
        if run.checkpoint:
            run.num_steps = run.checkpoint.step
            seed, asked = run.checkpoint.state.get("seed", run.seed), run.settings.run
            if "seed" in asked.model_fields_set and seed != asked.seed:
                raise SettingsError(
                    f"the run was begun with seed {seed}, and cannot be continued with seed {asked.seed}: restore it, "
                    "or start again in another directory"
                )
            run.settings = replace(run.settings, run=asked.model_copy(update={"seed": seed}))
        if run.settings.checkpoint.keep_best:
            step_end.watch_best(BestCheckpoint(run.settings.checkpoint, run.run_dir, run.world.comm))

        self._run = run
        self.loop = ScriptLoop(run, reports, step_end)
        self._place = ReplicaPlace(run.world, self.loop.models.synchronizers)
        self.divisors: Any = 0.0
        self._num_losses = 0  # calls of `mean`
        self._next_check = 1  # the call that compares the losses of a replica's ranks
        self._means: dict[tuple[type, type], Callable[..., tuple[Any, Any]]] = {}  # by the types of values and weights
        self._gathered: LoadedBatch | None = None  # the batch of the last `gather`
        self._has_table = False

    def seed_generators(self) -> None:
        """Call it once the run has chosen its device."""
        self._run.tracked.generators = self.loop.draws = ScriptDraws(self._run, self._place)

    def loader(self, dataset: Any, batch_size: int | None, **options: Any) -> RunLoader:
        """`options`: those of `batch_source` that the script gives."""
        loop, run = self.loop, self._run
        loop.draws.compare_seeds()
        readable = readable_dataset(dataset, batch_size, options, is_private=bool(loop.private))
        self._has_table |= isinstance(readable, ArrayTable)
        self._means.clear()
        loop.checks.on_dataset(readable, options)

        # All ranks must describe the same batches.
        of_run: dict[str, Any] = {"seed": run.seed, "world": run.world, "note": loop.note_once}
        of_run["may_repeat"] = run.may_repeat_samples
        source = batch_source(readable, batch_size, is_private=bool(loop.private), **of_run, **options)
        if lengths := {*self._run.world.comm.gather_objects(source.description)} - {source.description}:
            raise SettingsError(
                f"the loader has {source.description} here, and {lengths.pop()} on another rank: give all ranks the "
                "whole data set, and the size of the global batch"
            )

        # Tell the loop, which saves the position in it.
        if loop.private:
            source = loop.private.source(source, dataset)
        if all(source.description != known.description for known, _, _ in loop.sources):
            loop.sources.append((source, dataset, batch_size or 0))
        loop.add_source(source)
        loop.checks.on_source(source)
        return RunLoader(loop, source, dataset, batch_size)

    def end_workers(self) -> None:
        """See `SampleReader.end_workers`."""
        for source, _, _ in self.loop.sources:
            if isinstance(reader := getattr(source, "reader", None), LocalReader):
                reader.end_workers()

    def mean(self, values: Any, weights: Any, loader: RunLoader | None) -> Any:
        """See `Run.mean`."""
        batch = self.loop.batch_of(values, loader)
        has_weights = weights is not None
        if isinstance(values, np.ma.MaskedArray) or isinstance(weights, np.ma.MaskedArray):
            values, weights = without_masked(values, weights)
        mean_of = self._means.get((type(values), type(weights))) or self._choose_mean(values, weights)
        mean, divisor = mean_of(self._run.world, values, weights, is_filler=batch is not None and batch.is_filler)
        self._num_losses += 1
        if self._num_losses == self._next_check:
            self._check_losses(values)
        if has_weights:
            self.divisors = self.divisors + divisor
        if self.loop.private and mean.requires_grad:
            return self.loop.private.mean(mean, values, has_weights=has_weights)
        return mean

    def _choose_mean(self, values: Any, weights: Any) -> Callable[..., tuple[Any, Any]]:
        mean_of: Callable[..., tuple[Any, Any]] = array_mean
        if self._gives_tensor(values, weights):
            from hpctrain.run.torch_mean import global_mean

            mean_of = global_mean
        self._means[type(values), type(weights)] = mean_of
        return mean_of

    def _check_losses(self, values: Any) -> None:
        self._next_check = next_check(self._num_losses)
        if synchronizer := self._place.synchronizer:
            synchronizer.division.check_losses(values if getattr(values, "requires_grad", False) else ())

    def sum(self, values: Any, loader: RunLoader | None) -> Any:
        """See `Run.sum`."""
        batch = self.loop.batch_of(values, loader)
        is_filler = batch is not None and batch.is_filler
        values, _ = without_masked(values)
        if not self._gives_tensor(values):
            return array_sum(self._run.world, values, self.loop.models.num_copies, is_filler=is_filler)
        from hpctrain.run.torch_mean import global_sum

        return global_sum(self._run.world, values, self.loop.models.num_copies, is_filler=is_filler)

    def gather(self, values: Any, loader: RunLoader | None) -> Any:
        """See `Run.gather`."""
        loop = self.loop
        if loop.private:
            raise ModelError(
                "with privacy, the loss of a sample must not depend on other samples, so run.gather() is refused: use "
                "run.mean() or run.sum()"
            )
        if do_samples_count() is not None:
            raise ModelError(
                "run.gather() needs the whole batch on all ranks, but forward_backward() computes parts of it: gather "
                "the outputs of model(inputs) on a mesh without pipeline and domain, or those of hpctrain.predict()"
            )
        if self._place.replica.count > 1:
            loop.served.check_order_is_known(None if loader is None else loader.feed)
        self._gathered = loop.batch_of(values, loader)
        if not self._gives_tensor(values):
            return array_gather(self._run.world, values, self._gathered, self._place, loop.note_once)
        from hpctrain.run.torch_gather import global_values

        return global_values(self._run.world, values, self._gathered, self._place, loop.note_once)

    def _gives_tensor(self, *arguments: Any) -> bool:
        """Whether the result for these values is a tensor. Loops of torch get one for lists and NumPy arrays too."""
        if "torch" in map(package_of, arguments):
            return True
        return not self._has_table and is_torch_installed()

    def counts_for_metric(self, arguments: Sequence[Any]) -> bool | None:
        """See `MetricObjects`."""
        values = next((argument for argument in arguments if getattr(argument, "ndim", 0)), None)
        batch = self.loop.batch_of(values, None)
        if batch is None:
            return None
        # With one sample, a part and the gathered batch look alike. Counting it on one rank is right for both.
        if batch is self._gathered and values is not None and len(values) == batch.global_size > 1:
            return self._run.world.rank == 0
        return batch.num_samples > 0 and self._place.is_first
