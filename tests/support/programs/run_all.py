"""Scripts one after the other in one world, as they are.

    mpirun -n 4 python tests/support/programs/run_all.py SCRIPT...

Where torch's compiler is not loaded, and no garbage collected at the end, a rank takes half of the time.
"""

from __future__ import annotations

import runpy
import sys

from hpctrain.launch.fast_exit import fast_exit
from hpctrain.torch_support.torch_uncompiled import leave_compiler_unloaded

if __name__ == "__main__":
    leave_compiler_unloaded()
    for path in sys.argv[1:]:
        runpy.run_path(path)
    fast_exit(0)
