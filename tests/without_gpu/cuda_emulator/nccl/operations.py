"""NCCL's operations: which buffers they accept, and what each rank sends and receives."""

from __future__ import annotations

import ctypes
from copy import copy
from dataclasses import dataclass
from functools import reduce
from itertools import accumulate, pairwise

import torch

from cuda_emulator import library
from cuda_emulator.nccl.links import Message

_REDUCED_DTYPES = {"bool", "int8", "uint8", "int32", "int64", "float16", "bfloat16", "float32", "float64"}
_COMBINE = {"SUM": torch.add, "AVG": torch.add, "PRODUCT": torch.mul, "MIN": torch.fmin, "MAX": torch.fmax}


class Buffer:
    """Bytes of a device tensor. NCCL knows only their address, so using them is neither counted nor a new version."""

    def __init__(self, tensor: torch.Tensor) -> None:
        if not tensor.is_cuda or tensor.layout != torch.strided:
            raise ValueError("Tensors must be CUDA and dense")
        formats = (torch.contiguous_format, torch.channels_last, torch.channels_last_3d)
        if not any(tensor.is_contiguous(memory_format=layout) for layout in formats):
            raise ValueError("Tensors must be contiguous")
        self.tensor, self.dtype = tensor, str(tensor.dtype).removeprefix("torch.")
        if self.dtype not in _REDUCED_DTYPES and not self.dtype.startswith("float8"):
            raise TypeError(f"Input tensor data type is not supported for NCCL process group: {self.dtype}")
        self.storage = tensor.untyped_storage()
        self.begin, self.nbytes = tensor.storage_offset() * tensor.itemsize, tensor.nbytes
        self._base = library.host_address(self.storage.data_ptr()) or 0

    def __str__(self) -> str:
        return f"{self.nbytes // self.tensor.itemsize} x {self.dtype}"

    @property
    def address(self) -> int:
        return self._base + self.begin

    def split(self, shares: list[int]) -> list[Buffer]:
        unit, parts = self.nbytes // (sum(shares) or 1), [copy(self) for _ in shares]
        for part, (start, stop) in zip(parts, pairwise(accumulate(shares, initial=0)), strict=True):
            part.begin, part.nbytes = self.begin + start * unit, (stop - start) * unit
        return parts

    def overlaps(self, other: Buffer) -> bool:
        return max(self.address, other.address) < min(self.address + self.nbytes, other.address + other.nbytes)

    def access(self, writes: bool, call: str) -> None:
        """Tell the check for races that the current stream uses it."""
        if self.nbytes:
            library.access(self.storage._cdata, self.begin, self.begin + self.nbytes, writes, call.encode())

    def read(self) -> bytes:
        return ctypes.string_at(self.address, self.nbytes)

    def write(self, data: bytes) -> None:
        ctypes.memmove(self.address, data, self.nbytes)


@dataclass
class Operation:
    """Each peer gets its source. What it sends lands in its target; with `op`, all is combined in one target."""

    name: str
    whole: Buffer  # the largest buffer
    sources: dict[int, Buffer]
    targets: dict[int, Buffer]
    op: str | None = None
    root: int | None = None
    peer: int | None = None  # of send and recv

    def __post_init__(self) -> None:
        dtype = self.whole.dtype
        if self.op and (self.op not in _COMBINE or dtype not in _REDUCED_DTYPES or (self.op, dtype) == ("AVG", "bool")):
            raise ValueError(f"Cannot use ReduceOp.{self.op} with NCCL for {dtype}")

    def __str__(self) -> str:
        details = [f", {key}={value}" for key in ("op", "root", "peer") if (value := getattr(self, key)) is not None]
        return f"{self.name}({self.whole}{''.join(details)})"

    @property
    def buffers(self) -> set[Buffer]:
        return {*self.sources.values(), *self.targets.values()}

    def messages(self, size: int) -> list[Message]:
        read = {source: source.read() for source in set(self.sources.values())}
        data = {peer: read[source] for peer, source in self.sources.items()}
        if self.peer is not None:
            return [Message(self.peer, self.name, str(self.whole), data.get(self.peer, b""))]
        return [Message(peer, "collective", str(self), data.get(peer, b"")) for peer in range(size)]

    def finish(self, received: dict[int, bytes]) -> None:
        for peer, target in self.targets.items():
            if target.nbytes:
                target.write(self._combine(list(received.values())) if self.op else received[peer])

    def _combine(self, operands: list[bytes]) -> bytes:
        """As in a ring, each chunk starts at another rank, and every step rounds."""
        size, dtype, result = len(operands), getattr(torch, self.whole.dtype), bytearray(len(operands[0]))
        rows = torch.frombuffer(bytearray().join(operands), dtype=dtype).view(size, -1)
        if self.op == "AVG" and dtype.is_floating_point:
            rows /= size
        chunks = [reduce(_COMBINE[self.op], chunk.roll(i, 0)) for i, chunk in enumerate(rows.tensor_split(size, 1))]
        total = torch.cat(chunks, out=torch.frombuffer(result, dtype=dtype))
        if self.op == "AVG" and not dtype.is_floating_point:
            total.div_(size, rounding_mode="trunc")
        return bytes(result)


def send(buffer: Buffer, peer: int) -> Operation:
    return Operation("send", buffer, {peer: buffer}, {}, peer=peer)


def recv(buffer: Buffer, peer: int) -> Operation:
    return Operation("recv", buffer, {}, {peer: buffer}, peer=peer)


@dataclass
class Collectives:
    """The part of one rank in each collective."""

    rank: int
    size: int

    def all_reduce(self, buffer: Buffer, op: str) -> Operation:
        return Operation("all_reduce", buffer, self._to_all(buffer), {self.rank: buffer}, op)

    def reduce(self, target: Buffer, source: Buffer, root: int, op: str) -> Operation:
        return Operation("reduce", source, {root: source}, {root: target} if self.rank == root else {}, op, root)

    def broadcast(self, target: Buffer, source: Buffer, root: int) -> Operation:
        sources = self._to_all(source) if self.rank == root else {}
        return Operation(
            "broadcast", target, sources, {} if sources and target is source else {root: target}, root=root
        )

    def all_gather(self, whole: Buffer, part: Buffer) -> Operation:
        targets = {peer: place for peer, place in self._places(whole, part).items() if place.address != part.address}
        return Operation("all_gather", whole, self._to_all(part), targets)

    def reduce_scatter(self, part: Buffer, whole: Buffer, op: str) -> Operation:
        return Operation("reduce_scatter", whole, self._places(whole, part), {self.rank: part}, op)

    def _to_all(self, buffer: Buffer) -> dict[int, Buffer]:
        return dict.fromkeys(range(self.size), buffer)

    def _places(self, whole: Buffer, part: Buffer) -> dict[int, Buffer]:
        if whole.dtype != part.dtype:
            raise TypeError("output tensor must have the same type as input tensor")
        if whole.nbytes != self.size * part.nbytes:
            raise ValueError(f"a tensor of {whole} must be world_size times {part}")
        places = whole.split([1] * self.size)
        if part.overlaps(whole) and part.address != places[self.rank].address:
            raise ValueError(f"NCCL works in place only if the part is part {self.rank} of the whole tensor")
        return dict(enumerate(places))
