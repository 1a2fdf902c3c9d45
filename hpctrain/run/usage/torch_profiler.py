"""`GuestProfiler`: torch's profiler, for as long as the user's code does not want it. A process can run only one."""

from __future__ import annotations

import gc
import json
from collections.abc import Callable
from contextlib import ExitStack
from pathlib import Path
from typing import Any

import torch
from torch.profiler import ProfilerAction, ProfilerActivity

from hpctrain.torch_support import internals, patches


class GuestProfiler:
    """Watches this thread and its backward passes, from its creation until `stop`, or until another profiler starts.

    Attributes:
        profile: torch's; None if another profiler has come first, or has interrupted it.
    """

    def __init__(self, *, with_shapes: bool = False, with_gpu: bool = False) -> None:
        self.profile: Any = None
        self._running = ExitStack()
        if not internals.has("prepare_trace") or internals.profiler_enabled() or _is_another_warming_up():
            return
        with_gpu = with_gpu and ProfilerActivity.CUDA in torch.profiler.supported_activities()  # type: ignore[no-untyped-call]
        create: Any = torch.autograd.profiler.profile
        profile = create(record_shapes=with_shapes, use_kineto=True, use_device="cuda" if with_gpu else None)
        self.profile = self._running.enter_context(profile)
        for owner, name in map(internals.owner_of, patches.PROFILERS.targets):
            self._running.callback(patches.wrap_method(patches.PROFILERS, owner, name, self._give_way))

    def _give_way(self, start: Callable[[Any], Any], other: Any) -> Any:
        if other.enabled and internals.profiler_enabled():  # only the thread that it watches can stop it
            self.stop()
            self.profile = None
        return start(other)

    def mark(self, name: str) -> None:
        """Add an event at this moment."""
        if self.profile:
            with torch.profiler.record_function(name):
                pass

    def stop(self) -> None:
        """It may be called again."""
        self._running.close()

    def write(self, path: Path, rank: int) -> None:
        """Stop, and write the trace of `profile`. Raises OSError."""
        torch.profiler.profile().add_metadata_json("distributedInfo", json.dumps({"rank": rank}))  # for viewers
        self.stop()
        path.parent.mkdir(exist_ok=True)
        path.write_bytes(b"")  # torch only logs that it cannot write
        self.profile.export_chrome_trace(str(path))


def _is_another_warming_up() -> bool:
    """In that phase of a schedule torch reports no profiler, but a second one would take its trace away."""
    others = (each for each in gc.get_objects() if issubclass(type(each), torch.profiler.profile))
    return any(other.profiler and other.current_action is ProfilerAction.WARMUP for other in others)
