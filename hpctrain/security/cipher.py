"""Authenticated encryption with Cobblestone-256 (c2sp.org/chunked-encryption): AES-256-GCM in chunks of 16 KiB.

A message is `MAGIC`, and what `cryptography.cobblestone` writes. Its context says what it is, so that no message can
stand in for another. The library only decrypts from the start, so `SecretKey.reader` follows the specification's
rules for random access, with the library's HKDF and AES-GCM.
"""

from __future__ import annotations

import hmac
import io
import json
import os
import secrets
from collections.abc import Callable, Sequence
from dataclasses import dataclass, field
from typing import Any, BinaryIO

from hpctrain.errors import AuthenticationError, EnvironmentProblem

MAGIC = b"hpctrain encrypted 1\n"
KEY_BYTES = 32
_CHUNK_BYTES, _TAG_BYTES, _SALT_BYTES, _NONCE_BYTES, _COMMITMENT_BYTES = 2**14, 16, 24, 12, 32
_HEAD_BYTES = len(MAGIC) + _SALT_BYTES + _COMMITMENT_BYTES
_INFO = b"c2sp.org/chunked-encryption@v1+AEAD_AES_256_GCM\0"
_PIECE_BYTES = 2**20  # of one read or write

Context = Sequence[str | int]


def encrypted_size(num_bytes: int) -> int:
    """That of a message with so much content."""
    return _HEAD_BYTES + num_bytes + _TAG_BYTES * (num_bytes // _CHUNK_BYTES + 1)


def cobblestone() -> Any:
    """The module. Raises EnvironmentProblem."""
    try:
        from cryptography import cobblestone as module
    except ImportError:
        raise EnvironmentProblem(
            'encryption needs a recent version of the package cryptography: pip install "hpctrain[encryption]"'
        ) from None
    return module


@dataclass(frozen=True)
class SecretKey:
    """The key of a user, of a run or of a data set. `id` is public, and part of every context."""

    secret: bytes = field(repr=False)
    id: str = ""

    @classmethod
    def new(cls) -> SecretKey:
        """A random one."""
        return cls(secrets.token_bytes(KEY_BYTES), secrets.token_hex(16))

    def derive(self, *context: str) -> SecretKey:
        """A key for one purpose, by HMAC-SHA-256, which tells nothing of this one."""
        return SecretKey(hmac.digest(self.secret, self._bound(context), "sha256"))

    def _bound(self, context: Context) -> bytes:
        return MAGIC + json.dumps([self.id, *context]).encode()

    def seal(self, content: bytes, context: Context) -> bytes:
        """A whole message."""
        message = io.BytesIO()
        writer = self.writer(message.write, context)
        writer.write(content)
        writer.finish()
        return message.getvalue()

    def unseal(self, message: bytes, context: Context, name: object) -> bytes:
        """Its content. Raises AuthenticationError, with this `name` of the message."""
        return self.reader(io.BytesIO(message), context, name).read()

    def writer(self, write: Callable[[Any], object], context: Context) -> EncryptingWriter:
        """Begins a message, whose bytes go to `write`."""
        return EncryptingWriter(write, cobblestone().Cobblestone256Encryptor(self.secret, self._bound(context)))

    def reader(self, file: BinaryIO, context: Context, name: object, span: range | None = None) -> io.BufferedReader:
        """The content of the message in `file`, or in a `span` of it, from any position. It closes `file`.

        This and every read raise AuthenticationError.
        """
        try:
            span = range(file.seek(0, os.SEEK_END)) if span is None else span
            file.seek(span.start)
            decrypt = self._chunk_decryptor(file.read(_HEAD_BYTES), context, name)
            if len(span[_HEAD_BYTES:]) % (_CHUNK_BYTES + _TAG_BYTES) < _TAG_BYTES:  # the last chunk is a short one
                raise AuthenticationError(f"{name} is cut short")
            return io.BufferedReader(_ChunkReader(file, span[_HEAD_BYTES:], decrypt, name), _CHUNK_BYTES)
        except BaseException:
            file.close()
            raise

    def _chunk_decryptor(self, head: bytes, context: Context, name: object) -> Callable[[int, memoryview], bytes]:
        cobblestone()
        from cryptography.exceptions import InvalidTag
        from cryptography.hazmat.primitives.ciphers.aead import AESGCM
        from cryptography.hazmat.primitives.hashes import SHA512
        from cryptography.hazmat.primitives.kdf.hkdf import HKDFExpand

        if not head.startswith(MAGIC):
            raise AuthenticationError(f"{name} is not encrypted, or not in the format of this version of hpctrain")
        salt, commitment = head[len(MAGIC) :][:_SALT_BYTES], head[len(MAGIC) + _SALT_BYTES :]
        info = _INFO + salt + self._bound(context)
        derived = HKDFExpand(SHA512(), KEY_BYTES + _NONCE_BYTES + _COMMITMENT_BYTES, info).derive(self.secret)
        if not secrets.compare_digest(commitment, derived[-_COMMITMENT_BYTES:]):
            raise AuthenticationError(f"{name} is not authentic: it was changed, or another file was put in its place")
        cipher, nonce = AESGCM(derived[:KEY_BYTES]), int.from_bytes(derived[KEY_BYTES:-_COMMITMENT_BYTES])

        def decrypt(number: int, chunk: memoryview) -> bytes:
            try:
                return cipher.decrypt((nonce ^ number).to_bytes(_NONCE_BYTES), chunk, None)
            except InvalidTag:
                where = f"within 16 KiB from byte {number * _CHUNK_BYTES:,} of its content"
                raise AuthenticationError(f"{name} is not authentic: it was changed or cut {where}") from None

        return decrypt


class EncryptingWriter:
    """One message that is being written. Without `finish` it cannot be read."""

    def __init__(self, write: Callable[[Any], object], encryptor: Any) -> None:
        self._write, self._encryptor, self._buffer = write, encryptor, memoryview(bytearray())
        self._length = 0
        write(MAGIC)

    def write(self, content: bytes | memoryview) -> int:
        """Append all of `content`; returns its number of bytes."""
        view = memoryview(content)
        for start in range(0, view.nbytes, _PIECE_BYTES):
            piece = view.cast("B")[start : start + _PIECE_BYTES]
            if len(self._buffer) < (needed := encrypted_size(len(piece) + _CHUNK_BYTES)):
                self._buffer = memoryview(bytearray(needed))
            self._write(self._buffer[: self._encryptor.update_into(piece, self._buffer)])
        self._length += view.nbytes
        return view.nbytes

    def finish(self) -> int:
        """Write the last chunk; returns the length of the content."""
        self._write(self._encryptor.finalize())
        return self._length


class _ChunkReader(io.RawIOBase):
    """Decrypts only the chunks that are read, and the last one, which proves the length."""

    def __init__(self, file: BinaryIO, span: range, decrypt: Callable[[int, memoryview], bytes], name: object) -> None:
        self._file, self._span, self._decrypt, self._name = file, span, decrypt, name
        last = len(span) // (_CHUNK_BYTES + _TAG_BYTES)
        self._position, self._size = 0, last * _CHUNK_BYTES + len(self._chunks(last, last + 1)[0])

    def _chunks(self, first: int, end: int) -> list[bytes]:
        step = _CHUNK_BYTES + _TAG_BYTES
        span = self._span[first * step : end * step]
        self._file.seek(span.start)
        stored = memoryview(self._file.read(len(span)))
        return [self._decrypt(first + index, stored[index * step :][:step]) for index in range(end - first)]

    def __repr__(self) -> str:
        return str(self._name)

    def readable(self) -> bool:
        return True

    def seekable(self) -> bool:
        return True

    def seek(self, offset: int, whence: int = os.SEEK_SET) -> int:
        if (position := offset + (0, self._position, self._size)[whence]) < 0:
            raise OSError(f"{self._name} has no position {position}")
        self._position = position
        return position

    def readinto(self, buffer: Any) -> int:
        free = memoryview(buffer).cast("B")[: min(_PIECE_BYTES, max(0, self._size - self._position))]
        (first, skipped), wanted = divmod(self._position, _CHUNK_BYTES), len(free)
        for chunk in self._chunks(first, (self._position + wanted - 1) // _CHUNK_BYTES + 1) if wanted else ():
            part = memoryview(chunk)[skipped : skipped + len(free)]
            free[: len(part)] = part
            free, skipped = free[len(part) :], 0
        self._position += wanted
        return wanted

    def readall(self) -> bytes:
        return b"".join(iter(lambda: self.read(min(_PIECE_BYTES, self._size)) or b"", b""))

    def close(self) -> None:
        self._file.close()
        super().close()
