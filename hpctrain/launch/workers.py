"""Lets the workers of a rank outlive a stop request, which the rank needs them for until it has saved.

mpirun and torchrun signal the process group of a rank, and Slurm signals every process of a job. So each process of
`multiprocessing`, which DataLoader and `concurrent.futures` use too, starts with the stop signals blocked. A thread of
the worker receives them. It passes on only those that its parent has sent, or that the worker handles itself.

`multiprocessing` has no public hook that runs in a new worker before the script is imported, so it is patched.
"""

from __future__ import annotations

import os
import re
import signal
import subprocess
import sys
import threading
from collections.abc import Callable, Collection, Iterator, Mapping, Sequence
from contextlib import contextmanager
from functools import cache, partial, wraps
from pathlib import Path
from types import ModuleType
from typing import Any

from hpctrain.base.import_hooks import after_import
from hpctrain.base.text import system_text
from hpctrain.launch.environment import detect_launcher
from hpctrain.launch.worker_import import keep_from_starting_mpi
from hpctrain.resilience.stop_request import SIGNALS, StopRequest

_SECONDS_TO_END = 0.5  # after `terminate`
_OF_PROGRAMS = signal.SIGTERM, signal.SIGINT  # they keep ignoring the others, with which a job is asked to save
_LOOK_SECONDS = 1.0  # between two looks of a worker at whether its parent is alive
# A new Python gets the `sys.path` of its parent only later, and may not find this hpctrain without it.
_FIRST_STATEMENTS = (
    f"import sys; sys.path.insert(0, {str(Path(__file__).parents[2])!r}); import hpctrain; del sys.path[0]; "
    "import hpctrain.launch.workers; hpctrain.launch.workers.begin_new_python(); "
)


@cache
def protect_workers() -> None:
    """Apply to all workers that this process starts from now on."""
    after_import("multiprocessing.util", _patch)


def protect_workers_of_rank() -> None:
    """The same if a launcher has started this process, which may start a pool before it joins the other ranks."""
    if detect_launcher().launched:
        protect_workers()


def begin_new_python() -> None:
    """The first call in a spawned worker and in a fork server."""
    protect_workers()
    keep_from_starting_mpi(detect_launcher())


def _patch(util: ModuleType) -> None:
    process_class = util.process.BaseProcess
    start, bootstrap, start_python = process_class.start, process_class._bootstrap, util.spawnv_passfds
    terminate = process_class.terminate

    @wraps(start)
    def start_protected(process: Any) -> None:
        with _mask(signal.SIG_BLOCK, SIGNALS):
            start(process)

    @wraps(bootstrap)
    def bootstrap_protected(process: Any, *args: Any, **kwargs: Any) -> Any:
        _filter_signals(process._parent_pid)
        return bootstrap(process, *args, **kwargs)

    @wraps(terminate)
    def terminate_surely(process: Any) -> None:
        terminate(process)
        # The worker's thread needs the interpreter's lock, which a regular expression may hold for ever.
        if process.is_alive() and _dies_of_sigterm(process.pid):
            process.join(_SECONDS_TO_END)
            if process.is_alive():
                process.kill()

    @wraps(start_python)
    def start_protected_python(path: Any, arguments: Sequence[Any], descriptors: Any) -> Any:
        arguments = list(arguments)
        if "-c" not in arguments:  # a frozen program
            return start_python(path, arguments, descriptors)
        place = arguments.index("-c") + 1
        arguments[place] = _FIRST_STATEMENTS + arguments[place]
        with _mask(signal.SIG_BLOCK, SIGNALS):  # a fork server may be started without a worker
            return start_python(path, arguments, descriptors)

    process_class.start, process_class._bootstrap = start_protected, bootstrap_protected
    process_class.terminate = terminate_surely
    vars(util)["spawnv_passfds"] = start_protected_python


def _dies_of_sigterm(pid: int) -> bool:
    """Whether the process neither handles nor ignores it."""
    masks = re.findall(r"(?m)^Sig(?:Ign|Cgt):\s*(\w+)", system_text(Path(f"/proc/{pid}/status")))
    return bool(masks) and not any(int(mask, 16) >> (signal.SIGTERM - 1) & 1 for mask in masks)


def _filter_signals(parent: int) -> None:
    """In a worker, before its work begins."""
    signal.pthread_sigmask(signal.SIG_BLOCK, SIGNALS)
    for number in SIGNALS:
        # A forked worker has the handlers of the run, with which `Pool.terminate` would wait for it for ever.
        if isinstance(getattr(signal.getsignal(number), "__self__", None), StopRequest):
            signal.signal(number, signal.default_int_handler if number == signal.SIGINT else signal.SIG_DFL)
    signal.signal(signal.SIGURG, lambda *_: None)  # see `_deliver`
    _let_programs_be_terminated()
    inherited = {number: signal.getsignal(number) for number in SIGNALS}
    threading.Thread(target=_receive, args=(parent, inherited), name="hpctrain signals", daemon=True).start()


def _receive(parent: int, inherited: Mapping[signal.Signals, object]) -> None:
    from multiprocessing import parent_process

    while True:
        received = signal.sigtimedwait(SIGNALS, _LOOK_SECONDS)
        if received:
            number = signal.Signals(received.si_signo)
            handler = signal.getsignal(number)
            has_own_handler = callable(handler) and handler != inherited[number]
            if has_own_handler or received.si_pid in (parent, os.getpid()):
                _deliver(number)
        # The signal that was withheld may have ended the parent, and nothing else would end this worker.
        starter = parent_process()
        if starter and starter.pid == parent and not starter.is_alive():
            os._exit(0)


def _deliver(number: signal.Signals) -> None:
    # torch's handler exits with 0 only if the parent is the sender. The loader takes any other end for a crash.
    get_worker_info = getattr(sys.modules.get("torch.utils.data"), "get_worker_info", lambda: None)
    if number == signal.SIGTERM and get_worker_info() and not callable(signal.getsignal(number)):
        os._exit(0)
    with _mask(signal.SIG_UNBLOCK, [number]):
        signal.raise_signal(number)
    # Python runs handlers in the main thread, which goes on waiting in a system call until a signal interrupts it.
    signal.pthread_kill(threading.main_thread().ident or 0, signal.SIGURG)


@cache
def _let_programs_be_terminated() -> None:
    """A program that the worker starts, such as ffmpeg, would inherit its mask, and ignore `Popen.terminate`."""
    unblock = partial(signal.pthread_sigmask, signal.SIG_UNBLOCK, _OF_PROGRAMS)
    os.register_at_fork(after_in_child=unblock)  # a worker of this worker blocks them again
    init: Callable[..., None] = subprocess.Popen.__init__

    @wraps(init)
    def init_unblocked(*args: Any, **kwargs: Any) -> None:
        with _mask(signal.SIG_UNBLOCK, _OF_PROGRAMS):
            init(*args, **kwargs)

    subprocess.Popen.__init__ = init_unblocked  # type: ignore[method-assign]


@contextmanager
def _mask(how: int, numbers: Collection[int]) -> Iterator[None]:
    """Context in which this thread blocks or unblocks these signals. A new process inherits that."""
    before = signal.pthread_sigmask(how, numbers)
    try:
        yield
    finally:
        signal.pthread_sigmask(signal.SIG_SETMASK, before)
