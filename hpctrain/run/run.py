"""`Run`: gives a training loop its run directory, reports, checkpoints and stop requests.

A script uses its first methods. The trainer of a job uses the same object, and keeps the position in its data itself.
"""

from __future__ import annotations

import io
import logging
import sys
from collections.abc import Callable, Iterator, Mapping, Sequence
from contextlib import ExitStack
from dataclasses import asdict, replace
from functools import cached_property, partial
from math import isnan
from os import PathLike, fspath, geteuid
from pathlib import Path
from types import TracebackType
from typing import TYPE_CHECKING, Any, Self

import numpy as np

from hpctrain.arrays.host_transfers import read_scalars
from hpctrain.arrays.library import gpu_arrays_of
from hpctrain.base.formatting import listed
from hpctrain.base.printable import say
from hpctrain.base.whole_file import finite, json_bytes, write_json, write_whole
from hpctrain.checkpoint import manifest
from hpctrain.checkpoint.best import keep
from hpctrain.checkpoint.folder import Folder
from hpctrain.checkpoint.node_memory import NodeSnapshots
from hpctrain.checkpoint.reader import Checkpoint
from hpctrain.checkpoint.storage import Location
from hpctrain.collectives.group import Group
from hpctrain.comm.clocks import clock_offsets
from hpctrain.comm.rank_ranges import named as named_ranks
from hpctrain.comm.rank_ranges import ranks_by_text
from hpctrain.comm.trace_json import Trace, trace_json
from hpctrain.errors import HpctrainError, ModelError, SettingsError
from hpctrain.job.describe import written
from hpctrain.job.record import script_record
from hpctrain.job.run_settings import RunSettings
from hpctrain.launch.cores import set_threads
from hpctrain.launch.environment import given_settings
from hpctrain.launch.environment_json import environment_facts
from hpctrain.launch.startup import Startup, words
from hpctrain.launch.supervision import current_orders, supervision
from hpctrain.launch.user_key import keyring_of, run_keys
from hpctrain.launch.world import World, joined_world
from hpctrain.parallel.synchronizer import Synchronizer
from hpctrain.resilience.fatal import end_world_on_exceptions
from hpctrain.resilience.stop_request import StopRequest
from hpctrain.run.backup.run_backup import RunBackup
from hpctrain.run.device import describe_device, use_torch_device
from hpctrain.run.gpu import Gpu, use_gpu
from hpctrain.run.loader import RunLoader, batch_source
from hpctrain.run.logged_values import as_scalars
from hpctrain.run.reporters.build import reporters_of
from hpctrain.run.reporters.curves import Curves
from hpctrain.run.reporters.exports import check_installed
from hpctrain.run.reporters.reporter import EvaluationRecord, Reporter, RunInfo
from hpctrain.run.saving.checkpoint_saver import CheckpointSaver, Found, Snapshots, find_checkpoint
from hpctrain.run.saving.keep_best import BestCheckpoint
from hpctrain.run.saving.quick_stop import QuickStop
from hpctrain.run.saving.tracked import TrackedState
from hpctrain.run.script_loop import MOST_VALUES, ScriptLoop
from hpctrain.run.session import Session
from hpctrain.run.start.advice import SAME_COMMAND, how_to_resume
from hpctrain.run.start.load import LoadedJob, load_command
from hpctrain.run.start.request import Command
from hpctrain.run.summary import as_it_ended, note_backup_error, steady_rate
from hpctrain.run.supervised import SupervisedRun
from hpctrain.run.timing.step_statistics import StepStatistics
from hpctrain.run.timing.step_timer import StepTimer
from hpctrain.run.transaction import StartTransaction
from hpctrain.run.usage.flops import ModelFlops
from hpctrain.run.usage.meter import UsageMeter
from hpctrain.run_dir.run_dir import RunDir
from hpctrain.run_dir.trust import notes_on_access
from hpctrain.security.access import user_name
from hpctrain.security.cipher import SecretKey
from hpctrain.security.keyring import Keyring

