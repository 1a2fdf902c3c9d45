"""What local ranks share, and who may join."""

from __future__ import annotations

import errno
import os
import re
import subprocess
import sys
from concurrent.futures import ThreadPoolExecutor

import pytest

from hpctrain.comm.connect import connect
from hpctrain.comm.local.exit_status import describe_exit
from hpctrain.comm.local.memory import CONTEXTS, RING_BYTES, LocalProcess, MappedMemory, create
from hpctrain.errors import EnvironmentProblem


@pytest.mark.parametrize("size", [1, 2, 3])
def test_nothing_lies_on_a_line_of_something_else(size: int) -> None:
    memory = MappedMemory(create(size), size)
    lines = [[memory.barrier(context, rank) // 8] for context in range(CONTEXTS) for rank in range(size)]
    for source in range(size):
        for dest in range(size):
            ring = memory.ring(source, dest)
            lines += [[ring.head // 8], [ring.tail // 8]]
            assert len(ring.data) == RING_BYTES
            ring.data[0], ring.data[-1] = 17, 19
    used = [line for part in lines for line in part]
    assert len(used) == len(set(used))
    assert min(used) == size  # before them: one line for the ending of each rank
    assert not any(memory.words[8 * line] for line in used)  # and the bytes of the rings lie elsewhere
    assert bytes(memory.ring(size - 1, 0).data[:: RING_BYTES - 1]) == bytes([17, 19])


def test_the_end_of_a_rank_without_a_launcher_is_noticed() -> None:
    memory = MappedMemory(create(2), 2)
    with subprocess.Popen([sys.executable, "-c", "input()"], stdin=subprocess.PIPE) as process:
        memory.watch(1, process.pid)
        with ThreadPoolExecutor(4) as threads:
            assert {*threads.map(lambda _: memory.ending(1), range(2000))} == {None}
    assert describe_exit(memory.ending(1) or 0) == "has ended"
    assert memory.ending(0) is None


def test_watching_many_ranks_holds_no_descriptor() -> None:
    memory = MappedMemory(create(8), 8)
    before = set(os.listdir("/proc/self/fd"))
    for rank in range(8):
        memory.watch(rank, os.getpid())
        assert memory.ending(rank) is None
    assert set(os.listdir("/proc/self/fd")) <= before


def test_a_rank_whose_parent_has_not_waited_for_it_has_ended() -> None:
    memory = MappedMemory(create(2), 2)
    with subprocess.Popen(["true"]) as process:
        os.waitid(os.P_PID, process.pid, os.WEXITED | os.WNOWAIT)
        memory.watch(1, process.pid)
        assert describe_exit(memory.ending(1) or 0) == "has ended"


def test_two_that_map_it_see_the_same() -> None:
    descriptor = create(2)
    one, other = MappedMemory(descriptor, 2), MappedMemory(descriptor, 2)
    assert other.ending(1) is None
    assert not other.aborts(1)
    one.set_ending(1, -9)
    one.set_aborts(1)
    assert (other.ending(1), other.ending(0)) == (-9, None)
    assert (other.aborts(1), other.aborts(0)) == (True, False)
    one.set_ending(0, 0)
    assert other.ending(0) == 0


def test_its_pages_are_taken_when_they_are_used() -> None:
    descriptor = create(64)
    MappedMemory(descriptor, 64).set_ending(3, 0)
    assert os.fstat(descriptor).st_size > 2**30
    assert os.fstat(descriptor).st_blocks * 512 <= 2**16
    os.close(descriptor)


def test_a_process_that_inherits_the_variables_and_not_the_memory_is_refused() -> None:
    descriptor = create(2)
    with pytest.raises(EnvironmentProblem, match=r"not one of the 3 local ranks.*HPCTRAIN_LOCAL_"):
        connect(launched=True, process=LocalProcess(0, 3, descriptor))
    os.close(descriptor)
    with pytest.raises(EnvironmentProblem, match="not one of the 2 local ranks"):
        connect(launched=True, process=LocalProcess(0, 2, descriptor))


def test_connecting_again_finds_the_same_ranks() -> None:
    process = LocalProcess(0, 1, create(1))
    first, second = (connect(launched=True, process=process) for _ in range(2))
    first.close()
    first.barrier()
    second.barrier()
    assert (second.rank, second.size, second.library) == (0, 1, "local shared memory")
    with pytest.raises(OSError, match="Bad file"):  # so that no program started by a rank inherits it
        os.fstat(process.descriptor)


def test_a_machine_without_such_memory_is_a_clear_error(monkeypatch: pytest.MonkeyPatch) -> None:
    def refuse() -> int:
        raise OSError(errno.ENOSYS, os.strerror(errno.ENOSYS))

    monkeypatch.setattr("hpctrain.comm.local.memory.memfd_create", refuse)
    with pytest.raises(EnvironmentProblem, match=r"4 local ranks share .*not implemented.* mpirun or srun"):
        create(4)


def test_a_python_without_memfd_create_has_local_ranks(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.delattr(os, "memfd_create", raising=False)
    assert MappedMemory(create(2), 2).ending(1) is None


@pytest.mark.parametrize("size", [33, 100, 128, 256])
def test_the_rings_of_many_ranks_share_a_gibibyte(size: int) -> None:
    descriptor = create(size)
    memory = MappedMemory(descriptor, size)
    os.close(descriptor)
    first, last = memory.ring(0, 0), memory.ring(size - 1, size - 1)
    assert 2**29 < size**2 * len(last.data) <= 2**30
    assert len(first.data) == len(last.data)
    assert len(last.data) % 64 == 0  # a header must not wrap, and counters must not share a cache line


def test_a_limit_on_address_space_is_a_clear_error() -> None:
    program = (
        "import resource; resource.setrlimit(resource.RLIMIT_AS, (2**30, 2**30))\n"
        "import sys; from hpctrain.local import main\n"
        "sys.exit(main(['-n', '64', '-c', 'pass']))"
    )
    done = subprocess.run([sys.executable, "-c", program], capture_output=True, text=True, check=False)
    assert done.returncode == 2
    assert re.fullmatch(r"hpctrain: cannot map 1,[0-9]+ MiB .* 64 local ranks .*: .* ulimit -v\n", done.stderr)


@pytest.mark.parametrize(
    ("code", "words"),
    [(0, "ended with exit code 0"), (3, "ended with exit code 3"), (-9, "was killed by SIGKILL"), (-200, "signal 200")],
)
def test_endings_in_words(code: int, words: str) -> None:
    assert describe_exit(code).endswith(words)
