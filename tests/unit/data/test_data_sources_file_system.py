"""A request is not repeated with the client that failed."""

from __future__ import annotations

import fsspec
import pytest
from fsspec.implementations.memory import MemoryFile

from hpctrain.data.sources import retries
from hpctrain.data.sources.remote import RemotePath
from hpctrain.errors import StoreUnavailableError
from hpctrain.services.backup.store import BackupStore

EXPIRED = OSError("Bad Request")
EXPIRED.response = {"Error": {"Code": "ExpiredToken"}, "ResponseMetadata": {"HTTPStatusCode": 400}}


class KeyedStore(fsspec.AbstractFileSystem):
    """Reads the user's key once, as s3fs does."""

    protocol = "keyed"
    users_key = valid_key = "first"
    error = EXPIRED

    def __init__(self):
        super().__init__()
        self.key = self.users_key

    def info(self, path):
        return {"type": "file", "size": 4}

    def _open(self, path, **_):
        if self.key != self.valid_key:
            raise self.error
        return MemoryFile(data=b"data")


@pytest.fixture(params=["backup", "data"])
def read(request, monkeypatch):
    fsspec.register_implementation("keyed", KeyedStore)
    monkeypatch.setattr(retries, "FIRST_WAIT_SECONDS", 0)
    store, path = BackupStore("keyed://bucket"), RemotePath.at("keyed://bucket") / "file"
    return lambda: store.read("file") if request.param == "backup" else path.read().tobytes()


@pytest.mark.parametrize("error", [EXPIRED, PermissionError(), EOFError(), ConnectionResetError()])
def test_a_renewed_key_is_used(read, monkeypatch, error):
    assert read() == b"data"
    for name, value in {"error": error, "valid_key": "second", "users_key": "second"}.items():
        monkeypatch.setattr(KeyedStore, name, value)
    assert read() == b"data"


def test_a_key_that_is_renewed_late_is_an_outage(read, monkeypatch):
    read()
    monkeypatch.setattr(KeyedStore, "valid_key", "second")
    with pytest.raises(StoreUnavailableError, match="the credentials have expired"):
        read()
    monkeypatch.setattr(KeyedStore, "users_key", "second")
    assert read() == b"data"
