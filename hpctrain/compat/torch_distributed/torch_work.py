"""Work objects: returned by asynchronous calls, to wait for the operation in the background."""

from __future__ import annotations

import os
import threading
from collections.abc import Callable, Sequence
from concurrent.futures import ThreadPoolExecutor
from contextlib import nullcontext, suppress
from datetime import timedelta
from typing import Any

import torch
from torch.distributed import DistBackendError, Work

from hpctrain.comm.background import HOW_TO_GET_THREADS, BackgroundTask, BackgroundWorker, limited_thread_level
from hpctrain.comm.communicator import Steps
from hpctrain.compat.torch_distributed.torch_callbacks import Origin, name_callbacks
from hpctrain.compat.torch_distributed.torch_operands import Operand
from hpctrain.errors import CommunicationError, EnvironmentProblem
from hpctrain.torch_support import internals

_MOST_CALLBACKS = 10_000  # maximum number of threads: a callback may wait for another one, which needs its own thread

Result = list[torch.Tensor]


class Background:
    """The background threads of a process: one runs all operations, others run callbacks.

    A callback of a future may itself wait for a collective, so it never runs in the thread that runs the collectives.
    """

    def __init__(self) -> None:
        """Raises EnvironmentProblem if MPI allows no threads: only a thread can complete torch's futures."""
        if level := limited_thread_level():
            raise EnvironmentProblem(
                f'the backend hpctrain of torch.distributed needs the thread level "multiple", and MPI runs with '
                f'"{level}": {HOW_TO_GET_THREADS}'
            )
        self.worker = BackgroundWorker(seconds_to_yield=2e-4)
        self.callbacks = ThreadPoolExecutor(_MOST_CALLBACKS, "hpctrain callbacks")
        # for each open process group, a function that starts to leave it
        self.leaves: set[Callable[[], BackgroundTask[None]]] = set()
        self._owner = os.getpid()

    def end(self) -> None:
        """End of the program: leave all process groups. With MPI, ranks wait for each other then in any case."""
        if self._owner == os.getpid():  # and not a process that was forked from it
            for task in [leave() for leave in self.leaves]:
                with suppress(CommunicationError):
                    task.wait()
            self.worker.close()


class BackgroundWork(Work):
    """Implements `torch.distributed.Work` by a task."""

    def __init__(
        self,
        background: Background,
        name: str,
        timeout: timedelta,
        result: Result,
        origin: Callable[[], Origin] | None = None,
    ) -> None:
        """`begin` assigns its task; `result` are the tensors that it fills. `origin()` names its callbacks."""
        super().__init__()
        self._background = background
        self._name = name
        self._timeout = timeout
        self._result = result
        self._origin = origin
        self._task: BackgroundTask[Any]
        self._in_background = False
        self._future: torch.futures.Future[Result] | None = None
        self._lock = threading.Lock()  # protects the future
        self._has_ended = False
        self._failure: BaseException | None = None
        self.source = -1
        self._in_profile: torch.futures.Future[None] | None = None
        if internals.profiler_enabled():
            self._in_profile = torch.futures.Future()
            with torch.profiler.record_function(f"hpctrain:{name}") as event:
                event._call_end_callbacks_on_future(self._in_profile)

    def steps(self, steps: Steps[Any], written: Sequence[Operand]) -> Steps[None]:
        """These steps, followed by copying received data to the tensors in `written`, and marking this as complete."""
        try:
            yield from steps
            for operand in written:
                operand.write_back()
        except GeneratorExit:
            self._end(DistBackendError(f"{self._name}: the process group was closed"))
            raise
        except Exception as failure:
            self._end(DistBackendError(f"{self._name}: {failure}"))
        else:
            self._end(None)

    def begin(self, task: BackgroundTask[Any], in_background: bool) -> BackgroundWork:
        """`task` runs these steps: in the background, or when `wait` is called. Returns this object."""
        self._task = task
        if in_background:
            self._go_on_in_background()
        return self

    def _go_on_in_background(self) -> None:
        if not self._in_background:
            self._in_background = True
            self._background.worker.add(self._task)

    def _end(self, failure: BaseException | None) -> None:
        if self._in_profile is not None:  # before `wait` returns: the profiler may then end, and release its events
            self._in_profile.set_result(None)
        with self._lock:
            self._failure = failure
            self._has_ended = True
            future = self._future
        if future is not None:
            self._background.callbacks.submit(self._complete, future)

    def _complete(self, future: torch.futures.Future[Result]) -> None:
        if self._failure is None:
            # Callbacks run on the GPU that is current here, which in a new thread would be GPU 0.
            gpu = next((tensor.device for tensor in self._result if tensor.is_cuda), None)
            with nullcontext() if gpu is None else torch.cuda.device(gpu):
                future.set_result(self._result)
        else:
            future.set_exception(self._failure)  # type: ignore[arg-type]  # torch's annotation is wrong

    def wait(self, timeout: timedelta = timedelta(0)) -> bool:
        """Return True when it is complete; raises DistBackendError if it failed, or takes longer than `timeout`.

        By default, or with 0, the timeout of the group applies.
        """
        seconds = (timeout if timeout > timedelta(0) else self._timeout).total_seconds()
        try:
            self._task.wait(seconds)
        except TimeoutError:
            raise DistBackendError(
                f"{self._name}: Timed out waiting {1000 * seconds:.0f}ms for ranks that have not called it"
            ) from None
        except CommunicationError as failure:  # it was cancelled
            raise DistBackendError(f"{self._name}: {failure}") from None
        if self._failure is not None:
            raise self._failure
        return True

    def get_future(self) -> torch.futures.Future[Result]:
        """A future with the tensors, completed in a separate thread."""
        with self._lock:
            if self._future is not None:
                return self._future
            devices: list[Any] = [tensor.device for tensor in self._result if not tensor.is_cpu]
            future = self._future = torch.futures.Future(devices=devices)  # which must know them to take such tensors
            if self._origin is not None:
                name_callbacks(future, self._origin())
            has_ended = self._has_ended
        if has_ended:
            self._complete(future)
        else:
            self._go_on_in_background()
        return future

    def is_completed(self) -> bool:
        """Whether `wait` would return immediately."""
        return self._has_ended or self._task.test()

    def is_success(self) -> bool:
        """Whether it is complete without an error."""
        return self._has_ended and self._failure is None

    def exception(self) -> BaseException | None:
        """The error, if it failed."""
        return self._failure

    def result(self) -> Result:
        """The tensors that it has filled."""
        return self._result

    def synchronize(self) -> None:
        """Same as `wait`."""
        self.wait()

    def source_rank(self) -> int:
        """The rank in the group whose message was received."""
        return self.source

    _source_rank = source_rank
