"""`submit --chain N`: jobs that continue each other's run, for sites that forbid requeuing.

All are submitted at once, because such sites rarely let a compute node submit. Each waits for the end of the one before
it. A file beside the log lists them as long as the run goes on; the job that ends the run cancels the others.
If the run is complete and another job waits for the success of the last one, that one starts, and succeeds at once.
"""

from __future__ import annotations

from collections.abc import Iterator, Sequence
from dataclasses import replace
from pathlib import Path

from hpctrain.base.fresh_files import afresh
from hpctrain.base.whole_file import write_whole
from hpctrain.errors import Preempted
from hpctrain.slurm import queue
from hpctrain.slurm.options import sbatch_arguments
from hpctrain.slurm.resources import SlurmResources
from hpctrain.slurm.script import chain_file, render
from hpctrain.slurm.site import Site


def submit_rest(first: queue.JobId, batch: SlurmResources, site: Site) -> Iterator[queue.JobId]:
    """Submit and yield the jobs after the first, which is held meanwhile. Raises HpctrainError."""
    log = Path(batch.log)
    batch = replace(batch, first_job=first.number, log=str(log.with_name(log.name.replace("%j", first.number))))
    # The user's release of the first job is to start the whole chain.
    site = site.model_copy(update={"options": [option for option in site.options if option != "--hold"]})
    jobs = [first]
    for position in range(1, batch.chain):
        later = replace(batch, chain_position=position, dependency=f"afterany:{jobs[-1].number}")
        jobs.append(queue.submit(render(later, site), [*sbatch_arguments(later, site), *first.options]))
        yield jobs[-1]
    write_whole(chain_file(batch, site, first.number), " ".join(job.number for job in jobs).encode() + b"\n")


class ChainProgress:
    """Looks at the job of a chain whose turn it is."""

    def __init__(self, jobs: Sequence[queue.JobId], file: Path) -> None:
        self._jobs, self._file = list(jobs), file

    def look(self) -> queue.JobState | None:
        """As `queue.look`; the state is final only when the run has ended."""
        state = _state(self._jobs[0])
        while self._jobs[1:] and (state is None or _may_be_continued(state)):
            following = _state(self._jobs[1])
            has_started = following is not None and bool(following.nodes)  # it may have ended the chain already
            if not (has_started or afresh(self._file).exists()):
                break
            del self._jobs[0]
            state = following
        return state


def _state(job: queue.JobId) -> queue.JobState | None:
    return queue.look(job) or queue.recorded_end(job)


def _may_be_continued(state: queue.JobState) -> bool:
    """Whether the job has ended, and its script has neither completed nor failed."""
    has_failed = state.state == "FAILED" and state.exit_code not in (0, Preempted.exit_code)  # 0: killed by a signal
    return state.is_over and state.state != "COMPLETED" and not has_failed
