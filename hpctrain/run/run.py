"""`Run`: gives a training loop its run directory, reports, checkpoints and stop requests.

Its methods are for scripts and callbacks. The loops of scripts and jobs also use its `step_end` and its `reports`.
"""

from __future__ import annotations

import logging
import sys
from collections.abc import Callable, Iterator, Mapping, Sequence
from contextlib import ExitStack
from dataclasses import replace
from functools import cached_property, partial
from math import isnan
from os import PathLike, fspath, geteuid
from pathlib import Path
from types import TracebackType
from typing import TYPE_CHECKING, Any, Self

from hpctrain.arrays.host_transfers import read_scalars
from hpctrain.checkpoint.folder import Folder
from hpctrain.checkpoint.node_memory import NodeSnapshots
from hpctrain.checkpoint.reader import Checkpoint
from hpctrain.comm.trace_json import Trace
from hpctrain.deprecated import moved_method
from hpctrain.errors import HpctrainError, ModelError, SettingsError
from hpctrain.job.describe import written
from hpctrain.job.record import script_record
from hpctrain.job.run_settings import RunSettings
from hpctrain.launch.cores import set_threads
from hpctrain.launch.environment import given_settings
from hpctrain.launch.rehearsal_orders import rehearsal_orders
from hpctrain.launch.supervision import current_orders, supervision
from hpctrain.launch.user_key import keyring_of, run_keys
from hpctrain.launch.world import World, joined_world
from hpctrain.parallel.checks.check_interval import is_check_due
from hpctrain.parallel.checks.counted_samples import do_samples_count
from hpctrain.resilience.fatal import end_world_on_exceptions
from hpctrain.run.device import use_torch_device
from hpctrain.run.draws.script_draws import ScriptDraws
from hpctrain.run.gpu import use_gpu
from hpctrain.run.loader import RunLoader
from hpctrain.run.loading.batch_source import LoadedBatch
from hpctrain.run.loading.source_choice import batch_source
from hpctrain.run.logged_values import as_scalars
from hpctrain.run.metric_objects import MetricObjects
from hpctrain.run.replica_place import ReplicaPlace
from hpctrain.run.reporters.exports import check_installed
from hpctrain.run.reports import RunReports
from hpctrain.run.run_state import RunState
from hpctrain.run.saving.checkpoint_saver import CheckpointSaver, Found, find_checkpoint
from hpctrain.run.saving.keep_best import BestCheckpoint
from hpctrain.run.saving.quick_stop import QuickStop
from hpctrain.run.saving.tracked import TrackedState
from hpctrain.run.script_loop import ScriptLoop
from hpctrain.run.session import Session
from hpctrain.run.start.load import load_command
from hpctrain.run.start.request import Command
from hpctrain.run.step_end import StepEnd
from hpctrain.run.timing.step_timer import StepTimer
from hpctrain.run.transaction import StartTransaction
from hpctrain.run.usage.flops import ModelFlops
from hpctrain.run.usage.meter import UsageMeter
from hpctrain.run.votes import MOST_VALUES
from hpctrain.run_dir.run_dir import RunDir
from hpctrain.run_dir.trust import notes_on_access
from hpctrain.security.access import user_name
from hpctrain.version import __version__

if TYPE_CHECKING:
    import torch


log = logging.getLogger("hpctrain")


