"""`signalled_job.py SIGNAL SETTING...`: a job whose last rank but one gets this signal before its third step."""

from __future__ import annotations

import signal
import sys

from hpctrain.data.loader import Batch
from hpctrain.errors import Preempted
from hpctrain.train.__main__ import main
from hpctrain.train.trainer import Trainer

run_step = Trainer._run_step


def signalled_step(trainer: Trainer, batch: Batch) -> bool:
    world = trainer.plan.world
    if (trainer.step, world.rank) == (2, world.size - 2):
        with world.calls.piece("last call"):
            signal.raise_signal(signal.Signals[sys.argv[1]])
    return run_step(trainer, batch)


if __name__ == "__main__":
    Trainer._run_step = signalled_step
    sys.exit(main(sys.argv[2:]) != Preempted.exit_code)
