"""`AllReducer`: runs the all-reduces of a group, for arrays of any library in any memory, with a plan for each kind.

Everything that only depends on the kind of a call is prepared once. Later calls look up their plan, write a line in the
flight recorder, and call one function. Keep Python calls off this path: they dominate a short all-reduce.

Finding plans by the identity of an array is no faster, and inlining the recorder saves less than a microsecond.
"""

from __future__ import annotations

import sys
from collections.abc import Callable, Sequence
from dataclasses import dataclass
from types import CodeType
from typing import Any

import numpy as np

from hpctrain.arrays.library import device_arrays_of, dtype_name, gpu_arrays_of, library_of, package_of
from hpctrain.collectives.all_reduce import choose, prepare
from hpctrain.collectives.all_reduce.between_nodes import between_nodes
from hpctrain.collectives.all_reduce.in_window import InWindow
from hpctrain.collectives.bounded_cache import BoundedCache
from hpctrain.collectives.call_watchers import announce
from hpctrain.collectives.calls import AUTOMATIC, STABLE, Calls
from hpctrain.collectives.device.choose import DevicePaths
from hpctrain.collectives.device.collectives import DeviceCollectives
from hpctrain.collectives.nodes import Nodes
from hpctrain.collectives.operands import check_writable
from hpctrain.collectives.shared_arrays import SharedArrays, SharedLocation
from hpctrain.collectives.tuning.thresholds import Thresholds
from hpctrain.comm.communicator import Buffer, PreparedAllReduce
from hpctrain.comm.flight_log import NOBODY
from hpctrain.comm.operation import Op
from hpctrain.errors import CommunicationError
from hpctrain.layout.blocks import block

_MOST_KINDS = 1024
_ndarray, _getframe = np.ndarray, sys._getframe  # looked up once

Kind = tuple[np.dtype[Any], int, str | Op, str]
"""The common properties of calls with one plan: dtype and size of the array, operation, algorithm."""


@dataclass(slots=True)
class PlannedCall:
    """The plan for one kind of call.

    Attributes:
        reduce, num_sent: see `PreparedAllReduce`.
        op: for the flight record.
        code, instruction: the place in the program from which it was last called.
        words: the texts of the flight record for that place.
    """

    reduce: Callable[[Buffer], object]
    num_sent: int
    op: Op
    code: CodeType | None = None
    instruction: int = -1
    words: bytes = b""


