"""PyTorch's own tests of a backend, run on "hpctrain".

    mpirun -n 3 python tests/support/programs/torch_suite.py [PATTERN]

`torch.testing._internal.distributed.distributed_test` starts processes for each test, which takes longest. Here
the ranks of one launch run all of them. Rank 0 prints a line of JSON for each test: its name, and "passed", why it was
left out, or the traceback of the first rank on which it failed. The tests need `pip install expecttest`.
"""

from __future__ import annotations

import os
import re
import sys
import tempfile
import traceback
from collections.abc import Callable
from datetime import timedelta
from pathlib import Path
from typing import Any

import torch.distributed as dist
from outcomes import LEFT_OUT, PASSED, report
from torch.testing._internal import common_distributed, common_utils

import hpctrain
import hpctrain.compat.torch_distributed

SECONDS = 20  # after which a collective fails on ranks that wait for one that has failed

# Torch leaves these out for backends that it does not know by name. A backend of ours has what they need.
MEANT_FOR_BACKENDS_LIKE_THIS_ONE = re.compile(
    "requires backend hpctrain to be one of .*gloo|Only MPI supports|Only gloo backend supports timeouts"
    "|GLOO Batch Send Recv CPU|get_future is only supported|backend support DistributedDataParallel"
    "|Only Gloo backend supports sparse|Requires file:// init"
)


def leave_out(reason: str) -> Callable[[Any], Any]:
    """In the place of torch's decorator of the same purpose."""

    def decorate(test: Any) -> Any:
        if not MEANT_FOR_BACKENDS_LIKE_THIS_ONE.search(reason):
            test.left_out = reason
        return test

    return decorate


def outcome_of(test: Any, name: str) -> str:
    """Of this rank."""
    if reason := getattr(getattr(test, name), "left_out", ""):
        return f"{LEFT_OUT}{reason}"
    if name.startswith("test_monitored_barrier"):
        return f"{LEFT_OUT}expects the error messages of Gloo"
    dist.init_process_group("hpctrain", timeout=timedelta(seconds=SECONDS))
    try:
        test.setUp()
        getattr(test, name)()
    except SystemExit as left:
        skips = {skip.exit_code: skip.message for skip in common_distributed.TEST_SKIPS.values()}
        return f"{LEFT_OUT}{skips.get(left.code, left)}"
    except common_utils.unittest.SkipTest as left:
        return f"{LEFT_OUT}{left}"
    except BaseException:
        return traceback.format_exc()
    finally:
        hpctrain.init().barrier()  # as in torch's own runner: who still waits must not see that the others have left
        if dist.is_initialized():
            dist.destroy_process_group()
    return PASSED


def main() -> None:
    """All tests whose name matches the pattern."""
    world = hpctrain.init()
    folder = world.comm.gather_objects(tempfile.mkdtemp())[0]
    if world.rank == 0:
        for name in ("barrier", "test_dir", "init_dir"):
            Path(folder, name).mkdir()
    world.barrier()
    os.environ |= {
        "BACKEND": "hpctrain",
        "WORLD_SIZE": str(world.size),
        "TEMP_DIR": folder,
        "MASTER_ADDR": "localhost",
    }
    for feature in ("ddp", "subgroup", "plugin"):
        common_distributed.DistTestCases.backend_feature[feature].add("hpctrain")
    common_utils.skip_but_pass_in_sandcastle = leave_out
    common_utils.skip_but_pass_in_sandcastle_if = lambda condition, reason: (
        leave_out(reason) if condition else lambda test: test
    )
    from torch.testing._internal.distributed import distributed_test

    class Ranks(common_utils.TestCase, distributed_test.DistributedTest._DistTestBase):  # type: ignore[misc]
        rank, world_size, init_method = world.rank, world.size, "env://"

    if world.size > 2 and world.size % 2 == 0:  # else torch leaves out groups of some ranks in worlds of less than 8
        os.environ["BACKEND"] = "mpi"
    pattern = sys.argv[1] if len(sys.argv) > 1 else "."
    for name in sorted(name for name in dir(Ranks) if name.startswith("test_") and re.search(pattern, name)):
        # These have a model for backends that they know: "mpi" is this one too.
        distributed_test.BACKEND = "mpi" if "accumulate_gradients" in name else "hpctrain"
        report(world, name, outcome_of(Ranks(name), name))


if __name__ == "__main__":
    main()
