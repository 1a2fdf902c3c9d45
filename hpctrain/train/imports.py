"""What the ranks of a job will import, for a launcher that imports it once and forks them."""

from __future__ import annotations

from typing import TYPE_CHECKING

if TYPE_CHECKING:
    from hpctrain.job.sections.run import Run

_OF_ALL_JOBS = (
    "numpy.ma",
    "numpy.random",
    "hpctrain.comm.local.communicator",
    "hpctrain.launch.watchdog",
    "hpctrain.run.reporters.build",
    "hpctrain.train.run",
)
_OF_TORCH_JOBS = (
    "hpctrain.parallel.adapters.torch_trainable",
    "hpctrain.train.engines.torch_channels_last",
    "hpctrain.train.engines.torch_engine",
)


def imports_of_job(run: Run, engine: str) -> list[str]:
    """Nothing if the ranks are to import from a staged copy."""
    if run.stage != "none":
        return []
    return [*_OF_ALL_JOBS, *(_OF_TORCH_JOBS if engine == "torch" else ())]