class Run(RunState):
    """What a job has, for your own loop: see docs/own_loop.md.

        with hpctrain.Run("rain", dir="runs/rain") as run:
            model, optimizer = hpctrain.distribute(model.to(run.device), optimizer)
            loader = run.loader(dataset, batch_size=64)
            run.track(model=model, optimizer=optimizer)
            for epoch in run.epochs(100):
                for inputs, targets in loader:
                    optimizer.zero_grad()
                    loss = run.mean((model(inputs) - targets) ** 2)
                    loss.backward()
                    optimizer.step()
                    run.step(loss=loss)

    All ranks make the same calls, except `log` and `note`.

    Attributes:
        world: all ranks.
        num_steps: made so far, with those of earlier starts.
        privacy: with DP-SGD; its `epsilon` is what is spent so far.
        final: the figures of the summary, by name.
        summary: the content of summary.json, from the end on.
    """

    def __init__(
        self, name: str = "run", *settings: str, dir: str | PathLike[str] | None = None, seed: int | None = None
    ) -> None:
        """Nothing happens until the `with` block begins.

        Args:
            name: of the run.
            settings: those of the sections `run` and `checkpoint`, such as "checkpoint.every_minutes=30", and the step
                limit "training.max_steps=1000". Those in the environment variable HPCTRAIN_SETTINGS take precedence.
            dir: the run directory; the run continues from its newest checkpoint. Default: a new one in runs/NAME.
            seed: of the order of samples, of their augmentation, and of the global random generators that the script
                does not seed; default: 0, or that of the continued run.
        """
        super().__init__()
        named = [f"run.name={written(name)}", *([] if seed is None else [f"run.seed={seed}"])]
        if dir is not None:
            named += [f"run.dir={written(fspath(dir))}", "run.resume=auto"]
        self._overrides = [*named, *settings]
        self._transaction = StartTransaction()
        self.reports = RunReports(self, self._transaction)
        self.step_end = StepEnd(self, self.reports, self._transaction)
        self._is_script = True
        self._loop: ScriptLoop | None = None
        self._divisors: Any = 0.0  # the sum of those of `mean`: NaN after invalid weights on a GPU
        self._num_losses = 0  # calls of `mean`
        self._gathered: LoadedBatch | None = None  # the batch of the last `gather`
        self.metric_objects = MetricObjects(self, self._counts_for_metric, self._compare_later)
        self._until_the_end = ExitStack()

    @classmethod
    def of_job(cls, world: World, settings: RunSettings) -> Run:
        """For the trainer. Outside of a `with` block it writes nothing but checkpoints, to `run.dir`."""
        run = cls()
        run._is_script = False
        run._join(world, settings)
        run._use(RunDir(Path(settings.run.dir)))
        return run

    def _join(self, world: World, settings: RunSettings) -> None:
        self.world, self.settings, self.session = world.group, settings, Session(world)
        self.keyring = keyring_of(settings.checkpoint)
        self.reports.trace = Trace() if settings.run.trace else None
        self.timer = StepTimer(world.group.traffic, self.reports.trace)
        self.reports.usage = UsageMeter(world.group)
        # A count would reveal the size of a private batch.
        self.flops = ModelFlops(self.timer, counts=settings.run.count_flops and not settings.privacy.is_on)

    def _use(self, run_dir: RunDir) -> None:
        world, self.run_dir = self.world, run_dir
        on_node = world.topology.local_size(world.rank)
        storage = Folder(run_dir.checkpoints, heads={})
        self.saver = CheckpointSaver(
            self.settings.checkpoint, storage, world.comm, on_node, self.step_end.on_published, self.note
        )
        self.quick_stop = QuickStop(world.comm, run_dir.storage, self.settings.checkpoint.keep, self.note)
        self.tracked = TrackedState(world, None, self.note)

    def _unlock_and_find(self) -> Found:
        """After a restore, which brings the wrapped key."""
        world, start, memory = self.world, self.loaded.start, None
        unlock = partial(run_keys, self.run_dir, self.settings.checkpoint, start.resume_setting, self.keyring.source)
        key, key_to_resume = self.session.world.ranks.collect(lambda: (None, None) if world.rank else unlock())[0]
        self.run_dir = replace(self.run_dir, key=key)
        self.saver.storage = Folder(self.run_dir.checkpoints, key, heads={})
        if (files := supervision()) and (folder := files.snapshots(self.dir)):
            memory = NodeSnapshots(folder, world.comm, world.topology.ranks_on(world.topology.nodes[world.rank]), key)
        on_disk = partial(find_checkpoint, start, self.run_dir, world.comm, key_to_resume)
        return self.saver.find(start, on_disk, memory)

    def _find_checkpoint(self) -> Checkpoint | None:
        world, find = self.world, self._unlock_and_find
        self._until_the_end.enter_context(self.keyring.in_use())
        backup = None
        if self.settings.checkpoint.backup:
            from hpctrain.services.backup.run_backup import RunBackup

            backup = self._transaction.backup = RunBackup(self.settings, self.run_dir, world.comm, self.note, self.warn)
            self._until_the_end.callback(backup.close)
        checkpoint, notes = backup.open(self.loaded.start, find) if backup else find()
        self.reports.notes += notes
        if checkpoint and checkpoint.written_by not in ("", __version__):
            self.reports.notes.append(
                f"hpctrain {checkpoint.written_by:.20} wrote the checkpoint, and this is {__version__}: "
                "corrections in CHANGELOG.md apply from this step on"
            )
        return checkpoint

    def __enter__(self) -> Self:
        try:
            self._until_the_end.enter_context(self.stop_request)
            if self._is_script:
                self._join_as_script()
            self.startup.begin_run()
            self.startup.end("import")
            self.reports.usage.open(self.startup.total)
            self.at_end(self.reports.usage.close)
            self.at_end(self.flops.close)
            start = self.loaded.start
            run_dir = self.session.open(self.settings, start, self._until_the_end, is_absolute=self.is_adopted)
            self.startup.end("run_dir")
            self._use(run_dir)
            self._until_the_end.callback(self.saver.close)
            checkpoint = self.checkpoint = self._find_checkpoint()
            self.session.world.ranks.each(lambda: self._transaction.begin(self))
            if self.world.rank == 0:
                what = f"continued from step {checkpoint.step}" if checkpoint else "started"
                log.info("%s by %s (uid %d)", what, user_name(geteuid()), geteuid())
                self.reports.notes += notes_on_access(self.settings.run, run_dir.path)
            self.tracked = TrackedState(self.world, checkpoint, self.note)
            self.tracked.metrics = self.metric_objects
            self.at_end(self.metric_objects.close)
            self.metric_objects.watch()
            if self.settings.privacy.is_on or (checkpoint and "privacy" in checkpoint.state):
                self._open_budget()
            if files := supervision():
                state = checkpoint.state if checkpoint else {}
                from hpctrain.services.supervised import SupervisedRun

                statement = start.request.statement
                self.supervised = SupervisedRun(
                    files, self.settings, run_dir, statement, state, self.world.rank, is_adopted=self.is_adopted
                )
                self._until_the_end.callback(self.supervised.close)
                if checkpoint and self.saver.is_from_snapshot:
                    self.supervised.saved_snapshot(checkpoint.step)
            if rehearsal := rehearsal_orders():
                from hpctrain.services.recording.recorder import RehearsalRecorder

                recorder = self.observer = RehearsalRecorder(self, rehearsal)
                self.at_end(recorder.close)
            self.startup.end("resume")
            if self._is_script:
                self._begin_script()
        except BaseException as error:
            self._close(error)
            raise
        return self

    def _open_budget(self) -> None:
        from hpctrain.privacy.budget import PrivacyBudget
        from hpctrain.privacy.ledger import LedgerFiles

        files, ranks = LedgerFiles(*self.run_dir.privacy, self.run_dir.key), self.session.world.ranks
        state, continues = self.checkpoint.state if self.checkpoint else None, self.settings.run.resume != "no"
        self.privacy = PrivacyBudget(self.settings.privacy, files, state, ranks, self.note, continues=continues)

    def _join_as_script(self) -> None:
        world = joined_world()
        self.session = Session(world)
        if others := [setting for setting in self._overrides if not isinstance(setting, str)]:
            raise SettingsError(f'a setting is a text such as "checkpoint.every_steps=100", not {others[0]!r}')
        command = Command(None, world.ranks.each(given_settings), self._overrides)
        self.loaded = world.ranks.once(lambda: load_command(replace(command, orders=current_orders())))
        self.reports.notes += self.loaded.notes
        settings = RunSettings.of_job(self.loaded.job)
        world.ranks.each(lambda: check_installed(settings.run.metrics_to if world.group.rank == 0 else ()))
        if settings.run.threads:
            set_threads(settings.run.threads)
            world = replace(world, threads=settings.run.threads)
        self._join(world, settings)

    def _begin_script(self) -> None:
        if self.checkpoint:
            self.num_steps = self.checkpoint.step
            seed, run = self.checkpoint.state.get("seed", self.seed), self.settings.run
            if "seed" in run.model_fields_set and seed != run.seed:
                raise SettingsError(
                    f"the run was begun with seed {seed}, and cannot be continued with seed {run.seed}: restore it, or "
                    "start again in another directory"
                )
            self.settings = replace(self.settings, run=run.model_copy(update={"seed": seed}))
        if self.settings.checkpoint.keep_best:
            self.step_end.watch_best(BestCheckpoint(self.settings.checkpoint, self.run_dir, self.world.comm))
        self._loop = ScriptLoop(self, self.reports, self.step_end)
        self.at_end(self._loop.served.close)
        if self.privacy:
            from hpctrain.services.private.torch_private_loop import PrivateLoop

            private = self._loop.private = PrivateLoop(self._loop, self.privacy)
            self.at_end(private.close)
        if "torch" in sys.modules:
            _ = self.device  # before the script allocates on a GPU
        self._place = ReplicaPlace(self.world, self._loop.synchronizers)
        self.tracked.generators = self._loop.draws = ScriptDraws(self, self._place)
        self.at_end(self._loop.draws.close)
        self.reports.describe(script_record(self.settings.tables(), sys.argv))

    def __exit__(self, _: object, error: BaseException | None, __: TracebackType | None) -> None:
        if isinstance(error, SystemExit) and (self.summary or error.code in (0, None)):
            error = None
        try:
            if error is None and self._loop and not self.summary:
                self._loop.compare_results()
                self._loop.finish()
        except BaseException as failure:
            self._close(failure)
            raise
        self._close(error)

    def _close(self, error: BaseException | None) -> None:
        with self._until_the_end:
            self._loop = None
            if error is not None and self._is_script:
                self.reports.fail(error)
                if hasattr(self, "session"):
                    run_dir = self.session.run_dir if isinstance(error, HpctrainError) else None
                    comm = self.session.world.comm
                    end_world_on_exceptions(comm, run_dir.rank_log(comm.rank) if run_dir else None)

    # For scripts and callbacks

    @cached_property
    def device(self) -> torch.device:
        """The device of this rank, which is the current one: its GPU, or else the CPU."""
        import torch

        self.compute_with("torch")
        return torch.device(use_torch_device(self.settings.run.device, self.world))

    def track(self, **objects: Any) -> None:
        """Put the state of these objects into every checkpoint, and load it now if the run is continued.

        An object has `state_dict()` and `load_state_dict()`, or is a random generator, a dict, a list, a tensor or an
        array. Call it after `distribute`. Raises ModelError for an object that cannot be saved, or loaded.
        """
        if self._loop:
            self.metric_objects.watch()
            self._loop.draws.compare_seeds()
            self._loop.arrival.track(objects)
            self._loop.draws.after_track()
        else:
            self.tracked.add(objects)
        for thing in objects.values():
            if hasattr(thing, "register_step_pre_hook"):
                self._until_the_end.enter_context(self.timer.timing_steps_of(thing))
        if self._loop:
            self._loop.after_track()

    @property
    def is_catching_up(self) -> bool:
        """Whether a resumed script is between loops that it had finished, where its objects have a later state."""
        return self._loop is not None and self._loop.arrival.is_catching_up

    def loader(
        self,
        dataset: Any,
        batch_size: int | None = None,
        shuffle: bool | None = None,
        *,
        sampler: Any = None,
        batch_sampler: Any = None,
        cost: Any = None,
        collate_fn: Callable[[list[Any]], Any] | None = None,
        drop_last: bool = False,
        divided: bool = False,
        **options: Any,
    ) -> RunLoader:
        """Yields this rank's part of each batch of `batch_size` samples, which is the same on any number of ranks.

        `options`: those of torch's DataLoader for its workers, such as `num_workers`. If a batch has no sample for this
        rank, it gets a filler, to which `mean`, `sum` and `forward_backward` give no weight. A map-style data set is
        shuffled by default. `divided`: an IterableDataset gives each replica other samples, see `stream_part`.
        `sampler` and `batch_sampler` are those of one process, and `cost` balances the ranks: see docs/samplers.md.
        """
        loop = self._script_loop("loader")
        self.metric_objects.watch()
        loop.draws.compare_seeds()
        common: dict[str, Any] = {"seed": self.seed, "world": self.world, "note": loop.note_once, "divided": divided}
        common.update(sampler=sampler, batch_sampler=batch_sampler, cost=cost, is_private=bool(loop.private))
        source = batch_source(
            dataset, batch_size, shuffle=shuffle, drop_last=drop_last, collate=collate_fn, **common, **options
        )
        if lengths := {*self.world.comm.gather_objects(source.description)} - {source.description}:
            raise SettingsError(
                f"the loader has {source.description} here, and {lengths.pop()} on another rank: give all ranks the "
                "whole data set, and the size of the global batch"
            )
        if loop.private:
            source = loop.private.source(source, dataset)
        if all(source.description != known.description for known, _, _ in loop.sources):
            loop.sources.append((source, dataset, batch_size or 0))
        loop.add_source(source)
        return RunLoader(loop, source, dataset, batch_size)

    def epochs(self, number: int) -> Iterator[int]:
        """Like `range(number)`, from the epoch of the checkpoint on. It ends early at the step limit, or by `stop`."""
        loop = self._script_loop("epochs")
        self.metric_objects.watch()
        return loop.draws.in_loop(f"epochs {loop.position.phase}", loop.epochs(number), loop.arrival)

    def steps(self, number: int) -> Iterator[int]:
        """Like `epochs`, for a loop that makes one step in each round: from `num_steps` to `number`."""
        loop = self._script_loop("steps")
        self.metric_objects.watch()
        return loop.draws.in_loop(f"steps {number}", loop.steps(number), loop.arrival)

    def mean(self, values: Any, weights: Any = None, *, loader: RunLoader | None = None) -> torch.Tensor:
        """The mean of `values` over the global batch, on every rank; its `backward()` gives the gradient of that mean.

        With `weights`, such as the number of real tokens of each sample, it is the sum of all values divided by the sum
        of all weights; 0 if that is 0. `loader`: that of the values, if the loop has batches of several.
        """
        from hpctrain.run.torch_mean import global_mean

        mean, divisor = global_mean(self.world, values, weights, is_filler=self._is_filler("mean", values, loader))
        self._check_losses(values)
        if weights is not None:
            self._divisors = self._divisors + divisor
        if self._loop and self._loop.private and mean.requires_grad:
            return self._loop.private.mean(mean, values, has_weights=weights is not None)
        return mean

    def _check_losses(self, values: Any) -> None:
        """A model with split layers compares its inputs, but only the losses show whether the targets differ."""
        self._num_losses += 1
        if is_check_due(self._num_losses) and (plan := self._place.plan) and plan.loop_parts != "local":
            from hpctrain.model_parallel.forward_backward.torch_same_batch import check_same_values

            losses = values if getattr(values, "requires_grad", False) else ()
            check_same_values(plan, losses, "passed different losses to run.mean()")

    def sum(self, values: Any, *, loader: RunLoader | None = None) -> torch.Tensor:
        """The sum of `values`, (samples, ...), over the samples of the global batch: in 64 bits, without a gradient."""
        from hpctrain.run.torch_mean import global_sum

        is_filler = self._is_filler("sum", values, loader)
        return global_sum(self.world, values, self._script_loop("sum").num_copies, is_filler=is_filler)

    def gather(self, values: Any, *, loader: RunLoader | None = None) -> torch.Tensor:
        """The `values`, (samples, ...), of the global batch on every rank: in its order, and without fillers.

        A loss that is computed from the result, such as a contrastive one, has the gradient of one process. All ranks
        must then call its `backward()`. Without a loader, replicas are taken to have the rows `number::count`. Raises
        ModelError if ranks differ in more than the number of samples, and with DP-SGD.
        """
        from hpctrain.run.torch_gather import global_values

        loop = self._script_loop("gather")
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
        return global_values(self.world, values, self._gathered, self._place, loop.note_once)

    def _is_filler(self, caller: str, values: Any, loader: RunLoader | None) -> bool:
        batch = self._script_loop(caller).batch_of(values, loader)
        return batch is not None and not batch.num_samples

    def _counts_for_metric(self, arguments: Sequence[Any]) -> bool | None:
        """See `MetricObjects`."""
        in_pass = do_samples_count()
        if in_pass is not None or self._loop is None:
            return in_pass
        values = next((argument for argument in arguments if getattr(argument, "ndim", 0)), None)
        batch = self._loop.batch_of(values, None)
        if batch is None:
            return None
        # With one sample, a part and the gathered batch look alike. Counting it on one rank is right for both.
        if batch is self._gathered and values is not None and len(values) == batch.global_size > 1:
            return self.world.rank == 0
        return batch.num_samples > 0 and self._place.is_first

    def _compare_later(self, metric: str, total: float) -> None:
        if self._loop:
            self._loop.metric_states.add({metric: total})

    def step(self, **values: Any) -> None:
        """End a step: log these numbers, and write a checkpoint if one is due. Call it last for each step.

        Numbers that differ between ranks are averaged, by their samples. After a stop request it saves, and exits the
        script with code 75.
        """
        if len(values) > MOST_VALUES:
            raise ModelError(f"run.step() got {len(values)} values, and takes {MOST_VALUES}: pass others to run.log()")
        loop = self._script_loop("step")
        if not self.num_steps:
            loop.draws.before_first_step(has_pass=bool(loop.passes.open_passes))
        loop.step(self._read("run.step()", values))

    def _read(self, caller: str, values: Mapping[str, Any]) -> dict[str, float]:
        """With one wait for a GPU. Raises ModelError."""
        scalars = as_scalars(caller, values)
        self.timer.learning_rate, *numbers = read_scalars([self.timer.learning_rate, *scalars.values()])
        if any(map(isnan, numbers)) and isnan(self._divisors):
            raise ModelError(
                "run.mean() got weights that are negative or not finite: pass finite weights of at least 0"
            )
        return dict(zip(scalars, numbers, strict=True))

    def log(self, **values: Any) -> None:
        """Record results at this step, such as those of an evaluation: the numbers of rank 0. Any rank may call it.

        If ranks of a script give different numbers, a warning follows at the next checkpoint, or at the end.
        """
        numbers = self._read("run.log()", values)
        if self.is_catching_up:
            return
        named = {f"test_{name}" if name in ("loss", "accuracy") else name: number for name, number in numbers.items()}
        if self._loop:
            self.reports.begin(self._loop.info())
            self._loop.note_results(named)
            self._loop.logged_values.add(numbers)
        epoch = self._loop.position.epoch if self._loop else self.epoch_of_step(self.num_steps)
        self.step_end.record_evaluation(named, epoch=epoch, samples=0, seconds=self.timer.restart())

    def save(self) -> None:
        """Ask for a checkpoint: it is written at the end of the next step, or of this epoch."""
        self.wants_checkpoint = True

    def stop(self) -> None:
        """Ask to end training as completed, e.g. for early stopping: at the end of the next step, or of this epoch."""
        self.wants_end = True

    def note(self, message: str) -> None:
        """Show a message of rank 0 in the terminal and in the log."""
        if self.info is None and not self.reporters:
            self.reports.notes.append(message)
        self.reports.report(lambda reporter: reporter.on_note(message))

    def _script_loop(self, caller: str) -> ScriptLoop:
        if self._loop is None:
            where = "inside `with hpctrain.Run(...) as run:`" if self._is_script else "in a script, not in a job"
            raise SettingsError(f"run.{caller}() only works {where}")
        return self._loop

    # For the loop that drives the run

    epoch_of_step: Callable[[int], int] = staticmethod(lambda step: 0)

    def at_end(self, clean_up: Callable[[], None]) -> None:
        """Call this when the `with` block ends."""
        self._until_the_end.callback(clean_up)

    def compute_with(self, engine: str) -> None:
        """If this library computes on a GPU, make that the current one, and report its times and memory."""
        if self.reports.gpu is None and (gpu := use_gpu(engine, self.settings.run.device, self.world)):
            self.reports.gpu = gpu
            self.reports.usage.add_gpu(gpu.identity())
            self._until_the_end.enter_context(self.timer.following(gpu))

    # Deprecated

    find_device_path = moved_method("reports", RunReports.find_device_path)
    describe = moved_method("reports", RunReports.describe)
    begin = moved_method("reports", RunReports.begin)
    report = moved_method("reports", RunReports.report)
    end = moved_method("reports", RunReports.end)
    fail = moved_method("reports", RunReports.fail)
    watch_best = moved_method("step_end", StepEnd.watch_best)
    add_step = moved_method("step_end", StepEnd.add_step)
    agree_on_saves = moved_method("step_end", StepEnd.agree_on_saves)
    write_checkpoint = moved_method("step_end", StepEnd.write_checkpoint)
    write_snapshot = moved_method("step_end", StepEnd.write_snapshot)
    note_stop = moved_method("step_end", StepEnd.note_stop)
