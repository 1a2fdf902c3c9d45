"""Messages, which the library writes and we read by ranges; and the sources of keys."""

import io
import random

import pytest
from cryptography.cobblestone import Cobblestone256Decryptor

from hpctrain import key as key_command
from hpctrain.errors import AuthenticationError, InputError
from hpctrain.launch.user_key import key_source
from hpctrain.security.cipher import MAGIC, SecretKey, encrypted_size
from hpctrain.security.keys import KeySource

KEY = SecretKey(bytes(range(32)), "run")
HEAD, CHUNK = len(MAGIC) + 56, 2**14 + 16


@pytest.mark.parametrize("size", [0, 1, 2**14 - 1, 2**14, 2**14 + 1, 2**20, 5 * 2**20 + 7])
def test_any_range_is_what_the_library_decrypts(size):
    draw = random.Random(size)
    content = draw.randbytes(size)
    message = KEY.seal(content, ["a", 1])
    library = Cobblestone256Decryptor(KEY.secret, MAGIC + b'["run", "a", 1]')
    assert library.update(message.removeprefix(MAGIC)) + library.finalize() == content
    assert (len(message), KEY.unseal(message, ["a", 1], "m")) == (encrypted_size(size), content)
    with KEY.reader(io.BytesIO(message), ["a", 1], "m") as file:
        assert file.seek(0, 2) == size
        for _ in range(20):
            start, length = file.seek(draw.randrange(size + 3)), draw.randrange(size + 3)
            assert file.read(length) == content[start : start + length]


def test_a_range_needs_only_its_chunks():
    message = bytearray(KEY.seal(bytes(20 * 2**14), []))
    message[HEAD : HEAD + 9 * CHUNK] = message[HEAD + 11 * CHUNK : HEAD + 20 * CHUNK] = bytes(9 * CHUNK)
    with KEY.reader(io.BytesIO(message), [], "m") as file:
        file.seek(9 * 2**14 + 5)
        assert file.read(100) == bytes(100)


def test_every_change_is_refused():
    good = KEY.seal(bytes(2 * 2**14 + 5), ["a"])
    places = [*range(HEAD + 20), *range(HEAD + CHUNK - 2, HEAD + CHUNK + 18), *range(len(good) - 23, len(good))]
    first, second = good[HEAD:][:CHUNK], good[HEAD + CHUNK :][:CHUNK]
    for message in (
        *(good[:place] for place in places),
        *(good[:place] + bytes([good[place] ^ 1]) + good[place + 1 :] for place in places),
        *(good + b"\0", good.replace(first, b""), good.replace(first + second, second + first)),
        *(KEY.seal(b"", ["b"]), SecretKey(KEY.secret, "other").seal(b"", ["a"]), SecretKey.new().seal(b"", ["a"])),
    ):
        with pytest.raises(AuthenticationError, match=r"^part is"):
            KEY.unseal(message, ["a"], "part")


def test_all_sources_give_the_key(key_file, monkeypatch):
    text = key_file.read_text()
    assert key_command.main(["new", str(key_file)]) == 2
    sources = [key_source(key_file), key_source(command=f"cat {key_file}")]
    for name, value in {"KEY": text, "KEY_COMMAND": f"cat {key_file}", "KEY_FILE": str(key_file)}.items():
        monkeypatch.setenv(f"HPCTRAIN_{name}", value)
        sources.append(key_source())
    assert {source.key.secret for source in sources} == {bytes.fromhex(text)}
    assert {repr((source, source.key)) for source in sources} == {"(KeySource(), SecretKey(id=''))"}


def test_no_refusal_shows_the_key(key_file):
    text = key_file.read_text().strip()
    key_file.chmod(0o640)
    for source, message in {
        KeySource(): "a key is needed",
        KeySource(str(key_file)): "others can read",
        KeySource(text): "a key itself",
        KeySource(text=text + "0"): "64 hexadecimal digits",
        KeySource(command=f"echo {text}"): "contains the key",
        KeySource(command=f"cat {key_file} >&2; exit 3"): "code 3",
    }.items():
        with pytest.raises(InputError, match=message) as refusal:
            _ = source.key
        assert text not in str(refusal.value)
