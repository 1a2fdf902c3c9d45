"""`ScriptChecks`: all checks of a script's own loop."""

from __future__ import annotations

from collections.abc import Mapping
from typing import Any

from hpctrain.checks.resume.loop_check import LoopCheck
from hpctrain.checks.samples.resumed_samples import ResumedSamples
from hpctrain.checks.samples.same_data import check_same_data
from hpctrain.checks.steps.log_comparison import OF_LOG, OF_METRIC, LogComparison
from hpctrain.checks.steps.step_checks import StepChecks
from hpctrain.run.following.passes import LoaderPass, UsedBatches
from hpctrain.run.loading.batch_source import BatchSource, IndexedSource
from hpctrain.run.loading.dataset_kinds import is_stream, stated_length
from hpctrain.run.loading.local_reader import LocalReader
from hpctrain.run.loading.table import ArrayTable
from hpctrain.run.saving.tracked_format import LOOP
from hpctrain.run.script_loop import ScriptLoop
from hpctrain.torch_support.loaded import from_torch
from hpctrain.torch_support.reachable import reached_from


class ScriptChecks(LoopCheck):
    """Adds the checks of data sets, steps and logged values to that of a resume."""

    def __init__(self, loop: ScriptLoop) -> None:
        super().__init__(loop)
        self._logged = LogComparison(loop.run)
        self._steps = StepChecks(loop.run, loop.models.modules)
        self._steps.begin_step()
        self._first_step = loop.run.num_steps
        self._datasets: set[int] = set()  # the ids of those that loaders have got
        self._first_subset: Any = None  # that a loader has got inside the epochs
        self._has_compared_subset = False

    def on_dataset(self, dataset: Any, options: Mapping[str, Any]) -> None:
        """Raises DataError if it differs between ranks."""
        if not is_stream(dataset) and stated_length(dataset) is not None:
            # Training may write into a data set, and each rank only for its own samples, as with their losses.
            is_used = id(_given(dataset)) in self._datasets and self._run.num_steps != self._first_step
            self._datasets.add(id(_given(dataset)))
            with_content = not (is_used or self._loop.private)
            check_same_data(dataset, self._run.world, options, self._loop.note_once, with_content=with_content)
        self._compare_with_checkpoint(dataset, options)

    def _compare_with_checkpoint(self, dataset: Any, options: Mapping[str, Any]) -> None:
        """Only data that a resumed script makes as the first start did, not those that depend on its progress."""
        run, position = self._run, self._loop.position
        check, has_stepped = ResumedSamples.of(run), run.num_steps != self._first_step
        is_subset = isinstance(dataset, from_torch("utils.data.Subset"))
        if position.section == (1, True) and is_subset and not self._has_compared_subset:
            # A loader of each epoch: its split counts once it has turned out to be the same object again.
            if (has_stepped and dataset is self._first_subset) or check.knows(training=1):
                check.add(dataset, options.get("sampler"), training=1, with_content=False)
                self._has_compared_subset = True
            self._first_subset = self._first_subset or dataset
        elif not (has_stepped or position.phase or position.steps_loop or run.world.rank):
            tracked = [*run.tracked.objects.values()]
            tracked += [part for thing in tracked if isinstance(thing, dict) for part in thing.values()]
            restored = {id(thing) for thing in tracked if not isinstance(thing, int | float | str | None)}
            around = self._loop.stack.call().around
            is_set_up = all(loop.begins_again for loop in around)
            if is_set_up and not (restored and restored & {*map(id, reached_from([_given(dataset)]))}):
                check.add(
                    dataset, options.get("sampler"), may_grow=bool(around and run.tracked.objects.keys() - {LOOP})
                )

    def on_source(self, source: BatchSource) -> None:
        """See `LoopService`."""
        if isinstance(reader := getattr(source, "reader", None), LocalReader):
            self._steps.watch_draws(reader)

    def on_batch(self, data: Any, num_samples: int) -> None:
        """See `Service`."""
        self._steps.on_batch(data)

    def after_vote(self, used: Mapping[LoaderPass, UsedBatches]) -> None:
        """See `LoopService`."""
        checks, models = self._steps, self._loop.models
        if checks.is_due:
            num_replicas = self._run.world.size // models.num_copies
            names = {loader_pass.source for loader_pass, batches in used.items() if batches.num_batches}
            has_single = any(
                0 < source.num_samples % source.batch_size < 2 * num_replicas
                for source, _, _ in self._loop.sources
                if isinstance(source, IndexedSource) and source.description in names and not source.drop_last
            )
            checks.check_models(num_replicas, has_single_sample=has_single)
            checks.compare_replicas(num_replicas, models.undistributed_weights())
        checks.end_step()
        checks.begin_step()
        services = self._run.services
        services.set_active(self.on_batch, checks.watches_inputs)
        if num_skipped := checks.skip_steps():
            services.pause_through(self.after_vote, self._run.num_steps + 1 + num_skipped)

    def on_logged(self, values: Mapping[str, float], *, is_metric: bool = False) -> None:
        """See `LoopService`."""
        self._logged.add(values, OF_METRIC if is_metric else OF_LOG)

    def on_meeting(self) -> None:
        """See `LoopService`."""
        super().on_meeting()
        self._logged.compare()

    def close(self) -> None:
        """See `Service`."""
        self._steps.close()


def _given(dataset: Any) -> Any:
    """Return the script's own object: each loader of its arrays makes a new `ArrayTable`."""
    return dataset.columns if isinstance(dataset, ArrayTable) else dataset
