"""Conversion of arrays to messages, and the exchange of their lengths before they are sent."""

from __future__ import annotations

from collections import deque
from collections.abc import Callable, Sequence
from functools import lru_cache
from math import prod
from typing import Any

import numpy as np

from hpctrain.arrays.library import dtype_name
from hpctrain.collectives import by_size
from hpctrain.collectives.agreement import fingerprint
from hpctrain.collectives.all_to_all import all_to_all_steps
from hpctrain.comm.background import Condition, Expected
from hpctrain.comm.communicator import Buffer, Communicator, Request, Steps, wait_for
from hpctrain.comm.rank_ranges import listed_by_rank
from hpctrain.errors import CommunicationError

_HEADER = np.dtype([("length", np.int64), ("fingerprint", np.int64), ("kind", "S112")])
"""The header of an array: its length, and a text with its dtype and shape, whose fingerprint covers what is cut."""
_LABEL_BYTES = _HEADER.itemsize
_TOGETHER_BYTES = 8 * 1024  # up to this size an array is sent in one message with its label
_ANSWER_TAG = 1023  # the last of those that a group keeps from users


def sendable(buffer: np.ndarray) -> Buffer:
    """A contiguous array in a form that communicators accept: numbers unchanged, other dtypes of NumPy as bytes.

    Raises CommunicationError for Python objects, which are addresses in this process.
    """
    if buffer.dtype.hasobject:
        raise CommunicationError(f"an array of {buffer.dtype} holds Python objects, which cannot be sent")
    numbers = buffer.dtype.kind in "fcuib" and buffer.dtype.isnative
    return buffer if numbers else buffer.reshape(-1).view(np.uint8)


def exchange_lengths(comm: Communicator, length: int, kind: str) -> Steps[list[int]]:
    """The steps that exchange the `length` of each rank, in rank order. All ranks.

    Raises CommunicationError on all of them if `kind` differs, with the value of each rank.
    """
    headers = np.zeros(comm.size, _HEADER)
    headers[comm.rank] = _header(length, kind)
    yield from by_size.all_gather_steps(comm, headers.view(np.uint8), lambda rank: rank * _HEADER.itemsize)
    if np.ptp(headers["fingerprint"]):
        raise CommunicationError(
            f"all_gather: arrays may only differ in the length of their first axis: {_by_rank(headers)}"
        )
    return _lengths(headers)


def summed_lengths(
    comm: Communicator, length: int, kind: str, add_up: Callable[[np.ndarray], object]
) -> list[int] | None:
    """The result of `exchange_lengths`, by one sum over all ranks; None on all ranks if `kind` differs."""
    headers = np.zeros((comm.size, 2), np.uint64)
    headers[comm.rank] = length, fingerprint(kind) % 2**64
    add_up(headers.reshape(-1))
    lengths, kinds = headers.T.tolist()
    return lengths if len(set(kinds)) == 1 else None


def exchange_lengths_pairwise(comm: Communicator, outgoing: Sequence[Any]) -> Steps[list[int]]:
    """Steps that exchange how many elements ranks will send; `outgoing[q]` are for rank q. All ranks.

    Arrays may have any shape. Raises CommunicationError on all ranks if their dtypes differ.
    """
    types = sorted({str(part.dtype) for part in outgoing})
    kind = " and ".join(types)
    sent = np.array([_header(prod(part.shape), kind) for part in outgoing], _HEADER)
    received = np.empty_like(sent)
    yield from all_to_all_steps(comm, _rows(sent), _rows(received))
    if len(types) > 1 or np.ptp(received["fingerprint"]):
        raise CommunicationError(f"all_to_all: all arrays of all ranks must have the same type: {_by_rank(received)}")
    return _lengths(received)


def check_lengths(rank: int, arrays: Sequence[Any], lengths: Sequence[int]) -> None:
    """Raise CommunicationError if this rank can tell that it will not receive these `lengths` in an all_to_all."""
    own = prod(arrays[rank].shape)
    if len(lengths) and (len(lengths) != len(arrays) or lengths[rank] != own):
        raise CommunicationError(
            f"all_to_all with lengths {list(lengths)}: there must be {len(arrays)}, and number {rank} must be "
            f"{own}, the length of the array that this rank sends to itself"
        )


def surplus(rank: int, arrays: Sequence[Any], lengths: Sequence[int]) -> np.ndarray:
    """The elements that this rank sends in an all_to_all, less those that it expects, as a hash: (1,) uint64.

    The sum over all ranks is 0 if each rank expects what the others send, or nobody passes `lengths`.
    """
    kind, difference = fingerprint(dtype_name(arrays[0].dtype)) | 1, 0
    for other, (array, length) in enumerate(zip(arrays, lengths, strict=False)):  # their numbers are checked later
        difference += hash((rank, other)) * prod(array.shape) - hash((other, rank)) * int(length)
    return np.array([kind * difference % 2**64], np.uint64)