if TYPE_CHECKING:
    import torch

    from hpctrain.privacy.budget import PrivacyBudget

log = logging.getLogger("hpctrain")


class Run:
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

    world: Group
    settings: RunSettings
    loaded: LoadedJob
    session: Session
    run_dir: RunDir
    saver: CheckpointSaver
    quick_stop: QuickStop
    keyring: Keyring
    tracked: TrackedState
    timer: StepTimer

    def __init__(
        self, name: str = "run", *settings: str, dir: str | PathLike[str] | None = None, seed: int | None = None
    ) -> None:
        """Nothing happens until the `with` block begins.

        Args:
            name: of the run.
            settings: those of the sections `run` and `checkpoint`, such as "checkpoint.every_minutes=30", and the step
                limit "training.max_steps=1000". Those in the environment variable HPCTRAIN_SETTINGS take precedence.
            dir: the run directory; the run continues from its newest checkpoint. Default: a new one in runs/NAME.
            seed: of the order of samples and of their augmentation; default: 0, or that of the continued run.
        """
        named = [f"run.name={written(name)}", *([] if seed is None else [f"run.seed={seed}"])]
        if dir is not None:
            named += [f"run.dir={written(fspath(dir))}", "run.resume=auto"]
        self._overrides = [*named, *settings]
        self.stop_request = StopRequest()
        self.reporters: Sequence[Reporter] = ()
        self.statistics = StepStatistics()
        self.checkpoint: Checkpoint | None = None  # that is continued
        self.best: BestCheckpoint | None = None  # with checkpoint.keep_best
        self.supervised: SupervisedRun | None = None
        self.privacy: PrivacyBudget | None = None
        self.info: RunInfo | None = None
        self.num_steps = 0
        self.final: dict[str, float] = {}
        self.summary: dict[str, Any] = {}
        self.wants_checkpoint = self.wants_end = False
        self._transaction = StartTransaction()
        self._backup: RunBackup | None = None
        self._gpu: Gpu | None = None
        self._device_path = ""
        self._is_script = True
        self._loop: ScriptLoop | None = None
        self._notes: list[str] = []  # for the header
        self._divisors: Any = 0.0  # the sum of those of `mean`: NaN after invalid weights on a GPU
        self._record: Mapping[str, Any] = {}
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
        self._trace = Trace() if settings.run.trace else None
        self.timer = StepTimer(world.group.traffic, self._trace)
        self._usage = UsageMeter(world.group)
        # A count would reveal the size of a private batch.
        self.flops = ModelFlops(self.timer, counts=settings.run.count_flops and not settings.privacy.is_on)

    def _use(self, run_dir: RunDir) -> None:
        world, self.run_dir = self.world, run_dir
        on_node = world.topology.local_size(world.rank)
        storage = Folder(run_dir.checkpoints, heads={})
        self.saver = CheckpointSaver(
            self.settings.checkpoint, storage, world.comm, on_node, self._on_published, self.note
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
        if self.settings.checkpoint.backup:
            self._backup = RunBackup(self.settings, self.run_dir, world.comm, self.note, self.warn)
            self._until_the_end.callback(self._backup.close)
        checkpoint, notes = self._backup.open(self.loaded.start, find) if self._backup else find()
        self._notes += notes
        return checkpoint

    def __enter__(self) -> Self:
        try:
            self._until_the_end.enter_context(self.stop_request)
            if self._is_script:
                self._join_as_script()
            self.startup.begin_run()
            self.startup.end("import")
            self._usage.open(self.startup.total)
            self.at_end(self._usage.close)
            self.at_end(self.flops.close)
            start = self.loaded.start
            run_dir = self.session.open(self.settings, start, self._until_the_end)
            self.startup.end("run_dir")
            self._use(run_dir)
            self._until_the_end.callback(self.saver.close)
            checkpoint = self.checkpoint = self._find_checkpoint()
            self.session.world.ranks.each(lambda: self._transaction.begin(self, self._backup))
            if self.world.rank == 0:
                what = f"continued from step {checkpoint.step}" if checkpoint else "started"
                log.info("%s by %s (uid %d)", what, user_name(geteuid()), geteuid())
                self._notes += notes_on_access(self.settings.run, run_dir.path)
            self.tracked = TrackedState(self.world, checkpoint, self.note)
            if self.settings.privacy.is_on or (checkpoint and "privacy" in checkpoint.state):
                self._open_budget()
            if files := supervision():
                state = checkpoint.state if checkpoint else {}
                statement = start.request.statement
                self.supervised = SupervisedRun(files, self.settings, run_dir, statement, state, self.world.rank)
                self._until_the_end.callback(self.supervised.close)
                if checkpoint and self.saver.is_from_snapshot:
                    self.supervised.saved_snapshot(checkpoint.step)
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
        self._notes += self.loaded.notes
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
            self.watch_best(BestCheckpoint(self.settings.checkpoint, self.run_dir, self.world.comm))
        self._loop = ScriptLoop(self)
        if self.privacy:
            from hpctrain.run.torch_private_loop import PrivateLoop

            self._loop.private = PrivateLoop(self._loop, self.privacy)
            self.at_end(self._loop.private.close)
        if "torch" in sys.modules:
            _ = self.device  # before the script allocates on a GPU
        self.describe(script_record(self.settings.tables(), sys.argv))

    def __exit__(self, _: object, error: BaseException | None, __: TracebackType | None) -> None:
        if isinstance(error, SystemExit) and (self.summary or error.code in (0, None)):
            error = None
        try:
            if error is None and self._loop and not self.summary:
                self._loop.finish()
        except BaseException as failure:
            self._close(failure)
            raise
        self._close(error)

    def _close(self, error: BaseException | None) -> None:
        with self._until_the_end:
            self._loop = None
            if error is not None and self._is_script:
                self.fail(error)
                if hasattr(self, "session"):
                    run_dir = self.session.run_dir if isinstance(error, HpctrainError) else None
                    comm = self.session.world.comm
                    end_world_on_exceptions(comm, run_dir.rank_log(comm.rank) if run_dir else None)

    # For scripts and callbacks

    @property
    def name(self) -> str:
        """The name of the run."""
        return self.settings.run.name

    @property
    def dir(self) -> Path:
        """The run directory."""
        return self.run_dir.path

    @property
    def seed(self) -> int:
        """The setting `run.seed`."""
        return self.settings.run.seed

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
        self.tracked.add(objects)
        for thing in objects.values():
            if hasattr(thing, "register_step_pre_hook"):
                self._until_the_end.enter_context(self.timer.timing_steps_of(thing))
        if self._loop:
            self._loop.after_track()

    def loader(
        self,
        dataset: Any,
        batch_size: int,
        shuffle: bool | None = None,
        *,
        collate_fn: Callable[[list[Any]], Any] | None = None,
        drop_last: bool = False,
        divided: bool = False,
        **options: Any,
    ) -> RunLoader:
        """Yields this rank's part of each batch of `batch_size` samples, which is the same on any number of ranks.

        `options`: those of torch's DataLoader for its workers, such as `num_workers`. If a batch has no sample for this
        rank, it gets a filler, to which `mean`, `sum` and `forward_backward` give no weight. A map-style data set is
        shuffled by default. `divided`: an IterableDataset gives each replica other samples, see `stream_part`.
        """
        loop = self._script_loop("loader")
        common: dict[str, Any] = {"seed": self.seed, "world": self.world, "note": loop.note_once, "divided": divided}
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
            loop.sources.append((source, dataset, batch_size))
        loop.add_source(source)
        return RunLoader(loop, source, dataset, batch_size)

    def epochs(self, number: int) -> Iterator[int]:
        """Like `range(number)`, from the epoch of the checkpoint on. It ends early at the step limit, or by `stop`."""
        return self._script_loop("epochs").epochs(number)

    def steps(self, number: int) -> Iterator[int]:
        """Like `epochs`, for a loop that makes one step in each round: from `num_steps` to `number`."""
        return self._script_loop("steps").steps(number)

    def mean(self, values: Any, weights: Any = None, *, loader: RunLoader | None = None) -> torch.Tensor:
        """The mean of `values` over the global batch, on every rank; its `backward()` gives the gradient of that mean.

        With `weights`, such as the number of real tokens of each sample, it is the sum of all values divided by the sum
        of all weights; 0 if that is 0. `loader`: that of the values, if the loop has batches of several.
        """
        from hpctrain.run.torch_mean import global_mean

        mean, divisor = global_mean(self.world, values, weights, is_filler=self._is_filler("mean", values, loader))
        if weights is not None:
            self._divisors = self._divisors + divisor
        if self._loop and self._loop.private and mean.requires_grad:
            return self._loop.private.mean(mean, values, has_weights=weights is not None)
        return mean

    def sum(self, values: Any, *, loader: RunLoader | None = None) -> torch.Tensor:
        """The sum of `values`, (samples, ...), over the samples of the global batch: in 64 bits, without a gradient."""
        from hpctrain.run.torch_mean import global_sum

        is_filler = self._is_filler("sum", values, loader)
        return global_sum(self.world, values, self._script_loop("sum").num_copies, is_filler=is_filler)

    def _is_filler(self, caller: str, values: Any, loader: RunLoader | None) -> bool:
        return self._script_loop(caller).takes_filler(values, None if loader is None else loader.is_filler)

    def step(self, **values: Any) -> None:
        """End a step: log these numbers, and write a checkpoint if one is due. Call it last for each step.

        Numbers that differ between ranks are averaged, by their samples. After a stop request it saves, and exits the
        script with code 75.
        """
        if len(values) > MOST_VALUES:
            raise ModelError(f"run.step() got {len(values)} values, and takes {MOST_VALUES}: pass others to run.log()")
        self._script_loop("step").step(self._read("run.step()", values))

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
        """Record results at this step, such as those of an evaluation: the numbers of rank 0. Any rank may call it."""
        numbers = self._read("run.log()", values)
        named = {f"test_{name}" if name in ("loss", "accuracy") else name: number for name, number in numbers.items()}
        if self._loop:
            self.begin(self._loop.info())
            self._loop.note_results(named)
        self.final.update(named)
        record = EvaluationRecord(
            step=self.num_steps,
            epoch=self._loop.position.epoch if self._loop else self.epoch_of_step(self.num_steps),
            loss=named.pop("test_loss", None),
            accuracy=named.pop("test_accuracy", None),
            samples=0,
            seconds=self.timer.restart(),
            more=named,
        )
        self.report(lambda reporter: reporter.on_evaluate(record))

    def save(self) -> None:
        """Ask for a checkpoint: it is written at the end of the next step, or of this epoch."""
        self.wants_checkpoint = True

    def stop(self) -> None:
        """Ask to end training as completed, e.g. for early stopping: at the end of the next step, or of this epoch."""
        self.wants_end = True

    def note(self, message: str) -> None:
        """Show a message of rank 0 in the terminal and in the log."""
        if self.info is None and not self.reporters:
            self._notes.append(message)
        self.report(lambda reporter: reporter.on_note(message))

    def warn(self, message: str) -> None:
        """The same for what only this rank knows."""
        log.warning("%s", message)
        say(f"hpctrain: rank {self.world.rank}: {message}", file=sys.stderr)

    def _script_loop(self, caller: str) -> ScriptLoop:
        if self._loop is None:
            where = "inside `with hpctrain.Run(...) as run:`" if self._is_script else "in a script, not in a job"
            raise SettingsError(f"run.{caller}() only works {where}")
        return self._loop

    # For the loop that drives the run

    epoch_of_step: Callable[[int], int] = staticmethod(lambda step: 0)

    @property
    def startup(self) -> Startup:
        """The time to the first step."""
        return self.session.world.startup

    def at_end(self, clean_up: Callable[[], None]) -> None:
        """Call this when the `with` block ends."""
        self._until_the_end.callback(clean_up)

    def compute_with(self, engine: str) -> None:
        """If this library computes on a GPU, make that the current one, and report its times and memory."""
        if self._gpu is None and (gpu := use_gpu(engine, self.settings.run.device, self.world)):
            self._gpu = gpu
            self._usage.add_gpu(gpu.identity())
            self._until_the_end.enter_context(self.timer.following(gpu))

    def find_device_path(self, synchronizer: Synchronizer) -> None:
        """For the header: how the arrays of a model on GPUs travel, on its longest axis. All ranks."""
        on_gpu = self._gpu and all(gpu_arrays_of(bucket.weights) for bucket in synchronizer.trainable.buckets)
        axis = max(synchronizer.plan.axes.values(), key=lambda group: group.size)
        if all(self.world.comm.gather_objects(bool(on_gpu))) and self._gpu and axis.size > 1:
            path = axis.describe_path(self._gpu.zeros(1)).partition(";")[0]  # a note has the reasons
            self._device_path = f", path: {path}"

    @property
    def device_name(self) -> str:
        """For the header."""
        return describe_device(vars(self).get("device", "cpu"))

    @property
    def learning_rate(self) -> float:
        """That of the last step of the first tracked optimizer; nan if there is none."""
        return float(self.timer.learning_rate)

    def watch_best(self, best: BestCheckpoint) -> None:
        """From the loaded checkpoint on. All ranks."""
        self.best, best.is_held = best, self._transaction.is_pending
        if self._transaction.is_pending and self.checkpoint and self.loaded.start.keeps_history:
            best.load(self.checkpoint.step, self.note, has_other_data="data.test_path" in self.loaded.changes)

    def describe(self, record: Mapping[str, Any], preparation: Mapping[str, np.ndarray] | None = None) -> None:
        """The content of job.json and preparation.npz, which are written with environment.json. All ranks."""
        facts = environment_facts(self.world.comm, self.session.world.launcher)
        self._record, self.session.owns_summary = record, self.loaded.start.is_first
        if self._transaction.starter:
            run_dir = self.run_dir
            files = {run_dir.job: json_bytes(record), run_dir.environment: json_bytes(facts)}
            if preparation:
                files[run_dir.preparation] = _npz_bytes(run_dir.preparation, preparation, run_dir.key)
            self._transaction.starter.describe(files)
            machines = {node["boot"] or node["name"] for node in facts["nodes"]}
            self._usage.shares_machines = len(machines) < self.world.num_nodes
        self.startup.end("run_dir")

    def begin(self, info: RunInfo) -> None:
        """Show the header, unless that is done. Any rank."""
        if self.info:
            return
        self._usage.begin_training()
        request = self.loaded.start.request
        notes = (*self.session.world.notes, *info.notes, *self._notes)
        info = self.info = replace(
            info,
            device=info.device + self._device_path,
            notes=notes,
            checkpoints=self.saver.description(),
            how_to_continue=how_to_resume(request, self.dir) if request.is_script else "",
            start=self._transaction.starter.description(info.total_steps) if self._transaction.starter else "",
        )
        if self.world.rank == 0:
            tables = {name: table for name, table in self._record.items() if name not in ("format", "origin")}
            reporters = reporters_of(self.settings.run, tables, self.run_dir, self.note)
            self.reporters = (self.supervised, *reporters) if self.supervised else reporters
        self._transaction.write(partial(self._write_info, info))
        self.report(lambda reporter: reporter.on_start(info))
        log.info("startup %.2f s: %s", self.startup.total, words(self.startup.seconds))

    def _write_info(self, info: RunInfo) -> None:
        if self.world.rank == 0:
            write_json(self.run_dir.begin, {**asdict(info), "run_dir": str(info.run_dir)})
        log.info("%s", info)

    def add_step(self, seconds: Mapping[str, float], samples: int) -> None:
        """For the summary: the seconds of the sections of a step, and this rank's samples."""
        self._transaction.commit(self)
        self.statistics.add(seconds, samples)
        self.flops.after_step(samples)

    def report(self, event: Callable[[Reporter], None]) -> None:
        """Tell all reporters, which only rank 0 has."""
        for reporter in self.reporters:
            self._transaction.report(event, reporter)

    def agree_on_saves(self) -> None:
        """After a vote for it: see `CheckpointSaver`. All ranks."""
        self.saver.agree(self.wants_checkpoint)
        self.timer.restart()

    def write_checkpoint(self, state: Mapping[str, Any], *more: Snapshots, is_periodic: bool = False) -> None:
        """Write one of the current step, with this `state`, the tracked objects and `more` arrays. All ranks.

        One that `is_periodic` may be completed in the background.
        """
        state, snapshots = self._collect(state, more)
        if is_periodic:
            self.saver.save_periodic(self.num_steps, state, snapshots)
        else:
            prunes = not self.quick_stop.puts_off_pruning(bool(self.stop_request))
            self.saver.save(self.num_steps, state, snapshots, prunes=prunes)
        self.wants_checkpoint = False
        self.timer.restart()  # time of the checkpoint does not belong to the next step

    def write_snapshot(self, state: Mapping[str, Any], *more: Snapshots) -> None:
        """The same in the memory of the nodes, when one is due. All ranks."""
        if self.saver.save_snapshot(self.num_steps, lambda: self._collect(state, more)) and self.supervised:
            self.supervised.saved_snapshot(self.num_steps)
        self.timer.restart()

    def _on_published(self, step: int, location: Location) -> None:
        if self._transaction.starter:
            self._transaction.starter.saved(step)
        self.report(lambda reporter: reporter.on_checkpoint(step, location))

    def _collect(self, state: Mapping[str, Any], more: Sequence[Snapshots]) -> tuple[Mapping[str, Any], Snapshots]:
        entry, tracked = self.tracked.collect(with_generators=self._is_script)
        diverged = self.tracked.find_diverged(self.num_steps)
        self._transaction.commit(self)
        if diverged:
            self._keep_last_checkpoint(f"{listed(diverged)} has values that are not finite after step {self.num_steps}")
        if self._transaction.starter:
            state = {**state, "run": self._transaction.starter.copies(self.num_steps, finite(self._record))}

        def snapshots() -> Snapshots:
            for source in (tracked, *more):
                yield from source

        state = {**state, **self.supervised.state()} if self.supervised else state
        state = {**state, "privacy": self.privacy.state()} if self.privacy else state
        return {**state, "tracked": entry} if entry["objects"] else state, snapshots()

    def _keep_last_checkpoint(self, reason: str) -> None:
        self.saver.wait()
        if self.world.rank == 0 and (names := manifest.newest_first(self.saver.storage)):
            marker = keep(self.run_dir.checkpoints, names[0])
            self.note(f"{reason}: the checkpoint of step {manifest.step_of(names[0])} stays until you remove {marker}")

    def note_stop(self) -> None:
        """Say which ranks were asked to stop, after the last checkpoint. All ranks."""
        signal = self.stop_request.signal
        names = self.world.comm.gather_objects(signal.name if signal else None)
        asked = ranks_by_text((rank, name) for rank, name in enumerate(names) if name)
        who = " and ".join(f"{name} ({named_ranks(ranks)})" for name, ranks in asked.items())
        self.note(f"asked to stop by {who}: stops after step {self.num_steps}")
        self.quick_stop.agree()

    def end(self, status: str, more: Mapping[str, Any], last: Callable[[], None] = lambda: None) -> None:
        """Write summary.json with `more` entries, and show the result; rank 0 then calls `last`. All ranks."""
        group, info = self.world, self.info
        assert info, "begin comes first"
        self.saver.end()
        self._transaction.end(self, status)
        self.quick_stop.end()
        gpu_peaks = group.comm.gather_objects(self._gpu.peak_bytes() if self._gpu else 0)
        summary = {
            "status": status,
            "world_size": group.size,
            "num_nodes": group.num_nodes,
            "steps": self.num_steps,
            "batch_size": info.batch_size,
            "model": info.model,
            "num_weights": info.num_weights,
            "data": info.data,
            "gradient_sync": info.strategy,
            "final": self.final,
            **({"privacy": self.privacy.summary()} if self.privacy else {}),
            **({"best": self.best.summary()} if self.best else {}),
            **self.statistics.totals(group),
            **({"peak_gpu_bytes": gpu_peaks} if any(gpu_peaks) else {}),
            "startup_seconds": info.startup_seconds,
            "startup_breakdown_seconds": info.startup_breakdown_seconds,
            "startup_slowest_seconds": info.startup_slowest_seconds,
            "warm_up_seconds": self.statistics.warm_up_seconds(group),
            **(self.supervised.summary() if self.supervised else {}),
            **more,
        }
        summary |= self._usage.summary(steady_rate(summary))
        summary |= self.flops.summary(group, summary.get("mesh", {}), summary["samples_per_second"])
        if self.quick_stop:
            self.reporters = tuple(reporter for reporter in self.reporters if not isinstance(reporter, Curves))
        elif not self._transaction.is_pending:
            self._write_times()
        if group.rank == 0:
            if self.num_steps == info.first_step and self.loaded.start.resumes:
                summary = as_it_ended(self.run_dir, summary, self.note)
            if not self._transaction.is_pending:
                write_json(self.run_dir.summary, summary)
            elif self.supervised:
                self.supervised.ended_unchanged(status)
        self.summary, self.session.owns_summary = summary, False
        self._report_end()
        if group.rank == 0 and not self._transaction.is_pending:
            last()
        # A stopped run catches up at its next start.
        if self._backup and status == "completed" and (problem := self._backup.finish(lambda: bool(self.stop_request))):
            self.summary["backup_error"] = problem
            if group.rank == 0:
                note_backup_error(self.run_dir, problem)
        group.comm.idle_barrier()
        log.info("%s after step %d", status, self.num_steps)

    def _report_end(self) -> None:
        shown = dict(self.summary)
        if self.reporters and shown["status"] != "completed" and self.run_dir.has_checkpoint:
            # A roll-back that has made no step has not happened.
            shown["resume_with"] = (
                SAME_COMMAND if self._transaction.is_pending else how_to_resume(self.loaded.start.request, self.dir)
            )
        self.report(lambda reporter: reporter.on_end(shown))

    def _write_times(self) -> None:
        group = self.world
        if self._trace is not None:
            sections = group.comm.gather_objects(self._trace.sections, root=0)
            offsets = clock_offsets(group.comm, group.topology.nodes)
            if group.rank == 0:
                write_json(self.run_dir.trace, trace_json(sections, offsets))
        if steps := self.statistics.gather_steps(group):
            write_arrays(self.run_dir.steps, steps)

    def fail(self, error: BaseException) -> None:
        """Write to the run directory that the run failed, and restore the terminal. Any rank."""
        if self.summary or not hasattr(self, "session"):
            return
        self.summary = self.session.write_failure(error)
        try:
            self._report_end()
        except Exception as another:  # the first error is the one to report
            say(f"hpctrain: while ending: {another}", file=sys.stderr)


def write_arrays(path: Path, arrays: Mapping[str, np.ndarray], key: SecretKey | None = None) -> None:
    """A whole .npz file; with a key, an encrypted one."""
    write_whole(path, _npz_bytes(path, arrays, key))


def _npz_bytes(path: Path, arrays: Mapping[str, np.ndarray], key: SecretKey | None) -> bytes:
    content = io.BytesIO()
    np.savez(content, **arrays)  # type: ignore[arg-type]
    return key.seal(content.getvalue(), [path.name]) if key else content.getvalue()
