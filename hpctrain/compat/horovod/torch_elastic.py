"""`hvd.elastic`: a restarted script continues from its last commit, with any number of ranks.

Horovod keeps commits in memory, replaces lost ranks, and continues. Here a job ends when it loses a rank. Commits are
checkpoints, and Slurm, or the user, starts the job again. Horovod scripts may commit after each batch, so not all
commits are written.
"""

from __future__ import annotations

import hashlib
import json
import shutil
import sys
import time
from collections.abc import Callable, Iterable, Iterator, Sequence
from contextlib import ExitStack, contextmanager, suppress
from copy import deepcopy
from functools import partial, wraps
from pathlib import Path
from typing import Any, TypeVar

import numpy as np
import torch

from hpctrain.base.printable import say
from hpctrain.checkpoint.folder import Folder
from hpctrain.checkpoint.publish import save
from hpctrain.checkpoint.reader import newest
from hpctrain.compat.horovod.process_sets import world_group
from hpctrain.compat.horovod.torch_packed import pack, unpack
from hpctrain.compat.horovod.torch_sampler import ElasticSampler as ElasticSampler
from hpctrain.compat.horovod.torch_state import broadcast_object, broadcast_optimizer_state, broadcast_parameters
from hpctrain.errors import Preempted, SettingsError
from hpctrain.launch.directory_lock import hold
from hpctrain.launch.stop_relay import RelayedStopRequest
from hpctrain.layout.shards import Shard, whole
from hpctrain.resilience.stop_request import StopRequest

T = TypeVar("T")

_SHARE_OF_TIME = 0.1  # maximum fraction of time for writing


class TorchState:
    """The state from which an interrupted script resumes: models, optimizers, samplers, and any other values.

    Each value becomes an attribute, which you can read and set. An object that has the methods `state_dict` and
    `load_state_dict` is saved and loaded with these methods.

    Args:
        model: a torch module.
        optimizer: its optimizer.
        kwargs: further values by name, such as `epoch=0, batch=0`.
    """

    _names: Sequence[str] = ()  # a subclass may set attributes before it calls `__init__`

    def __init__(
        self, model: torch.nn.Module | None = None, optimizer: torch.optim.Optimizer | None = None, **kwargs: Any
    ) -> None:
        given = {"model": model, "optimizer": optimizer, **kwargs}
        self._names = [name for name, value in given.items() if value is not None or name in kwargs]
        self._commits: _Commits | None = None
        self._callbacks: list[Callable[[], None]] = []
        vars(self).update(given)
        self.save()

    def __setattr__(self, name: str, value: Any) -> None:
        """Another model, optimizer or sampler is saved at once: `restore` cannot load the state of the former one."""
        super().__setattr__(name, value)
        if name in self._names and _keeps_itself(value):
            self._saved[name] = _snapshot(value)

    def register_reset_callbacks(self, callbacks: Iterable[Callable[[], None]]) -> None:
        """Register functions to call when the script resumes from a commit, perhaps with another number of ranks.

        Args:
            callbacks: functions without arguments.
        """
        self._callbacks.extend(callbacks)

    def on_reset(self) -> None:
        """Called when the script continues from a commit: calls `reset`, and the registered functions."""
        self.reset()
        for callback in self._callbacks:
            callback()

    def reset(self) -> None:
        """Does nothing; a subclass can adapt its values to the number of ranks."""

    def save(self) -> None:
        """Keep a copy in memory, for `restore`."""
        self._saved = {name: _snapshot(getattr(self, name)) for name in self._names}

    def restore(self) -> None:
        """Restore the last saved copy."""
        self._load(deepcopy(self._saved))

    def sync(self) -> None:
        """Copy the state of rank 0 to all ranks, and save it in memory. All ranks must call this."""
        for name in self._names:
            value = getattr(self, name)
            if isinstance(value, torch.nn.Module):
                broadcast_parameters(value.state_dict())
            elif isinstance(value, torch.optim.Optimizer):
                broadcast_optimizer_state(value, 0)
            else:
                self._load({name: broadcast_object(_snapshot(value))})
        self.save()

    def commit(self) -> None:
        """Save the state in memory, and inside `hvd.elastic.run` also write it to disk.

        All ranks must call this, between the same two steps. If writing every commit would take more than a tenth of
        the time, some commits are not written.

        Raises Preempted on all ranks if one rank was asked to stop. The job then ends with exit code 75, and the last
        commit is on disk.
        """
        self.save()
        if self._commits is not None:
            self._commits.unwritten = self._saved
            self._commits.settle()

    def check_host_updates(self) -> None:
        """End the job if a rank was asked to stop, without making a new commit. All ranks must call this."""
        if self._commits is not None:
            self._commits.settle()

    def _load(self, saved: dict[str, Any]) -> None:
        for name, its in saved.items():
            if _keeps_itself(value := getattr(self, name)):
                value.load_state_dict(its)
            else:
                setattr(self, name, its)

    @contextmanager
    def _committed_to(self, commits: _Commits) -> Iterator[None]:
        """Load the commit in this directory, and write further commits there."""
        found = commits.read()
        if found is None:
            self.sync()
        else:
            if found.keys() != {*self._names}:
                raise SettingsError(
                    f"{commits.directory} holds commits of {', '.join(sorted(found))}, and this TorchState has "
                    f"{', '.join(sorted(self._names))}: remove the directory to start again"
                )
            self._load(found)
            self.save()
            self.on_reset()
        self._commits = commits
        try:
            yield
        finally:
            self._commits = None


