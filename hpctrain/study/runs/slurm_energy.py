"""Energy from Slurm's accounting, which knows it only after a step has ended: too late for the run itself."""

from __future__ import annotations

from collections.abc import Iterable

from hpctrain.base.whole_file import write_json
from hpctrain.run.summary import steady_rate
from hpctrain.run.usage.meter import energy_entry
from hpctrain.slurm.queue import consumed_energy
from hpctrain.study.runs.finished import FinishedRun


def add_slurm_energy(runs: Iterable[FinishedRun]) -> None:
    """To the summaries that lack it, if srun has started the ranks: a step of mpirun may omit the first node."""
    steps = {}
    for run in runs:
        step = [run.environment.get("variables", {}).get(name, "") for name in ("SLURM_JOB_ID", "SLURM_STEP_ID")]
        is_own_step = run.environment.get("launcher") == "srun" and all(map(str.isdecimal, step))
        if is_own_step and not run.summary.get("energy") and run.allocation.machine.nodes == 1:
            steps[".".join(step)] = run
    for name, (joules, seconds) in consumed_energy([*steps]).items():
        run = steps[name]
        energy = energy_entry("Slurm", joules, joules / seconds, steady_rate(run.summary))
        write_json(run.run_dir.summary, {**run.summary, "energy": energy})
