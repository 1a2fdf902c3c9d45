"""`RunLifecycle`: the `with` block of a run, which opens and closes its directory, checkpoint and services."""

from __future__ import annotations

import logging
import sys
from collections.abc import Callable, Iterable, Sequence
from contextlib import ExitStack
from dataclasses import replace
from functools import cached_property, partial
from os import geteuid
from types import TracebackType
from typing import TYPE_CHECKING, Self

from hpctrain.base.notes import OPEN_RUNS
from hpctrain.checkpoint.folder import Folder
from hpctrain.checkpoint.node_memory import NodeSnapshots
from hpctrain.checkpoint.reader import Checkpoint
from hpctrain.comm.trace_json import Trace
from hpctrain.errors import HpctrainError, SettingsError
from hpctrain.job.record import script_record
from hpctrain.job.run_settings import RunSettings
from hpctrain.launch.cores import set_threads
from hpctrain.launch.environment import given_settings
from hpctrain.launch.supervision import current_orders, supervision
from hpctrain.launch.user_key import keyring_of, run_keys
from hpctrain.launch.world import World, joined_world
from hpctrain.resilience.fatal import end_world_on_exceptions
from hpctrain.run.device import use_torch_device
from hpctrain.run.gpu import Gpu, use_gpu
from hpctrain.run.metric_objects import MetricObjects
from hpctrain.run.reports import RunReports
from hpctrain.run.run_state import RunState
from hpctrain.run.saving.checkpoint_saver import CheckpointSaver, Found, find_checkpoint
from hpctrain.run.saving.quick_stop import QuickStop
from hpctrain.run.saving.tracked import TrackedState
from hpctrain.run.service import Service
from hpctrain.run.session import Session
from hpctrain.run.start import choose_services
from hpctrain.run.start.load import load_command
from hpctrain.run.start.request import Command
from hpctrain.run.step_end import StepEnd
from hpctrain.run.timing.step_timer import StepTimer
from hpctrain.run.transaction import StartTransaction
from hpctrain.run.usage.flops import ModelFlops
from hpctrain.run.usage.meter import UsageMeter
from hpctrain.run_dir import settings_files
from hpctrain.run_dir.run_dir import RunDir
from hpctrain.run_dir.trust import notes_on_access
from hpctrain.security.access import user_name
from hpctrain.security.cipher import SecretKey
from hpctrain.security.record_seal import check_seal
from hpctrain.torch_support import kernels
from hpctrain.version import __version__

if TYPE_CHECKING:
    import torch

    from hpctrain.run.script_loop import ScriptLoop
    from hpctrain.run.script_run import ScriptRun

log = logging.getLogger("hpctrain")


