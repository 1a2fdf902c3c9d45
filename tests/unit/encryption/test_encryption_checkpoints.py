"""Encrypted checkpoints and snapshots: any ranks read them, and every change is refused."""

import json
import shutil
from pathlib import Path

import numpy as np
import pytest
from support import threads_world

from hpctrain.checkpoint import manifest, reader
from hpctrain.checkpoint.__main__ import main
from hpctrain.checkpoint.folder import Folder
from hpctrain.checkpoint.node_memory import NodeSnapshots
from hpctrain.checkpoint.publish import save
from hpctrain.checkpoint.snapshot import take_snapshot
from hpctrain.comm.solo import Solo
from hpctrain.errors import AuthenticationError, InputError
from hpctrain.job.settings import Checkpoint
from hpctrain.launch.user_key import run_keys
from hpctrain.layout.blocks import block
from hpctrain.layout.shards import Shard
from hpctrain.parallel.state import Segment, shards
from hpctrain.run_dir.run_dir import RunDir
from hpctrain.security.cipher import SecretKey
from hpctrain.security.keys import WRAPPED_KEY, KeySource, read_wrapped

WEIGHTS = np.arange(300 * 301, dtype=np.float32).reshape(300, 301)
FIRST, SECOND = (f"model-0000{number}-of-00003.safetensors" for number in (1, 2))
ENCRYPTED = Checkpoint(encryption=True)


def held(comm):
    box = block(300, comm.size, comm.rank), slice(0, 301)
    count = Shard("optimizer/step", (), (), (*range(comm.size),))
    return [(Shard("model/w", WEIGHTS.shape, box, (comm.rank,)), WEIGHTS[box]), (count, np.array(7))]


def write(folder, step):
    return threads_world.run(3, lambda comm: save(comm, folder, step, {"data": "fingerprint"}, held(comm)))[0]


def has_plain_text(folder):
    content = b"".join(path.read_bytes() for path in folder.rglob("*") if path.is_file())
    return b"fingerprint" in content or any(WEIGHTS[row, :8].tobytes() in content for row in (1, 101, 201))


@pytest.fixture
def folder(tmp_path, key_file):
    run_dir = RunDir(tmp_path / "run")
    run_dir.checkpoints.mkdir(parents=True)
    return Folder(run_dir.checkpoints, run_keys(run_dir, ENCRYPTED, "no", KeySource(str(key_file)))[0])


def test_two_ranks_read_columns_of_what_three_wrote_as_rows(folder, tmp_path):
    assert not has_plain_text(write(folder, 1))
    assert has_plain_text(write(Folder(tmp_path / "plain"), 1))
    parts = threads_world.run(
        2, lambda comm: reader.newest(folder, comm)[0].read("model/w", (slice(0, 300), block(301, 2, comm.rank)))
    )
    np.testing.assert_array_equal(np.hstack(parts), WEIGHTS)


def forge(path, **fields):
    """With right checksums."""
    content = {**json.loads((path / manifest.NAME).read_text()), **fields}
    del content["checksum"]
    content["head_checksum"] = manifest._checksum({key: content[key] for key in [*content][:4]})
    (path / manifest.NAME).write_bytes(manifest.encode({**content, "checksum": manifest._checksum(content)}))


def replace_all(path, other):
    shutil.copytree(other, path, dirs_exist_ok=True)


CHANGES = {
    "changed": (FIRST, lambda path, _: (path / FIRST).write_bytes(flipped((path / FIRST).read_bytes()))),
    "cut": (FIRST, lambda path, _: (path / FIRST).write_bytes((path / FIRST).read_bytes()[:-1])),
    "removed": (FIRST, lambda path, _: (path / FIRST).unlink()),
    "swapped": (SECOND, lambda path, _: shutil.copy(path / "model-00003-of-00003.safetensors", path / SECOND)),
    "older part": (FIRST, lambda path, other: shutil.copy(write(other, 1) / FIRST, path)),
    "part of another save": (FIRST, lambda path, other: shutil.copy(write(other, 2) / FIRST, path)),
    "older state": ("state.json", lambda path, other: shutil.copy(write(other, 1) / "state.json", path)),
    "older checkpoint": ("that of step 1", lambda path, other: replace_all(path, write(other, 1))),
    "other run": ("manifest", lambda path, other: replace_all(path, write(Folder(other.path, SecretKey.new()), 2))),
    "plain": ("not encrypted", lambda path, other: replace_all(path, write(Folder(other.path), 2))),
    "made to look old": ("manifest.json is not authentic", lambda path, _: forge(path, sequence=0)),
    "no authentication": ("manifest", lambda path, _: forge(path, authentication=None)),
    "no manifest": ("manifest", lambda path, _: (path / manifest.NAME).unlink()),
}


