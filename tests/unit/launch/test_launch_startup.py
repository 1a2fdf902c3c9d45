"""The time before the first step, divided."""

import subprocess
import sys
from collections.abc import Iterator

import pytest

from hpctrain.launch.startup import PARTS, Startup, words


def test_the_parts_add_up_to_the_age_of_the_process() -> None:
    ages: Iterator[float] = iter([1.5, 2.0, 2.25, 4.0])
    startup = Startup(lambda: next(ages))
    for part in ("import", "mpi_init", "data", "import"):
        startup.end(part)
    assert startup.total == pytest.approx(4.0)
    assert startup.seconds == pytest.approx(
        {**dict.fromkeys(PARTS, 0.0), "import": 3.25, "mpi_init": 0.5, "data": 0.25}
    )
    assert words(startup.seconds) == "import 3.25, mpi_init 0.50, data 0.25"


def test_it_counts_from_the_start_of_the_process() -> None:
    startup = Startup()
    startup.end("import")
    first = startup.total
    startup.end("data")
    assert 0 < first <= startup.total < 3600


def test_a_process_knows_its_age() -> None:
    script = (
        "import time; time.sleep(0.3)\n"
        "from hpctrain.launch.startup import process_age_seconds\n"
        "first = process_age_seconds(); time.sleep(0.2); print(first, process_age_seconds() - first)"
    )
    done = subprocess.run([sys.executable, "-c", script], capture_output=True, text=True, check=True)
    first, waited = map(float, done.stdout.split())
    assert 0.3 <= first < 60
    assert 0.2 <= waited < 60


def test_a_process_may_have_thousands_of_runs() -> None:
    ages = iter(range(10**4))
    startup = Startup(lambda: next(ages))
    for _ in range(3000):
        startup.begin_run()
    startup.end("model")
    assert startup.total == 1
