"""Sockets between the ranks of a communicator. Every message is a rendezvous: it needs its peer's counterpart."""

from __future__ import annotations

import json
import socket
import threading
from collections import Counter, defaultdict, deque
from contextlib import suppress
from graphlib import CycleError, TopologicalSorter
from multiprocessing.connection import Connection, wait
from typing import Any, NamedTuple

from torch.distributed import DistBackendError, Store

from cuda_emulator.nccl.order import Launch, match

_COUNTERPARTS = {"collective": "collective", "send": "recv", "recv": "send"}
_SECONDS_UNTIL_BLOCKED = 0.2  # then a rank tells the others whom it waits for


class Message(NamedTuple):
    peer: int
    kind: str  # in `_COUNTERPARTS`
    signature: str  # the counterpart must have the same
    data: bytes = b""


class Links:
    """The host and the stream each have a lane, in which they make one exchange at a time."""

    def __init__(self, store: Store, rank: int, size: int) -> None:
        self.status = "SUCCESS"  # a name of c10d's ErrorType
        self.error = ""
        self._rank = rank
        self._sockets = _connect(store, rank, size)
        self._connections = {peer: Connection(link.dup().detach()) for peer, link in self._sockets.items()}
        self._sending, self._changed = threading.Lock(), threading.Condition()
        self._arrived: dict[tuple[str, int, str], deque[tuple[dict[str, Any], bytes]]] = defaultdict(deque)
        self._num_posted: dict[str, Counter[str]] = defaultdict(Counter)  # by lane, then by "kind peer"
        self._blocked: dict[str, dict[int, dict[str, Any]]] = defaultdict(dict)  # by lane: each rank's last report
        self._gone: set[int] = set()
        threading.Thread(target=self._receive, name="emulated nccl links", daemon=True).start()

    def exchange(
        self, lane: str, messages: list[Message], call: str, seconds: float, launch: Launch | None = None
    ) -> list[bytes]:
        """Post all messages, and return the data of their counterparts. `call` describes them in errors."""
        keys = [(lane, message.peer, _COUNTERPARTS[message.kind]) for message in messages]
        needed = Counter(keys)
        for peer, kind, signature, data in messages if self.status == "SUCCESS" else ():
            self._num_posted[lane][f"{kind} {peer}"] += 1
            self._post(peer, {"lane": lane, "kind": kind, "signature": signature, "call": call, "launch": launch}, data)

        def missing() -> set[int]:
            return {key[1] for key, count in needed.items() if len(self._arrived[key]) < count}

        def is_complete() -> bool:
            return self.status == "SUCCESS" and not missing()

        def problem() -> str:
            gone = sorted(missing() & self._gone)
            return self.error or (f"ranks {gone} have left before {call}" if gone else self._deadlock(lane))

        def ends_within(limit: float) -> bool:
            with self._changed:
                return bool(self._changed.wait_for(lambda: is_complete() or problem(), limit))

        if not ends_within(_SECONDS_UNTIL_BLOCKED):
            self._tell_all({"lane": lane, "kind": "blocked", "posted": dict(self._num_posted[lane]), "call": call})
            if not ends_within(seconds):
                raise self.fail(f"ranks {sorted(missing())} have not matched {call} in {seconds:g} s", "TIMEOUT")
        if not is_complete():
            raise self.fail(problem())
        counterparts = [self._arrived[key].popleft() for key in keys]
        for message, (header, _) in zip(messages, counterparts, strict=True):
            if header["signature"] != message.signature:
                raise self.fail(f"mismatch: it calls {call}, but rank {message.peer} calls {header['call']}")
            if launch and message.peer != self._rank and (swapped := match(launch, Launch(*header["launch"]))):
                raise self.fail(swapped)
        return [data for _, data in counterparts]

    def fail(self, problem: str, status: str = "COMM_ERROR") -> DistBackendError:
        """End the exchanges of all ranks. Returns the first error."""
        if not self.error:
            self._tell_all({"kind": "error", "error": f"NCCL error on rank {self._rank}: {problem}", "status": status})
        return DistBackendError(self.error)

    def stall(self, status: str) -> None:
        self.status = status

    def close(self) -> None:
        """Peers still get what was sent."""
        with self._changed:
            self.error = self.error or "NCCL communicator was aborted"
            self._changed.notify_all()
        for link in self._sockets.values():
            with suppress(OSError), link:
                link.shutdown(socket.SHUT_WR)

    def _deadlock(self, lane: str) -> str:
        """A rank waits for a peer that has posted fewer counterparts. A cycle never ends, even among old reports."""
        reports = dict(self._blocked[lane])
        waits_for = {
            rank: {
                peer
                for peer, other in reports.items()
                for kind, counterpart in _COUNTERPARTS.items()
                if own["posted"].get(f"{kind} {peer}", 0) > other["posted"].get(f"{counterpart} {rank}", 0)
            }
            for rank, own in reports.items()
        }
        try:
            TopologicalSorter(waits_for).prepare()
        except CycleError as cycle:
            calls = "".join(f"\n  rank {rank}: {reports[rank]['call']}" for rank in sorted(set(cycle.args[1])))
            return f"deadlock: operations run in order, and a send ends only when it is received{calls}"
        return ""

    def _tell_all(self, header: dict[str, Any]) -> None:
        for peer in (*self._connections, self._rank):
            self._post(peer, header, b"")

    def _post(self, peer: int, header: dict[str, Any], data: bytes) -> None:
        if peer == self._rank:
            self._deliver(peer, header, data)
            return
        with self._sending, suppress(OSError):  # `_receive` notices that a peer has left
            self._connections[peer].send_bytes(json.dumps(header).encode() + b"\n" + data)

    def _receive(self) -> None:
        peers = {connection: peer for peer, connection in self._connections.items()}
        while peers:
            for connection in wait(peers):
                try:
                    header, _, data = connection.recv_bytes().partition(b"\n")
                    self._deliver(peers[connection], json.loads(header), data)
                except (EOFError, OSError):
                    self._deliver(peers.pop(connection), {"kind": "gone"}, b"")

    def _deliver(self, peer: int, header: dict[str, Any], data: bytes) -> None:
        with self._changed:
            match header["kind"]:
                case "gone":
                    self._gone.add(peer)
                case "blocked":
                    self._blocked[header["lane"]][peer] = header
                case "error":
                    self.error = self.error or header["error"]
                    self.status = header["status"] if self.status == "SUCCESS" else self.status
                case kind:
                    self._arrived[header["lane"], peer, kind].append((header, data))
            self._changed.notify_all()


def _connect(store: Store, rank: int, size: int) -> dict[int, socket.socket]:
    """On loopback if all ranks are on one host."""

    def of_all(key: str, value: object) -> list[Any]:
        store.set(f"{key}/{rank}", json.dumps(value))
        return [json.loads(store.get(f"{key}/{peer}")) for peer in range(size)]

    hosts, links = of_all("host", socket.gethostname()), {}
    with socket.create_server(("127.0.0.1" if len(set(hosts)) == 1 else hosts[rank], 0)) as listener:
        for peer, address in enumerate(of_all("address", listener.getsockname())[:rank]):
            links[peer] = socket.create_connection(tuple(address))
            links[peer].sendall(bytes([rank]))
        for _ in range(rank + 1, size):
            link, _ = listener.accept()
            links[link.recv(1)[0]] = link
    for link in links.values():
        link.setblocking(True)
        link.setsockopt(socket.IPPROTO_TCP, socket.TCP_NODELAY, 1)
    return links
