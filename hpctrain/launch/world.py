"""The world: joins all ranks of the job."""

from __future__ import annotations

import atexit
import sys
import warnings
from collections.abc import Callable, Mapping
from dataclasses import dataclass
from functools import partial
from typing import TYPE_CHECKING, Any, Literal, get_args

from hpctrain.base.import_hooks import after_import
from hpctrain.base.printable import say
from hpctrain.errors import DeadlockError, SettingsError
from hpctrain.launch.cores import cores_together, notes_on_cores, set_threads, share_of_cores, usable_cores
from hpctrain.launch.environment import (
    Launcher,
    correct_slurm_variables,
    detect_launcher,
    local_process,
    notes_on_compat,
    notes_on_override,
    prepare,
    remember_threads,
    tuning_file,
)
from hpctrain.launch.interpreter import check_plan
from hpctrain.launch.mismatch import check_world
from hpctrain.launch.open_files import raise_open_files_limit
from hpctrain.launch.rehearsal_orders import rehearsal_orders
from hpctrain.launch.startup import Startup
from hpctrain.launch.worker_import import check_not_imported_by_worker
from hpctrain.launch.workers import protect_workers
from hpctrain.layout.rank_group import RankGroup
from hpctrain.resilience.fatal import end_for_lost_rank, end_world, end_world_on_exceptions

if TYPE_CHECKING:
    from mpi4py import MPI

    from hpctrain.collectives.group import Group
    from hpctrain.comm.communicator import Communicator
    from hpctrain.launch.watchdog import Watchdog

ThreadLevel = Literal["auto", "multiple", "serialized", "funneled"]


@dataclass(frozen=True)
class World:
    """All ranks of the job.

    Attributes:
        group: the ranks.
        comm: the same ranks, for messages that are not counted as traffic.
        watchdog: flight recorder and stall watch of this process.
        launcher: that started the ranks.
        threads: number of compute threads of this rank.
        notes: messages for the user, e.g. that ranks share cores.
        startup: start-up time so far, by part.
    """

    group: Group
    comm: Communicator
    watchdog: Watchdog
    launcher: Launcher
    threads: int
    notes: tuple[str, ...]
    startup: Startup

    @property
    def ranks(self) -> RankGroup:
        """For work that all ranks fail together."""
        return self.group.rank_group


@dataclass(frozen=True)
class _Joined:
    """The world of this process, and the arguments with which `init` made it."""

    world: World
    settings: dict[str, Any]

    def again(self, comm: MPI.Intracomm | None, given: Mapping[str, Any]) -> Group:
        """The group, for a repeated call of `init`; raises SettingsError for a `comm` with other ranks."""
        if comm is not None:
            from hpctrain.comm.mpi import has_same_ranks

            if not has_same_ranks(comm, self.world.comm):
                raise SettingsError(
                    f"init(comm=...) with {comm.size} ranks: this process has already joined others, as rank "
                    f"{self.world.comm.rank} of {self.world.comm.size}, and has one world at a time. For a part of "
                    "it use init().split(color); for another one call init().close() before"
                )
        changed = {name: value for name, value in given.items() if self.settings.get(name) != value}
        of_world: tuple[str, ...] = ("tuning", "device_path", "thread_level")
        fixed = {name: changed.pop(name) for name in of_world if name in changed}
        if self.world.group.calls.checked and changed.get("check") is False:
            fixed["check"] = changed.pop("check")
        if self.settings.get("stall_seconds") and changed.get("stall_seconds") == 0:
            fixed["stall_seconds"] = changed.pop("stall_seconds")
        if fixed:
            words = ", ".join(f"{name}={value!r}" for name, value in fixed.items())
            warnings.warn(
                f"init({words}) has no effect: this process has already joined the other ranks. Pass these arguments "
                "to the first call; distribute() and python -m hpctrain.train also join the ranks",
                stacklevel=3,
            )
        if changed.get("stall_action") == "stop":
            _notes_on_thread_level(self.world.comm, stops_at_stalls=True)
        self.settings.update(changed)
        if changed.keys() & {"stall_seconds", "stall_action"}:
            self.watch_stalls()
        if changed.get("check"):
            self.world.group.check_calls()
        return self.world.group

    def watch_stalls(self) -> None:
        """Start the stall watch, or change its settings. All ranks."""
        settings, stop = {**_DEFAULTS, **self.settings}, partial(end_world, comm=self.world.comm, log=None)
        then = stop if settings["stall_action"] == "stop" else partial(_stop_if_deadlock, stop)
        self.world.watchdog.watch_stalls(self.world.comm, settings["stall_seconds"], then)