def check_surplus(total: np.ndarray) -> None:
    """Raise CommunicationError if the sum of `surplus` over all ranks is not 0."""
    if total[0]:
        raise CommunicationError(
            "all_to_all with lengths: some ranks expect other numbers of elements, or another type, than the others "
            "send. Without lengths, ranks exchange them first"
        )


def send_labelled(comm: Communicator, buffer: Buffer, like: Any, dest: int, tag: int) -> Sequence[Request]:
    """Start to send a contiguous buffer with the contents of `like`, after a label with the dtype and shape of it.

    The label comes first, and tells the receiver how much follows: if a message is longer than the buffer that receives
    it, some MPI libraries write behind the buffer.
    """
    label = _label(like.dtype, like.shape, buffer.nbytes)
    if buffer.nbytes > _TOGETHER_BYTES:
        return comm.isend(np.frombuffer(label, np.uint8), dest, tag), comm.isend(buffer, dest, tag)
    return (comm.isend(np.frombuffer(label + buffer.tobytes(), np.uint8), dest, tag),)


def offer(comm: Communicator, array: Any, dest: int, tag: int, library: str) -> bool:
    """Send only the label of a long array. Returns whether the receiver takes it by the NCCL of that library.

    Otherwise the caller sends the contents, with the same tag.
    """
    label, answer = _offer_label(array, library), np.empty(1, np.uint8)
    wait_for([comm.irecv(answer, dest, _ANSWER_TAG), comm.isend(np.frombuffer(label, np.uint8), dest, tag)])
    return bool(answer[0])


def receive_labelled(
    comm: Communicator, buffer: Buffer, like: Any, source: int, tag: int, queue: deque[object], library: str = ""
) -> Steps[bool]:
    """The steps that fill a contiguous buffer, for the contents of `like`, with what rank `source` sends.

    They return False if they have accepted an `offer` for this `library` instead. `queue` are the receives from the
    same rank with the same tag that have not received their label. Raises CommunicationError if the sender has another
    dtype or shape.
    """
    expected = _label(like.dtype, like.shape, buffer.nbytes)
    into: np.ndarray = buffer.reshape(-1).view(np.uint8)
    place = object()
    queue.append(place)
    try:
        if queue[0] is not place:  # its label could be taken for the array of an earlier one
            yield Expected(Condition(lambda: queue[0] is place))
        first = np.empty(_LABEL_BYTES + _TOGETHER_BYTES, np.uint8)
        yield Expected(comm.irecv(first, source, tag, at_least=_LABEL_BYTES))
        label = first[:_LABEL_BYTES].tobytes()
        if label != expected and (offered := -_lengths(np.frombuffer(label, _HEADER))[0]) > 0:
            accepts = label == _offer_label(like, library)
            yield comm.isend(np.array([accepts], np.uint8), source, _ANSWER_TAG)
            if accepts:
                return False
            label = np.array([_header(offered, _kinds(np.frombuffer(label, _HEADER))[0])], _HEADER).tobytes()
        if label != expected:
            into = np.empty(_lengths(np.frombuffer(label, _HEADER))[0], np.uint8)
        rest = comm.irecv(into, source, tag) if into.size > _TOGETHER_BYTES else None
    finally:
        queue.remove(place)
    if rest is None:
        into[...] = first[_LABEL_BYTES : _LABEL_BYTES + into.size]
    else:
        yield rest
    if label != expected:
        sent, own = _kinds(np.frombuffer(label + expected, _HEADER))
        raise CommunicationError(f"rank {source} has sent {sent}, but this rank receives it as {own}")
    return True


def _offer_label(array: Any, library: str) -> bytes:
    """A label with a negative length, whose fingerprint covers the library."""
    header = np.frombuffer(_label(array.dtype, array.shape, -array.nbytes), _HEADER).copy()
    header["fingerprint"] ^= fingerprint(library)
    return header.tobytes()


@lru_cache
def _label(dtype: Any, shape: tuple[int, ...], num_bytes: int) -> bytes:
    return np.array([_header(num_bytes, f"{dtype_name(dtype)} {tuple(shape)}")], _HEADER).tobytes()


def _header(length: int, kind: str) -> tuple[int, int, bytes]:
    return length, fingerprint(kind), kind.encode()


def _rows(headers: np.ndarray) -> list[np.ndarray]:
    return list(headers.view(np.uint8).reshape(len(headers), -1))


def _kinds(headers: np.ndarray) -> list[str]:
    return [kind.decode(errors="replace") for kind in headers["kind"]]


def _by_rank(headers: np.ndarray) -> str:
    return listed_by_rank(enumerate(_kinds(headers)))


def _lengths(headers: np.ndarray) -> list[int]:
    lengths: list[int] = headers["length"].tolist()
    return lengths
