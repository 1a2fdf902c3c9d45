"""Connects the ranks of a launch through torch.distributed. torch's default process group stays free for the script."""

from __future__ import annotations

import atexit
import ctypes
import hmac
import secrets
import socket
import sys
from collections.abc import Sequence
from datetime import timedelta
from typing import Any, NamedTuple

import torch
from torch.distributed import PrefixStore, ProcessGroupGloo, Store, TCPStore  # type: ignore[attr-defined]

from hpctrain.base.printable import say
from hpctrain.comm.gloo.communicator import GlooCommunicator, GlooProcess
from hpctrain.comm.gloo.torch_connections import NUM_GROUPS, GlooConnections
from hpctrain.comm.gloo.torch_exits import RankExits
from hpctrain.comm.gloo.torch_mailbox import GlooMailbox
from hpctrain.comm.host_addresses import interface_addresses, kernel_id, name_is_reachable, network_id
from hpctrain.errors import CommunicationError, EnvironmentProblem, HpctrainError
from hpctrain.launch.environment import (
    GLOO_INTERFACE,
    Launcher,
    gloo_interface,
    gloo_variables,
    shared_secret,
    torchrun_store,
)
from hpctrain.launch.open_store import SignedEntries, agreed_folder
from hpctrain.launch.rendezvous import Entries, Rendezvous, folder_of_launch
from hpctrain.launch.supervision import tell_failure
from hpctrain.launch.watchdog import watchdog_of_process
from hpctrain.resilience.peers import has_reported

_TIMEOUT = timedelta(seconds=120)  # for a connection, when all ranks are known to run
_NAME_AN_INTERFACE = f"name the network between the nodes in {GLOO_INTERFACE}, or as `interface` of the site profile"

_WORLD: list[GlooCommunicator] = []  # connecting again returns it


class _RankPlace(NamedTuple):
    """What a rank tells the others before they connect.

    Attributes:
        interface: its choice for a job on several hosts; empty: that of its host name.
        problem: why it has none.
        secret: all ranks use that of rank 0, together with the user's if strangers can read the entries.
    """

    host: str
    kernel: str
    network: str
    interface: str
    problem: str
    secret: str


class _TorchrunEntries:
    """Implements `Entries` by the store of torchrun."""

    def __init__(self, rank: int) -> None:
        host, port, is_of_agent = torchrun_store()
        self._where = f"at torchrun's store, {host}:{port}"
        is_server = rank == 0 and not is_of_agent
        # With `multi_tenant`, a script's `init_process_group` shares the server.
        store = TCPStore(host, port, is_master=is_server, wait_for_workers=False, multi_tenant=True)
        self._store = PrefixStore("hpctrain", store)

    def __str__(self) -> str:
        return self._where

    def put(self, name: str, text: str) -> None:
        self._store.set(name, text)

    def get(self, name: str) -> str:
        return self._store.get(name).decode() if self._store.check([name]) else ""

    def remove(self) -> None:
        """The store ends with torchrun."""


class _GatheringStore(Store):
    """A store for Gloo, in which each rank sets its address and then reads all: so `set` gathers them."""

    def __init__(self, rendezvous: Rendezvous) -> None:
        super().__init__()
        self._rendezvous = rendezvous
        self._values: dict[str, str] = {}

    def set(self, key: str, value: Any) -> None:
        self._values.update(self._rendezvous.gather([key, value.hex()]))

    def get(self, key: str) -> bytes:
        return bytes.fromhex(self._values[key])

    def wait(self, keys: Any, timeout: Any = None) -> None:
        """All keys are there."""


def gloo_world(launcher: Launcher, stop_after: float) -> GlooCommunicator:
    """All ranks of the launch, at least two. All ranks; raises EnvironmentProblem and CommunicationError."""
    if not _WORLD:
        try:
            _WORLD.append(_connect(launcher, stop_after))
        except HpctrainError as error:
            # Commands print the errors of rank 0 alone, which may know nothing of this one and go on waiting.
            if tell_failure(str(error), error.exit_code) and launcher.rank and not error.is_everywhere:
                say(f"hpctrain: {error}", file=sys.stderr)
            raise
    return _WORLD[0]


def _connect(launcher: Launcher, stop_after: float) -> GlooCommunicator:
    rank, size = launcher.rank, launcher.size
    assert size, "the caller has checked it"
    entries: Entries
    store_of_torchrun, users_secret = None, b""
    if launcher.name != "torchrun":
        entries = folder_of_launch(launcher)
    else:
        store_of_torchrun, users_secret = _TorchrunEntries(rank), shared_secret()
        if users_secret:
            entries = SignedEntries(store_of_torchrun, users_secret)
        else:
            entries = agreed_folder(store_of_torchrun, launcher, stop_after)
    rendezvous = Rendezvous(entries, launcher, stop_after)
    places = [_RankPlace(*fields) for fields in rendezvous.gather(_own_place())]
    stores = [_GatheringStore(rendezvous) for _ in range(NUM_GROUPS)]
    with gloo_variables(_interface(places, rank)):
        try:
            connections = GlooConnections([ProcessGroupGloo(store, rank, size, _TIMEOUT) for store in stores])
        except RuntimeError as error:
            raise EnvironmentProblem(
                f"{launcher.words} cannot connect to the others ({error}): check the firewall, and {_NAME_AN_INTERFACE}"
            ) from error
    connections.authenticate(hmac.digest(users_secret, places[0].secret.encode(), "sha256"), _TIMEOUT)
    if rank == 0:
        entries.remove()
    exits = RankExits(connections, [place.host for place in places], before_abort=has_reported)
    mailbox = GlooMailbox(connections)
    nodes = [(place.host, place.kernel) for place in places]
    comm = GlooCommunicator(GlooProcess(mailbox, exits, nodes, torch.__version__.partition("+")[0]), range(size))
    # Never freed: in a forked process, Gloo's destructors would wait for threads that it lacks, and would take the
    # sockets out of the epoll set that it shares with its parent.
    ctypes.pythonapi.Py_IncRef(ctypes.py_object((comm, stores, store_of_torchrun)))

    def after_loss(loss: CommunicationError) -> None:
        watchdog_of_process(rank, size, None).report_loss(loss, comm)

    exits.begin(after_loss)
    atexit.register(exits.end_together, mailbox.progress)
    return comm


def _own_place() -> _RankPlace:
    host, interface, problem = socket.gethostname(), gloo_interface(), ""
    if interface:
        present = [name for _, name in socket.if_nameindex()]
        if not set(interface.split(",")) <= set(present):
            problem = f"{GLOO_INTERFACE}={interface}, but {host} has only {', '.join(present)}"
    elif not name_is_reachable():
        interface = next(iter(interface_addresses()), "")
        if not interface:
            problem = f"other hosts cannot reach {host} by its name, and it has no network with an IPv4 address"
    return _RankPlace(host, kernel_id(), network_id(), interface, problem, secrets.token_hex(32))


def _interface(places: Sequence[_RankPlace], rank: int) -> str:
    """Where this rank listens; empty: at the address of its host name. Raises EnvironmentProblem on all ranks."""
    if not gloo_interface() and len({place.network for place in places}) == 1:
        return "lo"  # which other hosts cannot reach
    for place in places:
        if place.problem:
            problem = EnvironmentProblem(f"{place.problem}: {_NAME_AN_INTERFACE}")
            problem.is_everywhere = True
            raise problem
    return places[rank].interface
