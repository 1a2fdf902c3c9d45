"""Local ranks are forked from one process that has imported torch, where a program cannot tell the difference."""

import json
import os
import subprocess
import sys

import pytest

from hpctrain.launch.preload import imports_of_program


@pytest.mark.parametrize(
    ("source", "is_preloaded"),
    [
        ("import torch", True),
        ('"""Words."""\nfrom __future__ import annotations\nimport os, numpy\nfrom torch.nn import Linear', True),
        ("import os\nos.environ['OMP_NUM_THREADS'] = '3'\nimport torch", False),
        ("import my_settings, torch", False),
        ("from . import settings\nimport torch", False),
        ("import numpy", False),
        ("import torch\n(", False),
    ],
)
def test_torch_is_not_imported_before_code_of_the_user(tmp_path, monkeypatch, source, is_preloaded):
    (tmp_path / "loop.py").write_text(source)
    monkeypatch.syspath_prepend(tmp_path)
    assert ("torch" in imports_of_program([str(tmp_path / "loop.py")])) == is_preloaded
    assert ("torch" in imports_of_program(["-m", "loop"])) == is_preloaded
    assert imports_of_program(["-u", str(tmp_path / "loop.py")]) == []


PROGRAM = """
import json, os, random, sys
import numpy, torch
import hpctrain, beside
def typed(x: int): ...
world = hpctrain.init()
same = [__name__, __file__, sys.argv, sys.orig_argv[1:], typed.__annotations__["x"] is int, world.size]
same += [float((torch.ones(500, 500) @ torch.ones(500, 500)).mean()), torch.get_num_threads(), __builtins__.len('ab')]
drawn = [random.random(), numpy.random.rand(), torch.rand(1, dtype=torch.float64).item()]
with open(f"{world.rank}.json", "w") as file:
    json.dump([same, drawn, sys.stdin.read()], file)
world.barrier()
sys.exit(3 * world.rank)
"""


def test_forked_ranks_are_like_new_processes(tmp_path):
    (tmp_path / "code").mkdir()
    (tmp_path / "code/loop.py").write_text(PROGRAM)
    (tmp_path / "code/beside.py").touch()
    words = ["code/loop.py", "--flag"]
    done = subprocess.run(
        [sys.executable, "-m", "hpctrain.local", "-n", "2", *words],
        input="hello",
        capture_output=True,
        text=True,
        cwd=tmp_path,
        env=os.environ | {"PYTHONPROFILEIMPORTTIME": "1", "OMP_NUM_THREADS": "2"},
        timeout=120,
    )
    assert done.returncode == 3, done.stderr[-2000:]
    assert "rank 1 of 2" in done.stderr
    assert done.stderr.count(" torch._C\n") == 1
    same, drawn, read = zip(*(json.loads((tmp_path / f"{rank}.json").read_text()) for rank in range(2)), strict=True)
    assert same == (["__main__", str(tmp_path / words[0]), words, words, True, 2, 500.0, 2, 2],) * 2
    assert not set(drawn[0]) & set(drawn[1])
    assert read == ("hello", "")
