import subprocess
import sys

import pytest

START = """
import atexit, contextlib, sys
from hpctrain.launch.exit_code import ExitCode
code = ExitCode()
atexit.register(lambda: print(code.take()))
"""


@pytest.mark.parametrize(
    ("ending", "known", "actual"),
    [
        ("with contextlib.suppress(SystemExit): sys.exit(2)", 0, 0),
        ("with contextlib.nullcontext(): sys.exit(3)", 3, 3),
        ("sys.exit('no data')", 1, 1),
        ("raise SystemExit(4)", 4 if hasattr(sys, "monitoring") else None, 4),
        ("sys.exit.__wrapped__(None)", 0 if hasattr(sys, "monitoring") else None, 0),
        ("1 / 0", None, 1),
    ],
)
def test_the_code_is_right_or_unknown(ending, known, actual):
    done = subprocess.run([sys.executable, "-c", START + ending], capture_output=True, text=True, check=False)
    assert (done.stdout, done.returncode) == (f"{known}\n", actual)