class RunLifecycle(RunState):
    """The base class of `Run`. The loops of scripts and jobs use its `step_end` and its `reports`."""

    metric_objects: MetricObjects

    def __init__(self, overrides: Sequence[str]) -> None:
        """`overrides`: the settings that a script gives."""
        super().__init__()
        self._overrides = overrides
        self._transaction = StartTransaction()
        self.reports = RunReports(self, self._transaction)
        self.step_end = StepEnd(self, self.reports, self._transaction)
        self._is_script = True
        self._script: ScriptRun | None = None
        self._until_the_end = ExitStack()

    @property
    def _loop(self) -> ScriptLoop | None:
        return self._script.loop if self._script else None

    def __enter__(self) -> Self:
        try:
            self._open()
        except BaseException as error:
            self._close(error)
            raise
        return self

    def __exit__(self, _: object, error: BaseException | None, __: TracebackType | None) -> None:
        if isinstance(error, SystemExit) and (self.summary or error.code in (0, None)):
            error = None
        try:
            if error is None and self._loop and not self.summary:
                self._loop.checks.on_meeting()
                self._loop.finish()
        except BaseException as failure:
            self._close(failure)
            raise
        self._close(error)

    def _open(self) -> None:
        # Catch stop requests, and join the other ranks; those of a job have joined already.
        self._until_the_end.enter_context(self.stop_request)
        if self._is_script:
            self._join_as_script()
        OPEN_RUNS.append(self.record_note)
        self.at_end(partial(OPEN_RUNS.remove, self.record_note))
        self.startup.begin_run()
        self.startup.end("import")
        self.reports.usage.open(self.startup.total)
        self.at_end(self.reports.usage.close)
        self.at_end(self.flops.close)

        # Create and lock the directory.
        run_dir = self.session.open(self.settings, self.loaded, self._until_the_end, is_absolute=self.is_adopted)
        self.startup.end("run_dir")
        self._use(run_dir)
        self.at_end(self.saver.close)

        # Find the checkpoint. What this start would write over an earlier one then waits for its first step.
        self.checkpoint = self._find_checkpoint()
        self.session.world.ranks.each(lambda: self._transaction.begin(self))
        if self.world.rank == 0:
            what = f"continued from step {self.checkpoint.step}" if self.checkpoint else "started"
            log.info("%s by %s (uid %d)", what, user_name(geteuid()), geteuid())
            self.reports.notes += notes_on_access(self.settings.run, run_dir.path, self.session.access)

        # Prepare what is loaded from it: the tracked objects, the services, and the loop of a script.
        self.tracked = TrackedState(self.world, self.checkpoint, self.note)
        self.tracked.metrics = self.metric_objects
        self.at_end(self.metric_objects.close)
        self.metric_objects.watch()
        self._add_services(choose_services.services_after_checkpoint(self))
        self.startup.end("resume")
        if self._is_script:
            self._begin_script()
            for service in self.services:
                service.before_steps()

    def _close(self, error: BaseException | None) -> None:
        with self._until_the_end:
            self._script = None
            if error is not None and self._is_script:
                self.reports.fail(error)
                if hasattr(self, "session"):
                    run_dir = self.session.run_dir if isinstance(error, HpctrainError) else None
                    comm = self.session.world.comm
                    end_world_on_exceptions(comm, run_dir.rank_log(comm.rank) if run_dir else None)

    # The phases of the opening

    def _join_as_script(self) -> None:
        from hpctrain.run.following.loop_values import loop_values

        world = joined_world()
        self.session = Session(world)  # so that a refusal of the settings can be reported
        if others := [setting for setting in self._overrides if not isinstance(setting, str)]:
            raise SettingsError(f'a setting is a text such as "checkpoint.every_steps=100", not {others[0]!r}')
        outer, own = world.ranks.each(given_settings), [*kernels.chosen_settings(), *self._overrides]
        command = Command(None, outer, own, loops=loop_values())
        self.loaded = world.ranks.once(lambda: load_command(replace(command, orders=current_orders())))
        self.reports.notes += self.loaded.notes
        if world.group.rank == 0:  # the settings of a job are compared by their values
            self.reports.settings_files.add_files(settings_files.in_arguments())
        settings = RunSettings.of_job(self.loaded.job)
        exporters = settings.run.metrics_to if world.group.rank == 0 else ()
        world.ranks.each(lambda: choose_services.check_installed(exporters))
        if settings.run.threads:
            set_threads(settings.run.threads)
            world = replace(world, threads=settings.run.threads)
        self._join(world, settings)
        if settings.run.kernels == "auto" or any("run.kernels" in setting for setting in (*outer, *own)):
            self.use_kernels()  # else the script may get advice

    def _join(self, world: World, settings: RunSettings) -> None:
        self.world, self.settings, self.session = world.group, settings, Session(world)
        self.keyring = keyring_of(settings.checkpoint)
        self.reports.trace = Trace() if settings.run.trace else None
        self.timer = StepTimer(world.group.traffic, self.reports.trace)
        self.reports.usage = UsageMeter(world.group)
        # A count would reveal the size of a private batch, and would take the profiler from run.profile.
        counts = settings.run.count_flops and not (settings.privacy.is_on or settings.run.profile)
        self.flops = ModelFlops(self.timer, counts=counts)

    def _use(self, run_dir: RunDir) -> None:
        world, self.run_dir = self.world, run_dir
        on_node = world.topology.local_size(world.rank)
        storage = Folder(run_dir.checkpoints, heads={})
        self.saver = CheckpointSaver(
            self.settings.checkpoint, storage, world.comm, on_node, self.step_end.on_published, self.note
        )
        self.quick_stop = QuickStop(world.comm, run_dir.storage, self.settings.checkpoint.keep, self.note)
        self.tracked = TrackedState(world, None, self.note)

    def _add_services(self, services: Iterable[Service]) -> None:
        for service in services:
            self.services.append(service)
            self.at_end(service.close)

    def _find_checkpoint(self) -> Checkpoint | None:
        self._until_the_end.enter_context(self.keyring.in_use())
        self._add_services(choose_services.services_before_checkpoint(self))
        find: Callable[[], Found] = self._unlock_and_find
        for service in self.services:
            find = partial(service.find_checkpoint, find)
        checkpoint, notes = find()
        self.reports.notes += notes
        if checkpoint:
            self.at_end(checkpoint.release)
            self.reports.notes += checkpoint.notes
            checkpoint.on_note = self.note
        if checkpoint and checkpoint.written_by not in ("", __version__):
            self.reports.notes.append(
                f"hpctrain {checkpoint.written_by:.20} wrote the checkpoint, and this is {__version__}: "
                "corrections in CHANGELOG.md apply from this step on"
            )
        return checkpoint

    def _unlock_and_find(self) -> Found:
        """The key is read only here, because a service may first restore its file."""
        world, start = self.world, self.loaded.start
        unlock = partial(run_keys, self.run_dir, self.settings.checkpoint, start.resume_setting, self.keyring.source)
        key, key_to_resume = self.session.world.ranks.collect(lambda: (None, None) if world.rank else unlock())[0]
        if key_to_resume or key:
            self.session.world.ranks.once(lambda: self._check_record(key_to_resume or key))
        self.run_dir = replace(self.run_dir, key=key)
        self.saver.storage = Folder(self.run_dir.checkpoints, key, heads={})

        # Under a supervisor, the memory of the nodes may hold a newer step than the disk.
        memory = None
        if (files := supervision()) and (folder := files.snapshots(self.dir)):
            memory = NodeSnapshots(folder, world.comm, world.topology.ranks_on(world.topology.nodes[world.rank]), key)
        on_disk = partial(find_checkpoint, start, self.run_dir, world, key_to_resume)
        return self.saver.find(start, on_disk, memory)

    def _check_record(self, key: SecretKey | None) -> None:
        """The settings of this start came from job.json before the key was known. No code that they name has run."""
        earlier = self.loaded.start.predecessor
        if earlier and earlier.record and not self.settings.run.trust_dir:
            check_seal(earlier.record, key, RunDir(earlier.path).job, "set run.trust_dir=true if you have edited it")

    def _begin_script(self) -> None:
        from hpctrain.run.script_run import ScriptRun

        script = self._script = ScriptRun(self, self.reports, self.step_end)
        self.at_end(script.loop.served.close)
        self.at_end(script.end_workers)
        self._add_services(choose_services.services_of_script(script.loop))

        # Choose the device, and seed its generators.
        if "torch" in sys.modules:
            _ = self.device  # before the script allocates on a GPU
        script.seed_generators()
        self.at_end(script.loop.draws.close)
        self.reports.describe(script_record(self.settings.tables(), sys.argv))

    # For the opening, and for the loop that drives the run

    @cached_property
    def device(self) -> torch.device:
        """The torch device of this rank: its GPU, or the CPU if there is no GPU.

        A GPU also becomes torch's current device, so "cuda" means the same GPU. The setting "run.device=cpu" selects
        the CPU in any case.

        Example:
            model = model.to(run.device)
            outputs = model(x.to(run.device))
        """
        import torch

        self.compute_with("torch")
        return torch.device(use_torch_device(self.settings.run.device, self.world))

    def compute_with(self, engine: str) -> None:
        """Internal: if this library computes on a GPU, make that the current one, and report its times and memory."""
        self.reports.engine = engine
        if self.reports.gpu is None and (gpu := use_gpu(engine, self.settings.run.device, self.world)):
            self._report_gpu(gpu)

    def _report_gpu(self, gpu: Gpu) -> None:
        self.reports.gpu = gpu
        self.reports.usage.add_gpu(gpu.identity())
        self._until_the_end.enter_context(self.timer.following(gpu))

    def use_kernels(self, *, is_reproducible: bool = False) -> None:
        """Internal: apply `run.kernels` until the `with` block ends."""
        self._until_the_end.enter_context(kernels.using(self.settings.run.kernels, is_reproducible=is_reproducible))

    def note(self, message: str) -> None:
        """Show a message in the terminal, and write it to the log.

        Only the message of rank 0 is shown, so the other ranks need not call it. For a message of another rank, use
        `warn`.

        Args:
            message: the text to show.

        Example:
            run.note(f"training on {len(dataset)} samples")
        """
        if self.info is None and not self.reporters:
            self.reports.notes.append(message)
        else:
            self.session.notes.add([message])
        self.reports.report(lambda reporter: reporter.on_note(message))

    def at_end(self, clean_up: Callable[[], None]) -> None:
        """Internal: register a function that is called when the `with` block ends."""
        self._until_the_end.callback(clean_up)
