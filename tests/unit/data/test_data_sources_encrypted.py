"""Every source reads the output of `hpctrain encrypt` as it reads the originals, and refuses any change."""

import errno
import io
import pickle
import shutil
from pathlib import Path

import h5py
import numpy as np
import pandas as pd
import pytest
from PIL import Image
from remote_servers import serve

import hpctrain
from hpctrain import encrypt, key
from hpctrain.data.decoded_copy import DecodedCopy, PrivateStorage
from hpctrain.data.sources.kinds import open_source
from hpctrain.data.sources.source import SourceOptions
from hpctrain.errors import AuthenticationError, InputError
from hpctrain.security.array import EncryptedArray
from hpctrain.security.cipher import MAGIC, EncryptingWriter
from hpctrain.security.keyring import Keyring
from hpctrain.security.keys import KeySource

KEY = "0" * 64
X, Y = np.random.default_rng(0).random((2000, 4)), np.arange(2000) % 3
FILES = {
    "npy": "npy",
    "a.npz": "npy",
    "packed.npz": "npy",
    "a.h5": "hdf5",
    "idx": "idx",
    "cifar": "cifar",
    "csv/a.csv": "csv",
    "csv": "csv",
    "parquet/a.parquet": "parquet",
    "parquet": "parquet",
    "images": "images",
    "text/a.txt": "text",
    "text": "text",
    "": "text",
}


@pytest.fixture(scope="module")
def plain(tmp_path_factory):
    root = tmp_path_factory.mktemp("plain")
    for folder in ("npy", "idx", "cifar", "csv", "parquet", "text", "images/red", "images/blue"):
        (root / folder).mkdir(parents=True)
    np.savez(root / "a.npz", x=X, y=Y)
    np.savez_compressed(root / "packed.npz", x=X, y=Y)
    with h5py.File(root / "a.h5", "w") as file:
        for name, array in {"x": X, "y": Y}.items():
            file[name] = array
            np.save(root / "npy" / name, array)
    for name, color, sign in (("a", "red", 1), ("b", "blue", -1)):
        table = pd.DataFrame(sign * X, columns=[*"abcd"]).assign(label=Y)
        table.to_csv(root / f"csv/{name}.csv", index=False)
        table.to_parquet(root / f"parquet/{name}.parquet")
        shutil.copy(root / f"csv/{name}.csv", root / f"text/{name}.txt")
        Image.new("RGB", (4, 4), color).save(root / f"images/{color}/1.png")
    (root / "idx/train-images-idx3-ubyte").write_bytes(np.array([0x803, 2, 2, 2], ">u4").tobytes() + bytes(range(8)))
    (root / "idx/train-labels-idx1-ubyte").write_bytes(np.array([0x801, 2], ">u4").tobytes() + b"\0\1")
    (root / "cifar/data_batch_1.bin").write_bytes((np.arange(9 * 3073) % 10).astype(np.uint8).tobytes())
    return root


@pytest.fixture
def secret(plain, tmp_path, monkeypatch):
    monkeypatch.setenv("HPCTRAIN_KEY", KEY)
    monkeypatch.chdir(tmp_path)
    assert encrypt.main([str(plain), "secret"]) == 0
    return tmp_path / "secret"


def read(kind, path, key_text=KEY):
    with Keyring(KeySource(text=key_text)).in_use():
        source = open_source(kind, SourceOptions(str(path), context=64))
    return source.read(np.arange(len(source)))


@pytest.mark.parametrize("protocol", ["", "file://"])
def test_every_source_has_the_same_samples(plain, secret, protocol):
    for name, kind in FILES.items():
        np.testing.assert_equal(read(kind, f"{protocol}{secret / name}"), read(kind, plain / name), name)


def test_a_streamed_table_is_not_decrypted_to_disk(plain, secret, monkeypatch):
    monkeypatch.setattr("tempfile.TemporaryFile", lambda: pytest.fail("a temporary file was created"))
    options = SourceOptions(str(secret / "csv/a.csv"), is_streamed=True)
    with Keyring(KeySource(text=KEY)).in_use():
        source = open_source("csv", options)
    np.testing.assert_equal(source.read(np.arange(len(source))), read("csv", plain / "csv/a.csv"))


