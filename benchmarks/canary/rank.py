"""One rank of a command, whose canaries are timed: rank.py OUT REPEAT train|evaluate ARGUMENTS..."""

from __future__ import annotations

import sys
import time
from collections.abc import Callable
from pathlib import Path
from typing import Any

from benchmarks.harness.samples import Sample, append_samples
from hpctrain.launch.environment import detect_launcher


def main() -> int:
    began = time.perf_counter()
    out, repeat, command, *arguments = sys.argv[1:]
    from hpctrain.inference.evaluate import main as evaluate
    from hpctrain.train.__main__ import main as train
    from hpctrain.train.canary.canary import Canary

    seconds = []

    def timed(method: Callable[..., Any]) -> Callable[..., Any]:
        def call(*arguments: Any, **options: Any) -> Any:
            start = time.perf_counter()
            result = method(*arguments, **options)
            seconds.append(time.perf_counter() - start)
            return result

        return call

    for name in ("record", "check"):
        setattr(Canary, name, timed(getattr(Canary, name)))
    exit_code = (train if command == "train" else evaluate)(arguments)
    launcher = detect_launcher()
    if launcher.rank == 0:
        case: dict[str, str | int] = {"command": command, "ranks": launcher.size or 1}
        times = {"canary": sum(seconds), "rest": time.perf_counter() - began - sum(seconds)}
        append_samples(Path(out), [Sample(case, name, int(repeat), value) for name, value in times.items()])
    return exit_code


if __name__ == "__main__":
    sys.exit(main())
