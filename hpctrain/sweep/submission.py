"""What `hpctrain submit` checks for a sweep, which is one Slurm job."""

from __future__ import annotations

import argparse
from dataclasses import replace
from pathlib import Path

from hpctrain.errors import InputError
from hpctrain.slurm.resources import SlurmResources
from hpctrain.sweep.grid import Grid
from hpctrain.sweep.record import SweepRecord
from hpctrain.sweep.slots import check_fit

_NOT_FOR_SWEEPS = ("array", "snapshot", "spare_nodes", "min_ranks", "standby")


def as_sweep(batch: SlurmResources, grid: Grid, given: argparse.Namespace) -> SlurmResources:
    """The job with a sweep in place of its supervisor. Slurm requeues it if it loses a node. Raises InputError."""
    for name in _NOT_FOR_SWEEPS:
        if getattr(given, name):
            raise InputError(f"--{name.replace('_', '-')} does not work with --over: omit it")
    check_fit(batch.nodes * batch.ranks_per_node, grid.ranks_per_run, batch.nodes)
    overrides = list(grid.overrides)
    if grid.out:
        SweepRecord(Path(grid.out).expanduser()).add(grid.points)
        overrides.append(f"run.dir={grid.out}")
    options = (*(f"--over={values}" for values in given.over), f"--ranks-per-run={grid.ranks_per_run}")
    return replace(batch, sweep=options, overrides=tuple(overrides), is_supervised=False, access=grid.access)


def one_run(batch: SlurmResources, grid: Grid) -> SlurmResources:
    """The part of the job that each run gets."""
    per_node = min(batch.ranks_per_node, grid.ranks_per_run)
    return replace(batch, nodes=grid.ranks_per_run // per_node, ranks_per_node=per_node)
