"""Every example in a docstring of the public API runs on 2 ranks, and each method that it defines is called.

To run only some, name their headings in docs/reference/api.md. `-s` shows their output and their times:

    API_EXAMPLES='distribute Group.*' python -m pytest -s tests/system/examples/test_api_examples.py
"""

from __future__ import annotations

import os
import re
from collections.abc import Callable
from pathlib import Path

from support.launches import Finished


def test_the_examples_run(launch: Callable[..., Finished], repository: Path, tmp_path: Path) -> None:
    chosen = os.environ.get("API_EXAMPLES", "").split()
    program = repository / "tests/support/programs/api_examples.py"
    # Drawing the curves of each run would take longer than its example.
    env = {"PYTHONPATH": f"{repository}:{repository / 'tests'}", "HPCTRAIN_SETTINGS": "run.curves=false"}
    done = launch("python", str(program), *chosen, ranks=2, cwd=tmp_path, env=env, timeout=300)
    assert done.returncode == 0, done.stderr[-3000:]
    passed = re.findall(r"^passed: ", done.stdout, re.MULTILINE)
    if chosen:
        assert passed, "no example has such a heading"
    else:
        assert len(passed) == (repository / "docs/reference/api.md").read_text().count("\nExample:\n")
