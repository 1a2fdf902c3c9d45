"""A rank of a rehearsal. It watches the program from its first line, which may open a file long before a run.

python -m hpctrain.services.recording (SCRIPT.py | -m MODULE) [ARGUMENT ...]
"""

from __future__ import annotations

import sys

from hpctrain.base.import_hooks import after_import
from hpctrain.launch.preload import run_program
from hpctrain.launch.rehearsal_orders import rehearsal_orders
from hpctrain.launch.user_script import ADOPT
from hpctrain.launch.write_watch import WriteWatch
from hpctrain.services.recording.first_weights import watch_first_update


def main(words: list[str]) -> None:
    """NumPy must not load here, before the program has set its threads."""
    if orders := rehearsal_orders():
        WriteWatch(orders.journal).install()
        if tuple(words[:2]) == ADOPT:
            after_import("torch", lambda _: watch_first_update())
    run_program(words)


if __name__ == "__main__":
    main(sys.argv[1:])
