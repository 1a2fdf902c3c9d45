"""Gives a script what hpctrain does by itself: `python -m benchmarks.trainers.tuning MODULE`.

Its launch adds the allocator's settings. The script adds the faster products, and DDP also channels_last, which Horovod
cannot send.
"""

from __future__ import annotations

import os
import sys
from concurrent.futures import ThreadPoolExecutor
from copy import deepcopy
from importlib import import_module

from benchmarks.harness.quick_imports import quick_imports


def main(module: str) -> None:
    with quick_imports():
        import torch

        script = import_module(module)

    with ThreadPoolExecutor(1) as writer:
        saves = []
        script.main(lambda state, path: saves.append(writer.submit(torch.save, deepcopy(state), path)), is_tuned=True)
        for save in saves:
            save.result()
    script.finish()
    os._exit(0)  # without Python's clean-up


if __name__ == "__main__":
    main(sys.argv[1])
