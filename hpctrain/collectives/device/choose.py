"""Chooses the path of a group for arrays in GPU memory.

`auto` uses the first of these that passes a test on every rank:

    nccl         every rank has its own GPU, and a test sum was correct: a `DeviceTransport`, for all operations
    cuda_aware   a test with GPU memory, in a child process on every rank, was successful: for all-reduce
    staged       always

`gloo` gives torch's tensors on the CPU a `DeviceTransport`, so that the code for GPUs can run without one.
"""

from __future__ import annotations

from typing import TYPE_CHECKING, Any

from hpctrain.arrays.library import device_arrays_of, gpu_arrays_of, package_of
from hpctrain.collectives.calls import Calls
from hpctrain.collectives.device import operations
from hpctrain.collectives.device.backend import Backend, connect
from hpctrain.collectives.device.own_gpus import check_own_gpus
from hpctrain.collectives.device.path import DevicePath, HostAllReduce, Prove, agreed
from hpctrain.collectives.device.transport import DeviceTransport
from hpctrain.collectives.nodes import Nodes
from hpctrain.comm.operation import Op
from hpctrain.errors import CommunicationError, EnvironmentProblem

if TYPE_CHECKING:
    from hpctrain.collectives.device.staged import Allocate

PATHS = ("auto", "nccl", "cuda_aware", "staged", "gloo")


class DevicePaths:
    """The paths of a group, each opened on first use and kept until `close`."""

    def __init__(self, nodes: Nodes, calls: Calls, allocate: Allocate, prove: Prove, chosen: str = "auto") -> None:
        """Opens no path yet.

        Args:
            nodes, calls: of the group.
            allocate: allocates page-locked slots; see `StagedPath`.
            prove: tests whether MPI supports GPU memory; see `CudaAware`.
            chosen: one of `PATHS`.
        """
        if chosen not in PATHS:
            raise CommunicationError(f'unknown path "{chosen}" for arrays on GPUs: use one of {", ".join(PATHS)}')
        self.chosen = chosen
        self._nodes = nodes
        self._calls = calls
        self._allocate = allocate
        self._prove = prove
        self._transports: dict[tuple[str, str], DeviceTransport] = {}  # by library and channel
        self._over_mpi: DevicePath | None = None
        self._obstacles: dict[str, str] = {}  # why "auto" has passed over the transport of a library, or a path

    def may_transport(self, array: Any) -> bool:
        """False if `transport` is known to be None. Any rank may ask."""
        package = package_of(array)
        if self.chosen == "gloo":
            return package == "torch" and bool(array.is_cpu)
        is_on_gpu = package == "cupy" or (package == "torch" and array.is_cuda)
        return is_on_gpu and self.chosen in ("auto", "nccl") and package not in self._obstacles

    def agree(self, array: Any) -> None:
        """See `Group.agree_on_path`."""
        kinds = self._nodes.comm.gather_objects(package_of(array) if gpu_arrays_of(array) else "")
        if len(set(kinds)) > 1 and self.chosen != "staged":
            obstacle = "only some ranks compute on GPUs"
            if self.chosen != "auto":
                raise EnvironmentProblem(f'the path "{self.chosen}" cannot be used, since {obstacle}: use "auto"')
            self.close()
            self.chosen, self._obstacles = "staged", {"auto": obstacle}

    def transport(self, array: Any, channel: str = "") -> DeviceTransport | None:
        """See `Group.transport`."""
        if not self.may_transport(array):
            return None
        package = package_of(array)
        if (package, channel) not in self._transports:
            try:
                self._transports[package, channel] = self._open_transport(array)
            except EnvironmentProblem as problem:  # the same on all ranks
                if self.chosen != "auto" or any(opened == package for opened, _ in self._transports):
                    raise
                self._obstacles[package] = str(problem)
                return None
        transport = self._transports[package, channel]
        _check_device(array, transport.device)
        return transport

    def all_reduce(self, array: Any, op: Op, host_all_reduce: HostAllReduce) -> None:
        """Combine GPU arrays that no transport carries, in place. All ranks, with the same shape, dtype and `op`.

        `host_all_reduce` is the group's all-reduce for a host buffer; it is called for pieces if the path is staged.
        Raises EnvironmentProblem on all ranks if this group cannot use the chosen path.
        """
        op.check(operations.summed_dtype(array))
        arrays, path = device_arrays_of(array), self._path_over_mpi(array)
        with arrays.on_gpu_of(array):
            flat = arrays.flat(array)
            path.all_reduce(arrays, flat, op, host_all_reduce)
            arrays.write_back(flat, array)

    def describe(self, array: Any) -> str:
        """The path of `array` and, for "auto", why earlier ones are not used. Opens the path. All ranks."""
        if transport := self.transport(array):
            return transport.description
        if gpu_arrays_of(array) is None:
            return "host"
        return "; ".join([self._path_over_mpi(array).description, *self._obstacles.values()])

    def close(self) -> None:
        """Release the resources of the paths. All ranks."""
        while self._transports:
            self._transports.popitem()[1].close()
        if self._over_mpi is not None:
            self._over_mpi.close()
            self._over_mpi = None

    def _open_transport(self, like: Any) -> DeviceTransport:
        comm, path = self._nodes.comm, "gloo" if self.chosen == "gloo" else "nccl"
        backend = agreed(comm, path, lambda: self._backend(like))
        if comm.size > 1:
            check_own_gpus(comm, self._nodes.topology.nodes, agreed(comm, path, backend.place))
            connect(backend, comm, path)
        return DeviceTransport(backend, comm.rank, self._calls)

    def _backend(self, like: Any) -> Backend:
        if package_of(like) == "cupy":
            from hpctrain.collectives.device.cupy_backend import CupyNccl

            return CupyNccl(like)
        from hpctrain.collectives.device.torch_backend import TorchGloo, TorchNccl

        ranks = self._calls.world_ranks, self._nodes.topology.num_nodes
        seconds = self._calls.recorder.device_timeout_seconds
        return TorchNccl(like, *ranks, seconds) if like.is_cuda else TorchGloo(like, *ranks, seconds)

    def _path_over_mpi(self, array: Any) -> DevicePath:
        from hpctrain.collectives.device.cuda_aware import CudaAware
        from hpctrain.collectives.device.staged import StagedPath

        # NCCL's guide warns that it may deadlock beside CUDA-aware MPI.
        if self._over_mpi is None and self.chosen in ("auto", "cuda_aware") and not self.may_transport(array):
            try:
                self._over_mpi = CudaAware(self._nodes.comm, device_arrays_of(array).device(array), self._prove)
            except EnvironmentProblem as problem:  # the same on all ranks
                if self.chosen != "auto":
                    raise
                self._obstacles["cuda_aware"] = str(problem)
        if self._over_mpi is None:
            self._over_mpi = StagedPath(self._allocate)
        _check_device(array, self._over_mpi.device)
        return self._over_mpi


def _check_device(array: Any, used: int | None) -> None:
    if used not in (None, device := device_arrays_of(array).device(array)):
        raise CommunicationError(
            f"the array is on GPU {device}, but this group uses GPU {used} of this rank: use "
            'the path "staged", or another group (split)'
        )
