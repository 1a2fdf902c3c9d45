"""All-reduce of Python objects along a tree, and their shift along a ring.

A rank holds two values at a time, whatever the number of ranks.
"""

from __future__ import annotations

import pickle
from collections.abc import Callable
from typing import TypeVar

import numpy as np

from hpctrain.comm.communicator import Communicator

T = TypeVar("T")


def reduce_objects(comm: Communicator, value: T, merge: Callable[[T, T], T], fan_in: int) -> T:
    """The values of all ranks, merged in rank order; every rank gets the same bits. For set-up. All ranks.

    On each level the first of `fan_in` neighbours merges their values from left to right. No other messages may be
    under way on `comm`.
    """
    if comm.size == 1:
        return value
    stride = 1
    while stride < comm.size and not comm.rank % (stride * fan_in):
        for child in range(comm.rank + stride, min(comm.rank + stride * fan_in, comm.size), stride):
            value = merge(value, pickle.loads(_receive(comm, child).data))
        stride *= fan_in
    pickled = np.frombuffer(pickle.dumps(value, pickle.HIGHEST_PROTOCOL), np.uint8)
    if comm.rank:
        _send(comm, pickled, comm.rank - comm.rank % (stride * fan_in))
        pickled = _receive(comm, (comm.rank - 1) // 2)  # the result goes down a binary tree
    for child in range(2 * comm.rank + 1, min(2 * comm.rank + 3, comm.size)):
        _send(comm, pickled, child)
    return pickle.loads(pickled.data) if comm.rank else value


def shift_objects(comm: Communicator, value: T, distance: int) -> T:
    """Send a value `distance` ranks ahead in a ring, and return the one from as far behind. For set-up. All ranks.

    No other messages may be under way on `comm`.
    """
    if not distance % comm.size:
        return value
    pickled = np.frombuffer(pickle.dumps(value, pickle.HIGHEST_PROTOCOL), np.uint8)
    length, dest = np.array([len(pickled)], np.int64), (comm.rank + distance) % comm.size
    sends = [comm.isend(length, dest), comm.isend(pickled, dest)]  # blocking sends would wait for each other
    received = _receive(comm, (comm.rank - distance) % comm.size)
    for send in sends:
        send.wait()
    shifted: T = pickle.loads(received.data)
    return shifted


def _send(comm: Communicator, pickled: np.ndarray, dest: int) -> None:
    comm.send(np.array([len(pickled)], np.int64), dest)
    comm.send(pickled, dest)


def _receive(comm: Communicator, source: int) -> np.ndarray:
    comm.recv(length := np.empty(1, np.int64), source)
    comm.recv(pickled := np.empty(length[0], np.uint8), source)
    return pickled
