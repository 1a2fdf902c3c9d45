"""What every rank of `mpirun -n N python tests/gpu/share_a_gpu.py LIBRARY` does: all-reduces of arrays on one GPU.

Started by test_gpu_ranks.py. Whatever goes wrong on a rank ends all of them.
"""

from __future__ import annotations

import sys

import numpy as np
from libraries import LIBRARIES, ON_STAND_IN, combined, operations, whole_numbers

import hpctrain
from hpctrain.errors import EnvironmentProblem

LENGTHS = (0, 1, 7, 1000)
SEVERAL_PIECES = () if ON_STAND_IN else (2**20 + 3,)  # in every dtype but those of one byte; it has no GPU to sum them


def main() -> None:
    group = hpctrain.init()
    library = LIBRARIES[sys.argv[1]]()
    staged, nccl = (hpctrain.Group(group.comm.split(0, group.rank), device_path=path) for path in ("staged", "nccl"))
    for dtype in library.dtypes:
        for op in operations(dtype):
            for length in (*LENGTHS, *SEVERAL_PIECES):
                parts = [whole_numbers(rank, length, dtype) for rank in range(group.size)]
                for path, ranks in (("staged", staged), ("auto", group)):
                    array = library.array(parts[group.rank], dtype)
                    ranks.all_reduce(array, op)
                    found, expected = library.numpy(array), combined(parts, op, dtype)
                    np.testing.assert_array_equal(found, expected, err_msg=f"{path}: {op} of {length} {dtype}")
    described = group.describe_path(library.array(np.ones(1, np.float32), "float32"))
    refused = ""
    try:
        nccl.all_reduce(library.array(np.ones(1, np.float32), "float32"))
    except EnvironmentProblem as problem:
        refused = str(problem)
    assert len(set(group.comm.gather_objects((described, refused)))) == 1, "ranks differ"
    message = whole_numbers(0, 20_000, "float32")
    fresh = group.split(0)  # which finds out during the message that NCCL cannot be used
    if group.rank == 0:
        fresh.send(library.array(message, "float32"), 1)
    elif group.rank == 1:
        np.testing.assert_array_equal(library.numpy(fresh.recv(library.array(0 * message, "float32"), 0)), message)
    staged.close()
    if group.rank == 0:
        print(f"auto: {described}\nnccl: {refused}")


if __name__ == "__main__":
    main()
