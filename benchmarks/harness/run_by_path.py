"""`python benchmarks/NAME.py` runs `python -m benchmarks.NAME`: each such file is a symbolic link to this one."""

import runpy
import sys
from pathlib import Path

if __name__ == "__main__":
    sys.path[0] = str(Path(__file__).resolve().parents[2])
    runpy.run_module(f"benchmarks.{Path(__file__).stem}", run_name="__main__", alter_sys=True)
