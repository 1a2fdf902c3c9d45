"""`python tests/parallel/habits`: see `survey.py`."""

import os
import sys
from pathlib import Path

TESTS = Path(__file__).resolve().parents[2]
sys.path[:1] = [str(TESTS), str(TESTS / "parallel")]
os.environ["OMP_NUM_THREADS"] = "1"  # a process with threads cannot fork

from habits.survey import main  # noqa: E402

sys.exit(main())