_DEFAULTS: Mapping[str, Any] = {
    "tuning": "",
    "check": False,
    "stall_seconds": 300.0,
    "stall_action": "report",
    "device_path": "auto",
    "thread_level": "auto",
}
_HERE: list[_Joined] = []  # at most one
AFTER_INIT: list[Callable[[World], None]] = []  # called when `init` has joined the ranks


def join(
    threads: int = 0,
    tuning: str = "",
    device_path: str = "auto",
    stall_seconds: float = 0.0,
    stall_action: Literal["report", "stop"] = "report",
    of: MPI.Intracomm | None = None,
    thread_level: ThreadLevel = "auto",
) -> World:
    """Join the other ranks. All ranks must call, if possible before the import of NumPy, which reads `threads` then.

    Args:
        threads: number of threads of this rank; 0: its share of the node's cores.
        tuning: path of a tuning file; default: the one in the environment variable HPCTRAIN_TUNING, or else the tables
            of the package.
        device_path: for arrays on GPUs; see `init`.
        stall_seconds, stall_action: with "stop", a process ends if it waits longer than this for others to connect.
        of: a communicator whose ranks are to be the world, instead of all that the launcher has started.
        thread_level: to request from MPI; see `init`.

    Raises EnvironmentProblem if launcher and MPI do not fit together, and SettingsError if rank 0 cannot use the tuning
    file.
    """
    startup, launcher = Startup(), detect_launcher()
    check_not_imported_by_worker(launcher)
    protect_workers()
    check_plan(launcher.size, launcher.name)
    raise_open_files_limit()
    notes = notes_on_override() + notes_on_compat()
    preparation = prepare(launcher, threads)
    from hpctrain.collectives.group import Group  # these import NumPy, which reads its threads from the environment
    from hpctrain.launch.connection import connect_ranks, notes_on_library, watch_end
    from hpctrain.launch.cuda_probe import prove_cuda_aware
    from hpctrain.launch.tuning_file import agreed_tuning, notes_on
    from hpctrain.launch.watchdog import watchdog_of_process

    startup.end("import")
    stop_after = stall_seconds if stall_action == "stop" else 0.0
    if of is None:
        level = "" if thread_level == "auto" else thread_level
        comm = connect_ranks(launcher, preparation.crowded, stop_after, level)
        check_plan(comm.size, launcher.name)
        notes += notes_on_library(launcher, comm)
        part = None
    else:
        from hpctrain.comm.mpi import library, num_started, world

        if local_process() is not None:
            raise SettingsError(
                "init(comm=...): python -m hpctrain.local starts ranks without MPI, so each is alone in its "
                "communicators: use mpirun or srun, or leave out comm"
            )
        check_world(launcher, max(of.size, num_started()), library())
        comm = part = world(of)
    watch_end(comm, of)
    if launcher.launched:
        end_world_on_exceptions(comm)
    correct_slurm_variables(launcher)
    notes += _notes_on_thread_level(comm, stop_after > 0)
    _keep_backward_in_this_thread()
    node = comm.split_by_node()
    affinities, local_rank = node.gather_objects(usable_cores()), node.rank
    node.close()
    cores = cores_together(affinities)
    file = tuning or tuning_file()
    watchdog = watchdog_of_process(comm.rank, comm.size, part)
    # A part of the ranks does not see the others that use its cores.
    tables = agreed_tuning(comm, file, len(affinities) > cores or (of is not None and preparation.crowded))
    if (rehearsal := rehearsal_orders()) and rehearsal.through_host:
        device_path = "staged"
    group = Group(comm, tables, watchdog.recorder, prove_cuda_aware, device_path)
    if of is not None and launcher.local_rank is not None and launcher.local_size:
        group.places_on_node.insert(0, (launcher.local_rank, launcher.local_size))
    atexit.register(group.worker.close)  # runs after functions registered later, such as the end of the stall watch
    used = preparation.threads
    if not preparation.threads_chosen and of is None:  # other ranks of the node use their share for something else
        used = share_of_cores(affinities, local_rank)
        remember_threads(used)
    set_threads(used)
    startup.end("mpi_init")
    ranks, own = len(affinities), len(affinities[local_rank])
    notes += notes_on_cores(ranks, cores if ranks > cores else max(cores, preparation.cores), own, used)
    if not preparation.threads_chosen and own < preparation.cores // ranks and launcher.name.startswith("mpirun"):
        left_idle = f"mpirun binds each rank to {own} of {preparation.cores // ranks} cores"
        notes.append(f"{left_idle}: use them all with mpirun --bind-to none")
    notes += notes_on(group.tuning, comm.library, file)
    joined_now = World(group, comm, watchdog, launcher, used, tuple(notes), startup)
    if joined() is None:
        _HERE[:] = [_Joined(joined_now, {})]
    return joined_now