def flipped(content):
    return content[:50_000] + bytes([content[50_000] ^ 1]) + content[50_001:]


@pytest.mark.parametrize(("named", "change"), CHANGES.values(), ids=CHANGES)
def test_a_change_is_refused_by_name_and_not_skipped(folder, key_file, tmp_path, capsys, named, change):
    write(folder, 1)
    change(write(folder, 2), Folder(tmp_path / "other", folder.key))

    def resume(comm):
        with pytest.raises(AuthenticationError, match=f"step-00000002.*{named}"):
            reader.newest(folder, comm)

    threads_world.run(2, resume)
    for command, *more in (["verify"], ["export", str(tmp_path / "model")]):
        assert main([command, str(folder.path), *more, "--key-file", str(key_file)]) == 2
        assert named in "".join(capsys.readouterr())


def test_a_run_needs_its_key_and_stays_encrypted(folder, key_file, tmp_path):
    path, run_dir, source = write(folder, 1), RunDir(folder.path.parent), KeySource(str(key_file))
    for *arguments, message in (
        (run_dir, ENCRYPTED, "auto", KeySource(text="1" * 64), "wrong key: HPCTRAIN_KEY"),
        (run_dir, ENCRYPTED, "auto", KeySource(), "is encrypted, and a key is needed"),
        (run_dir, ENCRYPTED, "auto", KeySource(shutil.copy(key_file, run_dir.path)), "with what it protects"),
        (run_dir, Checkpoint(encryption=False), "auto", source, "but this run is not"),
        (RunDir(tmp_path), Checkpoint(), str(path), source, "but this run is not"),
    ):
        with pytest.raises(InputError, match=message):
            run_keys(*arguments)
    (folder.path / WRAPPED_KEY).unlink()
    write(Folder(folder.path), 1)
    with pytest.raises(AuthenticationError, match="has no wrapped-key"):
        run_keys(run_dir, ENCRYPTED, "auto", source)
    assert main(["verify", str(path), "--key-file", str(key_file)]) == 2
    run_dir.job.write_text('{"checkpoint": {"encryption": true}}')
    assert main(["verify", str(path)]) == 2


def test_snapshots_on_two_nodes(tmp_path):
    key = SecretKey.new()

    def memory(comm):
        return NodeSnapshots(tmp_path / str(comm.rank // 2), comm, [0, 1] if comm.rank < 2 else [2], key)

    def take(comm):
        slots = memory(comm)
        for step in (1, 2, 3):
            assert not slots.save(step, {"data": "fingerprint"}, [take_snapshot(comm, held(comm))])

    def load(comm):
        snapshot, _ = memory(comm).newest(0, pytest.fail)
        snapshot.fetch(["model/w"], comm)
        np.testing.assert_array_equal(snapshot.read("model/w"), WEIGHTS)
        return snapshot.step, int(snapshot.read("optimizer/step"))

    threads_world.run(3, take)
    assert threads_world.run(3, load) == [(3, 7)] * 3
    assert not has_plain_text(tmp_path)
    shutil.copy(tmp_path / "1/slot-1.rank-0002.bytes", tmp_path / "1/slot-0.rank-0002.bytes")
    assert threads_world.run(3, load) == [(2, 7)] * 3


def test_the_stored_format_opens():
    path = Path(__file__).with_name("stored_formats") / "checkpoints"
    checkpoint, _ = reader.newest(Folder(path, read_wrapped(path, KeySource(text="0" * 64))), Solo())
    assert (checkpoint.state, checkpoint.read("model/w").tolist()) == ({"seed": 3}, [0, 1, 2])


def test_complex128_has_an_encrypted_format_too(tmp_path):
    folder, weight = Folder(tmp_path, SecretKey.new()), np.arange(3) + 1e-50j
    save(Solo(), folder, 1, {}, shards(Solo(), [Segment("model/a", weight.shape, 0, weight)]))
    path = Path(__file__).with_name("stored_complex")
    stored = Folder(path, read_wrapped(path, KeySource(text="0" * 64)))
    for saved in folder, stored:
        assert manifest.load(saved, "step-00000001")["format"] == 8
        checkpoint = reader.read(saved.path / "step-00000001", Solo(), saved.key)
        np.testing.assert_array_equal(checkpoint.read("model/a"), weight, strict=True)