def test_every_source_refuses_a_changed_byte(secret):
    for path in (*secret.glob("*/**/*"), *secret.glob("*.[nh]*")):
        if path.is_file():
            content = bytearray(path.read_bytes())
            assert content.startswith(MAGIC)
            content[len(content) // 2] ^= 1
            path.write_bytes(content)
    for name, kind in FILES.items():
        with pytest.raises(AuthenticationError, match=f"secret/{name}.* is not authentic"):
            read(kind, secret / name)


def test_files_cannot_be_added_swapped_replaced_or_removed(plain, secret):
    red, blue = (secret / f"images/{color}/1.png" for color in ("red", "blue"))
    shutil.copy(red, blue.with_name("2.png"))
    assert len(read("images", secret / "images")[0]) == 2
    for change in (lambda: shutil.copy(red, blue), lambda: shutil.copy(plain / "images/blue/1.png", blue), blue.unlink):
        change()
        with pytest.raises(AuthenticationError, match=r"blue/1\.png is"):
            read("images", secret / "images")


def test_encrypted_bytes_are_never_taken_for_data(secret, tmp_path):
    shutil.copytree(secret / "text", "torn")
    Path("first.txt").write_text("plain")
    for kind, path, key_text, message in (
        ("text", secret, "", "secret is encrypted, and a key is needed"),
        ("text", secret, "1" * 64, "wrong key"),
        ("text", f"file://{secret}/text/a.txt", "", "encrypted: give"),
        ("text", tmp_path, KEY, "encrypted: give"),
        ("text", "torn", KEY, "encrypted: give"),
        ("csv", "torn/a.txt", KEY, "encrypted: give"),
    ):
        with pytest.raises(InputError, match=message):
            read(kind, path, key_text)
    assert [encrypt.main(given) for given in (["secret", "b"], ["first.txt", "secret"], ["none", "b"])] == [2] * 3
    assert {path.name for path in tmp_path.iterdir()} == {"secret", "torn", "first.txt"}


def test_a_dataset_reads_files_after_a_rotation(secret):
    assert key.main(["new", "new.key"]) == key.main(["rotate", "secret", "--new-key-file", "new.key"]) == 0
    with pytest.raises(InputError, match="wrong key"):
        hpctrain.open_encrypted(secret)
    folder = pickle.loads(pickle.dumps(hpctrain.open_encrypted("secret", key_file="new.key")))
    assert folder.names[:2] == ["a.h5", "a.npz"]
    with folder.open("npy/x.npy") as file:
        np.testing.assert_array_equal(np.load(file), X)
        file.seek(0)
        numbers, array = np.frombuffer(file.read(), "int32"), EncryptedArray(lambda: folder.open("npy/x.npy"), "int32")
    for index in (5, -1, slice(4000, 9000), slice(7, 7), np.array([9000, -1, 3, 9001, 4096])):
        np.testing.assert_array_equal(array[index], numbers[index], strict=True)


def test_crypt4gh_is_converted_completely_or_not_at_all(secret, monkeypatch):
    from crypt4gh import keys, lib

    for name in ("mine", "other"):
        keys.c4gh.generate(name, f"{name}.pub", b"word" if name == "other" else None, None)
    content = X.tobytes() * 3
    with open("x.c4gh", "wb") as file:
        lib.encrypt(
            [(0, keys.get_private_key("mine", None), keys.get_public_key("mine.pub"))], io.BytesIO(content), file
        )
    assert encrypt.main(["x.c4gh", "a", "--crypt4gh-key", "mine"]) == 0
    with hpctrain.open_encrypted("a").open("x") as file:
        assert file.read() == content
    assert encrypt.main(["x.c4gh", "b"]) == 2
    for passphrase in ("word", "wrong"):
        monkeypatch.setenv("C4GH_PASSPHRASE", passphrase)
        assert encrypt.main(["x.c4gh", "b", "--crypt4gh-key", "other"]) == 2

    def full_disk(writer, piece, write=EncryptingWriter.write):
        if len(piece) > 1000:
            raise OSError(errno.ENOSPC, "full")
        return write(writer, piece)

    monkeypatch.setattr(EncryptingWriter, "write", full_disk)
    assert (encrypt.main(["x.c4gh", "b", "--crypt4gh-key", "mine"]), Path("b").exists()) == (2, False)


def test_the_stored_format_opens(monkeypatch):
    monkeypatch.setenv("HPCTRAIN_KEY", KEY)
    folder = hpctrain.open_encrypted(Path(__file__).parents[1] / "encryption/stored_formats/data")
    with folder.open(*folder.names) as file:
        assert file.read() == b"rain\n"


def test_over_http_with_a_key_also_plain_files_are_read(plain, secret):
    for served, folder, name in ((secret.parent, "secret/", "images"), (secret, "", "a.npz"), (plain, "", "csv/a.csv")):
        with serve("http", served) as (url, _):
            np.testing.assert_equal(read(FILES[name], f"{url}/{folder}{name}"), read(FILES[name], plain / name))


@pytest.mark.parametrize(("name", "kind"), [("a.h5", "hdf5"), ("a.npz", "npy"), ("images", "images")])
def test_a_decoded_copy_knows_that_its_data_are_encrypted(tmp_path, monkeypatch, name, kind):
    (tmp_path / "plain/images/red").mkdir(parents=True)
    Image.new("RGB", (4, 4), "red").save(tmp_path / "plain/images/red/1.png")
    np.savez_compressed(tmp_path / "plain/a.npz", x=np.ones((2000, 100)), y=Y)
    with h5py.File(tmp_path / "plain/a.h5", "w") as file:
        file.create_dataset("x", data=X, chunks=(100, 2))
        file["y"] = Y
    monkeypatch.setenv("HPCTRAIN_KEY", KEY)
    assert encrypt.main([str(tmp_path / "plain"), str(tmp_path / "secret")]) == 0
    for folder, is_encrypted in (("plain", False), ("secret", True)):
        with Keyring(KeySource(text=KEY)).in_use():
            source = open_source(kind, SourceOptions(str(tmp_path / folder / name)))
        expected = source.read(np.array([0]))
        assert {array.is_encrypted for array in source.decoded_arrays} == {is_encrypted}
        DecodedCopy(source.decoded_arrays, PrivateStorage(1e9))
        np.testing.assert_equal(source.read(np.array([0])), expected)