def _keep_backward_in_this_thread() -> None:
    """For a GPU, torch runs backward and its hooks in another thread, which MPI's thread level may not allow."""
    from hpctrain.comm.background import limited_thread_level

    if limited_thread_level() in ("single", "funneled"):
        after_import("torch", lambda torch: torch.autograd.set_multithreading_enabled(False))


def _notes_on_thread_level(comm: Communicator, stops_at_stalls: bool) -> list[str]:
    """A note if threads may not call MPI together; raises SettingsError if the stall watch must end the job, or if the
    levels of ranks differ. All ranks.
    """
    from hpctrain.comm.background import HOW_TO_GET_THREADS, limited_thread_level

    level = limited_thread_level()
    if len(levels := set(comm.gather_objects(level or "multiple"))) > 1:
        raise SettingsError(
            f"ranks run MPI with different thread levels ({', '.join(sorted(levels))}): pass MPI4PY_RC_THREAD_LEVEL to "
            "all nodes (mpirun -x), or use comm.thread_level"
        )
    if not level:
        return []
    if stops_at_stalls:
        raise SettingsError(
            f'stall_action="stop" needs the thread level "multiple", and {comm.library} runs with "{level}": use '
            f'stall_action="report", or {HOW_TO_GET_THREADS}'
        )
    return [f"MPI's thread level is {level}: communication does not overlap computation, and stalls are not reported"]


