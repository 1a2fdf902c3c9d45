"""Copies that several processes hold: found again, made whole or not at all, and removed when nobody uses them."""

from __future__ import annotations

import fcntl
import subprocess
import sys
from pathlib import Path

import pytest

from hpctrain.services.stage.node_cache import NodeCache

HOLD = """
import sys
from pathlib import Path
from hpctrain.services.stage.node_cache import NodeCache
copy = NodeCache(Path(sys.argv[1])).acquire("data-1")
print("held", flush=True)
sys.stdin.read()
"""


def fill(folder: Path) -> None:
    (folder / "file").write_text("content")


def copies(cache: NodeCache) -> list[str]:
    return sorted(path.name for path in cache.folder.iterdir()) if cache.folder.exists() else []


@pytest.fixture
def cache(tmp_path: Path) -> NodeCache:
    return NodeCache(tmp_path)


def test_a_copy_is_found_again_until_it_is_swept_away(cache: NodeCache) -> None:
    assert cache.acquire("data-1") is None
    made = cache.make("data-1", fill)
    taken = cache.acquire("data-1")
    assert taken is not None
    assert taken.path == made.path
    assert (taken.path / "file").read_text() == "content"
    made.release()
    cache.evict()
    assert copies(cache) == ["data-1"]  # one still holds it
    taken.release()
    cache.evict()
    assert not cache.folder.exists()


def test_what_another_process_holds_stays_even_until_that_is_killed(cache: NodeCache, tmp_path: Path) -> None:
    cache.make("data-1", fill).release()
    other = subprocess.Popen([sys.executable, "-c", HOLD, tmp_path], stdin=subprocess.PIPE, stdout=subprocess.PIPE)
    assert other.stdout is not None
    assert other.stdout.readline() == b"held\n"
    cache.evict()
    assert copies(cache) == ["data-1"]
    other.kill()
    other.communicate()
    cache.evict()
    assert copies(cache) == []


def test_a_copy_that_fails_leaves_nothing(cache: NodeCache) -> None:
    def fail(folder: Path) -> None:
        fill(folder)
        raise OSError("no space left")

    with pytest.raises(OSError, match="no space left"):
        cache.make("data-1", fail)
    assert copies(cache) == []


def test_who_was_slower_uses_the_copy_of_who_was_faster(cache: NodeCache) -> None:
    def while_another_is_faster(folder: Path) -> None:
        fill(folder)
        cache.make("data-1", fill).release()

    made = cache.make("data-1", while_another_is_faster)
    assert copies(cache) == ["data-1"]
    cache.evict()
    assert copies(cache) == ["data-1"]
    made.release()


def test_a_copy_that_is_being_made_is_not_swept_away(cache: NodeCache) -> None:
    def meanwhile(folder: Path) -> None:
        cache.evict()
        fill(folder)

    assert (cache.make("data-1", meanwhile).path / "file").exists()


def test_what_a_killed_job_left_is_swept_away(cache: NodeCache) -> None:
    cache.make("data-1", fill).release()
    (cache.folder / "data-2.abc.new").mkdir()
    cache.evict()
    assert copies(cache) == []


def test_room_is_made_of_what_nobody_uses(cache: NodeCache, monkeypatch: pytest.MonkeyPatch) -> None:
    cache.make("data-1", fill).release()
    held = cache.make("data-2", fill)
    cache.make_room(1)
    assert copies(cache) == ["data-1", "data-2"]
    monkeypatch.setattr(NodeCache, "_free_bytes", lambda cache: 10_000_000 if copies(cache) == ["data-2"] else 0)
    cache.make_room(10_000_000)
    assert copies(cache) == ["data-2"]
    with pytest.raises(OSError, match="has 10 MB free, but 11 MB are needed"):
        cache.make_room(11_000_000)
    held.release()


@pytest.mark.parametrize("mode", [0o777, 0o770])
def test_a_folder_that_others_can_write_is_refused(cache: NodeCache, mode: int) -> None:
    cache.folder.mkdir()
    cache.folder.chmod(mode)
    with pytest.raises(OSError, match="others may write there"):
        cache.acquire("data-1")


def test_a_link_in_place_of_the_folder_is_refused(cache: NodeCache, tmp_path: Path) -> None:
    (tmp_path / "elsewhere").mkdir(mode=0o700)
    cache.folder.symlink_to(tmp_path / "elsewhere")
    with pytest.raises(OSError, match="others may write there"):
        cache.acquire("data-1")


def test_a_file_system_without_locks_is_named_and_left_empty(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    def as_dvs(descriptor: int, kind: int) -> None:
        raise OSError(524, "Unknown error 524")

    monkeypatch.setattr(fcntl, "flock", as_dvs)
    cache = NodeCache(tmp_path)
    with pytest.raises(OSError, match=r"has no locks, which copies need: set run\.stage_dir to a local disk"):
        cache.make("data-1", lambda folder: None)
    assert not list(cache.folder.iterdir())
