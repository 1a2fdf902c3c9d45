"""Processes, as /proc shows them."""

import os
import shutil
import subprocess

from hpctrain.launch.processes import all_processes, ancestors, read_process


def test_a_child_with_an_odd_name_until_it_is_collected(tmp_path):
    program = tmp_path / os.fsdecode(b"a) (b \xff")
    program.symlink_to(shutil.which("sh"))
    with subprocess.Popen([program], stdin=subprocess.PIPE, stdout=subprocess.PIPE, env={"MARK": "1"}) as child:
        child.stdin.write(b"echo started\n")
        child.stdin.flush()
        child.stdout.readline()
        [found] = (process for process in all_processes() if process.pid == child.pid)
        assert (found.name, found.parent, found.group) == (program.name, os.getpid(), os.getpgrp())
        assert found.has_variable("MARK", "1")
        assert not found.is_zombie
        child.stdin.close()
        os.waitid(os.P_PID, child.pid, os.WEXITED | os.WNOWAIT)
        assert read_process(child.pid).is_zombie
    assert read_process(child.pid) is None


def test_each_ancestor_is_the_parent_of_the_one_before():
    found = [*ancestors()]
    assert [process.pid for process in found] == [os.getppid(), *(process.parent for process in found[:-1])]
    assert read_process(found[-1].parent) is None