class AllReducer:
    """Runs the all-reduces of one group, with a plan for each kind of call. All ranks must create it."""

    def __init__(
        self, nodes: Nodes, arrays: SharedArrays, device_paths: DevicePaths, choices: Sequence[Thresholds], calls: Calls
    ) -> None:
        """`choices`: those of `AUTOMATIC`, for arrays outside shared memory."""
        self._plans: BoundedCache[Kind, PlannedCall] = BoundedCache(_MOST_KINDS)
        self._prepared: BoundedCache[Kind, PreparedAllReduce] = BoundedCache(_MOST_KINDS)
        self._find_plan = self._plans.get
        self._calls = calls
        self._nodes = nodes
        self._arrays = arrays
        self._device_paths = device_paths
        self._on_device = DeviceCollectives(nodes, device_paths)
        self._takes_cpu_tensors = device_paths.chosen != "gloo"
        self._thresholds = dict(zip(AUTOMATIC, choices, strict=True))
        self._in_window = InWindow(nodes, arrays, between=between_nodes)

    def run_plan(self, array: Any, target: Any, op: str | Op, algorithm: str) -> bool:
        """Combine `array` of all ranks into `target`, and record the call, if there is a plan for it. All ranks.

        Must be called directly by a public method of `Group`, because the plan records the line that called this
        method. Returns whether there was a plan. The first `reduce` of a kind creates it.
        """
        if type(array) is _ndarray:
            buffer: Any = array
        elif not self._takes_cpu_tensors or (buffer := library_of(array).view(array)) is None:
            return False
        dtype, num_bytes = buffer.dtype, buffer.nbytes
        plan: PlannedCall | None = None
        if buffer.base is not None and (place := self._arrays.find(buffer)) is not None:
            result = place if target is array else self._result_place(array, target)
            plan = self._arrays.cache.get((place, result, dtype, num_bytes, op, algorithm))
        elif target is array and buffer.flags.carray:
            plan = self._find_plan((dtype, num_bytes, op, algorithm))
        if plan is None:
            return False
        calls, frame = self._calls, _getframe(2)  # the caller of the public method
        if calls.watchers:
            announce(calls.world_ranks, is_collective=True)
        if frame.f_lasti != plan.instruction or frame.f_code is not plan.code:
            plan.code, plan.instruction = frame.f_code, frame.f_lasti
            plan.words = calls.words("all_reduce", dtype, frame, plan.op)
        number = calls.number = calls.number + 1
        call = calls.recorder.begin(number, num_bytes, NOBODY, plan.words, calls.traffic)
        try:
            calls.traffic.bytes_sent += plan.num_sent
            plan.reduce(buffer)
        finally:
            call.end()
        return True

    def reduce(self, array: Any, target: Any, op: Op, algorithm: str) -> None:
        """Combine `array` of all ranks into `target`, which may be `array` itself. All ranks.

        Raises CommunicationError if that is not possible.
        """
        source = result = self._arrays.find(array)
        if target is array:
            self._arrays.check_private("all_reduce", array)
        else:
            _check_alike(array, target)
            result = self._arrays.find(target)
            if source and result:
                _check_apart(source, result, array.nbytes)
        library = library_of(target)
        if (
            algorithm in AUTOMATIC
            and source
            and result
            and self._reduce_in_window(array, source, result, op, algorithm)
        ):
            return
        if result and result[0].of_node:
            self._into_node(array, target, self._arrays.sharing(result[0]), op, algorithm)
        elif gpu_arrays_of(target) is not None or self._device_paths.may_transport(target):
            self._on_gpu(array, target, op, algorithm)
        elif (buffer := library.view(target)) is not None:
            if target is not array:
                view = library_of(array).view(array)
                np.copyto(buffer, library_of(array).to_host(array) if view is None else view)
            prepared = self.reduce_buffer(buffer, op, algorithm)
            self._plan(self._plans, (), buffer, op, algorithm, prepared)
        else:
            check_writable("all_reduce", target)
            self._in_host_copy(array, target, op, algorithm)

    def reduce_buffer(self, buffer: Buffer, op: Op, algorithm: str = "auto") -> PreparedAllReduce:
        """Combine a contiguous buffer in place. All ranks.

        Returns a function that does the same for similar buffers.
        """
        kind = buffer.dtype, buffer.nbytes, op, algorithm
        prepared = self._prepared.get(kind)
        if prepared is None:
            op.check(buffer.dtype)
            if algorithm in AUTOMATIC and self._nodes.comm.size == 1:
                prepared = PreparedAllReduce(_keep)
            else:
                thresholds = self._thresholds.get(algorithm, self._thresholds["auto"])
                name = choose(algorithm, buffer.nbytes, self._nodes, thresholds)
                prepared = prepare(name, self._nodes, buffer.nbytes, buffer.dtype, op)
            self._prepared[kind] = prepared
        self._calls.traffic.bytes_sent += prepared.num_sent
        prepared.reduce(buffer)
        return prepared

    def close(self) -> None:
        """Delete all plans that use shared memory."""
        self.forget_plans()
        self._prepared.clear()

    def forget_plans(self) -> None:
        """Delete all plans, so that the next call of each kind creates a new one."""
        self._plans.clear()
        self._arrays.cache.clear()

    def _reduce_in_window(
        self, array: Any, source: SharedLocation, result: SharedLocation, op: Op, algorithm: str
    ) -> bool:
        """Combine arrays where they are in shared memory; returns whether that is possible. All ranks."""
        buffer = np.asarray(array) if isinstance(array, np.ndarray) else library_of(array).view(array)
        if buffer is None or (prepared := self._in_window.prepare(buffer, source, result, op)) is None:
            return False
        prepared.reduce(buffer)
        self._plan(self._arrays.cache, (source, result), buffer, op, algorithm, prepared)
        return True

    def _plan(
        self,
        plans: BoundedCache[Any, Any],
        places: tuple[Any, ...],
        buffer: Buffer,
        op: Op,
        algorithm: str,
        do: PreparedAllReduce,
    ) -> None:
        """Keep `do` for the next call like this one; if calls are checked, ranks must still compare each call first."""
        kind = *places, buffer.dtype, buffer.nbytes
        if self._calls.checked or (*kind, op, algorithm) in plans:
            return
        plan = PlannedCall(*do, op)
        for name in (op, op.value):
            plans[*kind, name, algorithm] = plan

    def _result_place(self, array: Any, target: Any) -> SharedLocation | None:
        place = self._arrays.find(target)
        alike = place is not None and target.dtype == array.dtype and target.shape == array.shape
        return place if alike else None

    def _in_host_copy(self, array: Any, target: Any, op: Op, algorithm: str) -> None:
        buffer = library_of(array).to_host(array)
        self.reduce_buffer(buffer, op, algorithm)
        library_of(target).from_host(buffer, target)

    def _on_gpu(self, array: Any, target: Any, op: Op, algorithm: str) -> None:
        """Combine into an array in GPU memory, or one that Gloo carries."""
        check_writable("all_reduce", target)
        algorithm = STABLE if algorithm == "auto" else algorithm  # these are mostly gradients
        arrays = device_arrays_of(target)
        if target is not array:
            if package_of(array) == package_of(target) and array.device == target.device:
                with arrays.on_gpu_of(target):
                    arrays.write_back(arrays.flat(array), target)
            else:
                library_of(target).from_host(library_of(array).to_host(array), target)
        if queued := self._on_device.all_reduce(target, op):
            queued.run()
        elif gpu_arrays_of(target) is None:
            self._in_host_copy(target, target, op, algorithm)
        else:
            self._device_paths.all_reduce(target, op, lambda piece, by: self.reduce(piece, piece, by, algorithm))

    def _into_node(self, array: Any, target: Any, sharing: list[int], op: Op, algorithm: str) -> None:
        """Combine into a per-node array, of which each of the local ranks that share it writes its part."""
        buffer = library_of(array).to_host(array)
        self.reduce_buffer(buffer, op, algorithm)
        part = sharing.index(self._nodes.node.rank)
        rows: Any = block(len(target), len(sharing), part) if target.ndim else ...
        library_of(target).from_host(buffer[rows], target[rows])
        self._nodes.barrier()


def _check_alike(array: Any, out: Any) -> None:
    if out.shape == array.shape and out.dtype == array.dtype:
        return
    ours, theirs = ((dtype_name(of.dtype), tuple(of.shape)) for of in (array, out))
    if ours != theirs:  # NumPy's and torch's own names for a type differ
        raise CommunicationError(
            f"all_reduce of {ours[0]} {ours[1]} with out= of {theirs[0]} {theirs[1]}: out must have the same "
            "type and shape"
        )


def _check_apart(source: SharedLocation, result: SharedLocation, num_bytes: int) -> None:
    """Refuse overlapping arrays in shared memory: one rank would read results of another as input."""
    if source[0] is result[0] and 0 < abs(source[1] - result[1]) < num_bytes:
        raise CommunicationError(
            "all_reduce of a shared array with out= that overlaps it: pass the array itself, or an array in "
            "other memory"
        )


def _keep(buffer: Buffer) -> None:
    """The result of any reduction over one rank."""