def init(
    tuning: str | None = None,
    check: bool | None = None,
    stall_seconds: float | None = None,
    stall_action: Literal["report", "stop"] | None = None,
    device_path: Literal["auto", "nccl", "cuda_aware", "staged", "gloo"] | None = None,
    comm: MPI.Intracomm | None = None,
    thread_level: ThreadLevel | None = None,
    kernels: Literal["auto", "torch"] | None = None,
) -> Group:
    """Join the other ranks of this job, and return the group of all ranks.

    It corresponds to MPI_Init, and the group to MPI_COMM_WORLD. It works under mpirun, srun, torchrun and other
    launchers, under `python -m hpctrain.local`, and in a single process, which is then the only rank. If MPI is
    missing, or the launcher does not start MPI, the ranks connect through torch.distributed.

    All ranks must make the first call, with the same arguments. After that call, an uncaught exception on one rank ends
    all ranks, because the others would wait forever. Ranks also end within seconds if they can never continue: they are
    in different calls, or they wait for a rank that has ended.

    A process has one world. Further calls return the same group until it is closed, and `distribute` uses this group
    too. If all ranks make a later call, it can turn `check` on, and change `stall_seconds` and `stall_action`. Any call
    can change `kernels`. Other changes have no effect, and give a warning.

    Args:
        tuning: the path of a file from `python -m hpctrain.bench collectives --out FILE`. An all-reduce with
            `algorithm="auto"` then chooses by the times in this file, which rank 0 reads for all ranks. Default: the
            file in the environment variable HPCTRAIN_TUNING. Without a file, "auto" follows a fixed rule.
        check: with True, the ranks compare each collective before they run it, as after `Group.check_calls`. Default:
            False.
        stall_seconds: if a rank waits longer than this in one call, a report on standard error shows the state of all
            ranks. 0 turns the report off. Default: 300.
        stall_action: "stop" ends all ranks after that report. With the default, "report", the ranks keep waiting.
        device_path: how arrays in GPU memory are sent. "nccl" uses NCCL or RCCL, and needs a GPU for each rank.
            "cuda_aware" uses a CUDA-aware MPI. "staged" copies the arrays through host memory. The default, "auto",
            takes the first of these three that passes a test, and `Group.describe_path` returns the choice. "gloo" is
            for tests without a GPU: it runs the code of "nccl" with tensors on the CPU.
        comm: a communicator of mpi4py, for a program that uses its other ranks for something else. The ranks of `comm`
            become the world: they must all call `init`, and no other rank may. hpctrain sends its messages on a
            duplicate of `comm`, which stays open.
        thread_level: the thread level to request from MPI, unless MPI has been started already. The default, "auto", is
            "multiple", or the value of MPI4PY_RC_THREAD_LEVEL. Use "serialized" or "funneled" if the fast transport of
            your MPI does not support threads. Asynchronous calls then make progress only while this rank waits, and
            stalls are not reported.
        kernels: with "auto", oneDNN computes torch's large float32 matrix products for the rest of the process, on
            processors where oneDNN is faster. Only the rounding of the products changes. The default, "torch", keeps
            torch's own kernels. A later `Run` or `fit` uses this value for the setting `run.kernels`, unless you give
            that setting.

    Returns:
        The `Group` of all ranks.

    Raises EnvironmentProblem if the launcher, such as mpirun, belongs to another MPI than the library that mpi4py uses.
    Raises SettingsError for a wrong `stall_seconds`, `stall_action`, `thread_level` or `kernels`, and for a `comm` that
    is MPI.COMM_NULL or an inter-communicator.

    Example:
        world = hpctrain.init()
        print(f"I am rank {world.rank} of {world.size}")
        assert hpctrain.init() is world
    """
    asked = {
        "tuning": tuning,
        "check": check,
        "stall_seconds": stall_seconds,
        "stall_action": stall_action,
        "device_path": device_path,
        "thread_level": thread_level,
    }
    given = {name: value for name, value in asked.items() if value is not None}
    settings = {**_DEFAULTS, **given}
    seconds, action = settings["stall_seconds"], settings["stall_action"]
    if action not in ("report", "stop") or not seconds >= 0:
        raise SettingsError(
            f'init: stall_action="{action}" and stall_seconds={seconds}: the action must be "report" or "stop", and '
            "the seconds at least 0"
        )
    if settings["thread_level"] not in get_args(ThreadLevel):
        raise SettingsError(
            f"init(thread_level={thread_level!r}): it must be one of {', '.join(get_args(ThreadLevel))}"
        )
    if kernels not in (None, "auto", "torch"):
        raise SettingsError(f'init(kernels={kernels!r}): it must be "auto" or "torch"')
    if kernels:
        from hpctrain.torch_support.kernels import choose

        choose(kernels)
    if comm is not None:
        try:
            from hpctrain.comm.mpi import intracommunicator
        except (ImportError, RuntimeError) as error:
            raise SettingsError(f"init(comm=...) needs MPI, which cannot be loaded ({error})") from error

        comm = intracommunicator(comm)
    if joined() is not None:
        return _HERE[0].again(comm, given)
    world = join(0, settings["tuning"], settings["device_path"], seconds, action, comm, settings["thread_level"])
    _HERE[:] = [_Joined(world, settings)]
    from hpctrain.launch.connection import notes_on_unloadable_mpi

    for note in notes_on_override():  # else a forgotten variable would make copies of a script without a word
        say(f"hpctrain: {note}", file=sys.stderr)
    if world.comm.rank == 0:  # a script without a run has no header
        for note in notes_on_unloadable_mpi(world.launcher, world.comm):
            say(f"hpctrain: {note}", file=sys.stderr)
    world.watchdog.record_to_temporary_file()
    world.watchdog.watch_peers(world.group.node_comm, partial(end_for_lost_rank, comm=world.comm))
    _HERE[0].watch_stalls()
    if settings["check"]:
        world.group.check_calls()
    for callback in [*AFTER_INIT]:
        callback(world)
    return world.group


def joined() -> Group | None:
    """The group that `init` returns, if this process has joined other ranks and not closed it."""
    return _HERE[0].world.group if _HERE and not _HERE[0].world.group.is_closed else None


def joined_world() -> World:
    """The world of `init`, which is called if need be."""
    init()
    return _HERE[0].world


def _stop_if_deadlock(stop: Callable[[BaseException], object], stall: BaseException) -> None:
    """For other stalls the report is sufficient."""
    if isinstance(stall, DeadlockError):
        stop(stall)
