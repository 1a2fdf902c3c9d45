"""Encrypted parts, wrapped keys, the index of encrypted data, and the privacy ledger."""

from __future__ import annotations

import io
import json
from contextlib import suppress
from pathlib import Path
from random import Random

import numpy as np

from hpctrain.privacy.ledger import ENTRY, Ledger, LedgerFiles
from hpctrain.security.cipher import MAGIC, SecretKey, cobblestone, encrypted_size
from hpctrain.security.data_folder import INDEX, EncryptedFolder
from hpctrain.security.keyring import Keyring
from hpctrain.security.keys import WRAPPED_KEY, KeySource, unwrap, write_wrapped
from support.fuzz.mutate import change_bytes
from support.fuzz.target import MALFORMED, Target, put

_KEY, _SOURCE = SecretKey(bytes(range(32)), "9c04"), KeySource(text="ab" * 32)
_PLAIN, _CONTEXT = Random(0).randbytes(2**15 + 9), ("checkpoint", 1, "save", "model.safetensors")
_LENGTHS = (0, 1, 100, 2**14, len(_PLAIN))
_HEAD, _CHUNK = encrypted_size(0) - 16, 2**14 + 16


def messages(folder: Path):
    return [(0, _KEY.seal(_PLAIN[:length], _CONTEXT)) for length in _LENGTHS]


def _change_chunks(content: bytes, random: Random) -> bytes:
    """Drop, repeat, swap or damage chunks."""
    chunks = [content[start : start + _CHUNK] for start in range(_HEAD, len(content), _CHUNK)]
    one, other = random.choices(range(len(chunks)), k=2)
    if one != other and random.random() < 0.5:
        chunks[one], chunks[other] = chunks[other], chunks[one]
    else:
        chunks[one] = random.choice((b"", chunks[other], 2 * chunks[one], change_bytes(chunks[one], random)))
    return content[:_HEAD] + b"".join(chunks)


def read_encrypted_part(options: int, content: bytes, folder: Path) -> None:
    """The options are a position. Whatever is returned was written, and the library accepts what we accept."""
    span = range(3, 3 + len(content))
    with _KEY.reader(io.BytesIO(b"..." + content + b"..."), _CONTEXT, folder, span) as file:
        length = file.seek(0, io.SEEK_END)
        assert length in _LENGTHS
        start = file.seek(options * length // 250)
        assert file.read(300) == _PLAIN[:length][start : start + 300]
        file.seek(0)
        plain = file.read()
    library = cobblestone().Cobblestone256Decryptor(_KEY.secret, _KEY._bound(_CONTEXT))
    assert plain == library.update(content.removeprefix(MAGIC)) + library.finalize() == _PLAIN[:length]


def wrapped_keys(folder: Path):
    write_wrapped(folder, _KEY, _SOURCE)
    yield 0, (folder / WRAPPED_KEY).read_bytes()


def read_wrapped_key(options: int, content: bytes, folder: Path) -> None:
    assert unwrap(content, _SOURCE, folder) == _KEY


def read_encrypted_index(options: int, content: bytes, folder: Path) -> None:
    """It is authentic: whoever supplies data has their key."""
    if not (folder / WRAPPED_KEY).exists():
        write_wrapped(folder, _KEY, _SOURCE)
        put(folder / "a.txt", _KEY.seal(b"text", ("data", "a.txt")))
    put(folder / INDEX, _KEY.seal(content, ["index"]))
    data = EncryptedFolder(folder, Keyring(_SOURCE))
    for name in data.names:
        assert data.sizes[name] >= 0
        with suppress(OSError), data.open(name) as file:  # sources make a message of it
            assert file.read() == b"text"


def ledgers(folder: Path):
    ledger = Ledger(None, {"format": 1, "id": "1", "next_step": 1, "history": [[1.5, 1]], "sampling": [100, 10]}, "key")
    entries = np.frombuffer(b"".join(ledger.spend(np.ones(4), 1.5)[1] for _ in range(3)), ENTRY)
    content = {**ledger.content, "journal": entries[["step", "start", "noise"]].tolist()}
    yield 0, json.dumps(content).encode()
    yield 0, json.dumps({**content, "format": 1, "first_step": 1, "history": [[1.5, 1]]}).encode()


def read_ledger(options: int, content: bytes, folder: Path) -> None:
    """The content is privacy.key, with the entries of privacy.steps as its "journal"."""
    journal = content
    with suppress(*MALFORMED):
        journal = np.array([(*entry, 0) for entry in json.loads(content)["journal"]], ENTRY).tobytes()
    found = LedgerFiles(put(folder / "privacy.key", content), put(folder / "privacy.steps", journal)).read()
    ledger = Ledger(found, {"next_step": 1 + options % 4}, "key")
    num_samples, batch_size = ledger.content["sampling"] or (1, 0)
    assert 0 <= batch_size / num_samples <= 1
    assert isinstance(ledger.content["fingerprint"], dict)
    assert ledger.is_new or ledger.history.total() >= len({*found[1]["step"]}), "steps are not counted"
    ledger.set_program("", "", may_replay=options == 3)
    assert len(ledger.key_of_step(ledger.step)) == 32
    for _ in range(2):
        ledger.replay(np.ones(4)) if ledger.step < ledger.first_new_step else ledger.spend(np.ones(4), 1.0)
    assert all(noise > 0 and count > 0 for _, noise, count in ledger.state()["spent"])


TARGETS = (
    Target(read_encrypted_part, messages, 18, _change_chunks),
    Target(read_wrapped_key, wrapped_keys, 11),
    Target(read_encrypted_index, lambda folder: [(0, b'{"format": 1, "files": {"a.txt": 4}}')], 2),
    Target(read_ledger, ledgers, 2),
)