def run(func: Callable[..., T] | None = None, *, directory: str | Path | None = None) -> Any:
    """Wrap a training function, so that it resumes from the last commit of an interrupted job.

    Write `@hvd.elastic.run` above `def train(state):`. A commit is found if you start the same script with the same
    arguments in the same directory. The commit is removed when the function returns. SIGTERM, SIGUSR1 and Ctrl-C end
    the job after the next commit, with exit code 75.

    Args:
        func: the function, whose first argument is a `TorchState`.
        directory: the folder for the commits, which only one job can use at a time. Default: a folder in `commits/`.

    Returns:
        The wrapped function. All ranks must call it. It raises InputError if another job uses the folder.
    """
    if func is None:
        return partial(run, directory=directory)

    @wraps(func)
    def from_last_commit(state: TorchState, *args: Any, **kwargs: Any) -> T:
        with ExitStack() as stack:
            commits = _Commits(directory, stack.enter_context(RelayedStopRequest()))
            if world_group().rank == 0:
                commits.directory.mkdir(parents=True, exist_ok=True)
                instead = "wait for its end, or use @hvd.elastic.run(directory=...)"
                stack.enter_context(hold(commits.directory, instead))
            stack.enter_context(state._committed_to(commits))
            result = func(state, *args, **kwargs)
            commits.remove()
        return result

    return from_last_commit


class _Commits:
    """The directory in which a job keeps its last commit. All ranks, for each method.

    Attributes:
        unwritten: the last commit, while it is not on disk.
    """

    def __init__(self, directory: str | Path | None, request: StopRequest) -> None:
        self._comm, self._node = world_group().comm, world_group().node_comm
        self._request = request
        self._due = 0.0  # when the next commit is written, by `time.perf_counter`
        self.unwritten: dict[str, Any] | None = None
        command = hashlib.sha256(json.dumps(sys.argv).encode()).hexdigest()[:8]
        name = f"{Path(sys.argv[0]).stem or 'python'}-{command}"
        self.directory: Path = self._comm.gather_objects(Path(directory or Path("commits") / name))[0]
        self._storage = Folder(self.directory)

    def read(self) -> dict[str, Any] | None:
        """The last commit, if there is one."""
        checkpoint, damaged = newest(self._storage, self._comm, self._node)
        if self._comm.rank == 0:
            for message in damaged:
                say(f"hvd.elastic: {message}", file=sys.stderr)
            if checkpoint is not None:
                words = f"continues from commit {checkpoint.step}, written {checkpoint.written} UTC"
                say(f"hvd.elastic: {words}; remove {self.directory} to start again", file=sys.stderr)
        self._number = 0 if checkpoint is None else checkpoint.step
        if checkpoint is None:
            return None
        checkpoint.prefetch((name, None) for name in checkpoint.arrays)
        commit: dict[str, Any] = unpack(checkpoint.state["commit"], checkpoint.read)
        checkpoint.release()
        return commit

    def settle(self) -> None:
        """Write the last commit if it is due, or if a rank was asked to stop; in that case raises Preempted."""
        now = time.perf_counter()
        votes = self._comm.gather_objects((bool(self._request), now >= self._due))
        is_asked = any(asked for asked, _ in votes)
        if self.unwritten is not None and (is_asked or votes[0][1]):
            self._write(self.unwritten)
            self.unwritten = None
            self._due = time.perf_counter() + (time.perf_counter() - now) * (1 / _SHARE_OF_TIME - 1)
        if is_asked:
            error = Preempted(f"stopped after commit {self._number}: run the same command to continue")
            error.is_everywhere = True
            raise error

    def _write(self, saved: dict[str, Any]) -> None:
        """Replace the last commit by the state of rank 0. Raises CheckpointError if it cannot be written."""
        arrays: dict[str, np.ndarray] = {}
        packed = pack(saved, "commit", arrays)
        self._number += 1
        held = [(Shard(name, array.shape, whole(array.shape), (0,)), array) for name, array in arrays.items()]
        save(self._comm, self._storage, self._number, {"commit": packed}, [] if self._comm.rank else held, keep=1)

    def remove(self) -> None:
        """Remove the commits, because the job is complete."""
        self._comm.barrier()
        if self._comm.rank == 0:
            with suppress(OSError):
                for name in self._storage.names():
                    self._storage.remove(name)
            shutil.rmtree(self.directory, ignore_errors=True)  # with its lock
        self._comm.barrier()


def _keeps_itself(value: Any) -> bool:
    return hasattr(value, "state_dict") and hasattr(value, "load_state_dict")


def _snapshot(value: Any) -> Any:
    return deepcopy(value.state_dict() if _keeps_itself(value) else value)
