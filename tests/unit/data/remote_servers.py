"""Servers of files on loopback, as clients of HTTP and of WebHDFS know them; they count the bytes that they send.

`server.fault` is called with each request, and returns what goes wrong with it: nothing (None), a status, a status with
headers and content, or one of "reset", "silence", "cut" (half of the announced bytes), "cut without length".
"""

from __future__ import annotations

import json
import socket
import struct
import threading
from collections.abc import Callable, Iterator
from contextlib import contextmanager
from http.server import BaseHTTPRequestHandler, ThreadingHTTPServer
from pathlib import Path
from urllib.parse import parse_qs, unquote, urlsplit


class _Server(ThreadingHTTPServer):
    daemon_threads = True
    request_queue_size = 256  # the parallel requests of several ranks

    def __init__(self, handler: type[BaseHTTPRequestHandler], root: Path) -> None:
        super().__init__(("127.0.0.1", 0), handler)
        self.root, self.num_bytes = root, 0
        self.sends_parts = True
        self.fault: Callable[[BaseHTTPRequestHandler], object] = lambda request: None
        self.is_over = threading.Event()

    def handle_error(self, *_: object) -> None:
        """Clients hang up after a fault."""


class _Files(BaseHTTPRequestHandler):
    """GET and HEAD with ranges (RFC 9110, 14). A path that begins with /private/ needs the query `signature=good`."""

    protocol_version = "HTTP/1.1"
    disable_nagle_algorithm = True  # it would wait for more after each header
    server: _Server

    def do_HEAD(self) -> None:
        self.do_GET()

    def do_GET(self) -> None:
        url = urlsplit(self.path)
        file = self.server.root / unquote(url.path).lstrip("/").removeprefix("private/")
        if url.path.startswith("/private/") and url.query != "signature=good":
            self.answer(403, b"who are you?")
        elif not file.is_file():
            self.answer(404, b"nothing here")
        else:
            content = file.read_bytes()
            asked = self.headers.get("Range", "")
            if not asked or not self.server.sends_parts:
                self.answer(200, content, {"Accept-Ranges": "bytes"} if self.server.sends_parts else {})
                return
            first, _, last = asked.removeprefix("bytes=").partition("-")
            start, stop = int(first), min(int(last or len(content)) + 1, len(content))
            self.answer(206, content[start:stop], {"Content-Range": f"bytes {start}-{stop - 1}/{len(content)}"})

    def answer(self, status: int, content: bytes, headers: dict[str, str] | None = None) -> None:
        length = {"Content-Length": str(len(content))}
        match fault := self.server.fault(self):
            case int():
                status, content, headers, length = fault, b"x" * 300, {}, {"Content-Length": "300"}
            case (status, headers, content):
                length = {"Content-Length": str(len(content))}
            case "reset" | "silence":
                if fault == "silence":
                    self.server.is_over.wait()
                self.connection.setsockopt(socket.SOL_SOCKET, socket.SO_LINGER, struct.pack("ii", 1, 0))
                self.rfile.close()
                self.connection.close()
                self.close_connection = True
                return
            case "cut" | "cut without length":
                content, self.close_connection = content[: len(content) // 2], True
                length = length if fault == "cut" or self.command == "HEAD" else {"Connection": "close"}
        self.send_response(status)
        for name, value in {**(headers or {}), **length}.items():
            self.send_header(name, value)
        self.end_headers()
        if self.command != "HEAD":
            self.server.num_bytes += len(content)
            self.wfile.write(content)

    def log_message(self, *_: object) -> None:
        """Tests are quiet."""


class _WebHdfs(_Files):
    """GETFILESTATUS, LISTSTATUS and OPEN as Hadoop's page on WebHDFS has them.

    OPEN is in two steps: the name node answers 307 with the address of a data node, which has the bytes.
    """

    def do_GET(self) -> None:
        url = urlsplit(self.path)
        asked = {key: value for key, (value, *_) in parse_qs(url.query).items()}
        place = self.server.root / unquote(url.path).removeprefix("/webhdfs/v1").lstrip("/")
        if not place.exists():
            message = f"File does not exist: /{place.name}"
            missing = {"exception": "FileNotFoundException", "javaClassName": "java.io.FileNotFoundException"}
            self.json(404, {"RemoteException": {**missing, "message": message}})
        elif asked["op"] == "GETFILESTATUS":
            self.json(200, {"FileStatus": _status(place, "")})
        elif asked["op"] == "LISTSTATUS":
            inside = [_status(each, each.name) for each in place.iterdir()]
            self.json(200, {"FileStatuses": {"FileStatus": inside}})
        elif "datanode" not in asked:
            here = f"http://127.0.0.1:{self.server.server_port}{self.path}&datanode=1"
            self.answer(307, b"", {"Location": here})
        else:
            start = int(asked.get("offset", 0))
            content = place.read_bytes()[start:]
            self.answer(200, content[: int(asked.get("length", len(content)))])

    def json(self, status: int, said: dict[str, object]) -> None:
        self.answer(status, json.dumps(said).encode(), {"Content-Type": "application/json"})


def _status(place: Path, suffix: str) -> dict[str, object]:
    is_folder = place.is_dir()
    size = 0 if is_folder else place.stat().st_size
    return {"pathSuffix": suffix, "type": "DIRECTORY" if is_folder else "FILE", "length": size, "permission": "644"}


@contextmanager
def serve(kind: str, root: Path) -> Iterator[tuple[str, _Server]]:
    """The URL of a folder over "http" or "webhdfs", and the server, which ends with the context."""
    server = _Server({"http": _Files, "webhdfs": _WebHdfs}[kind], root)
    thread = threading.Thread(target=server.serve_forever, kwargs={"poll_interval": 0.01}, daemon=True)
    thread.start()
    try:
        yield f"{kind}://127.0.0.1:{server.server_port}", server
    finally:
        server.is_over.set()
        server.shutdown()
        server.server_close()
        thread.join()
