"""How the user resumes a run that has stopped."""

from __future__ import annotations

from pathlib import Path

from hpctrain.base.notes import warning
from hpctrain.base.printable import shell_line
from hpctrain.launch.environment import SETTINGS, slurm_array_element, slurm_job_id, slurm_restarts
from hpctrain.run.start.decision import Start, StartKind
from hpctrain.run.start.request import StartRequest

SAME_COMMAND = "the same command"


def notes_on_requeue(start: Start) -> list[str]:
    """If Slurm has started the job again, and the run is about to begin at step 0."""
    request, run = start.request, start.run
    if not slurm_restarts() or start.checkpoint or (run and (run.has_checkpoint or run.has_backup)):
        return []
    begins = "warning: Slurm has requeued this job, and its run begins again at step 0"
    if start.kind is StartKind.NEW and request.run.resume == "no":
        settings = "run.resume=auto" if request.run.dir else "run.resume=auto and run.dir=runs/$SLURM_JOB_ID"
        where = f", for a script in {SETTINGS}" if request.is_script else ""
        return [warning("began-again", f"{begins}. To resume after a requeue, set {settings}{where}")]
    # An unchanged script may resume from its own files, and a later run of a script or a sweep begins in its turn.
    if start.resumes and run and not run.recorded("origin", "script"):
        return [warning("began-again", f"{begins}, because it had no checkpoint: see checkpoint.every_minutes")]
    return []


def how_to_resume(request: StartRequest, directory: Path) -> str:
    """What to type, for the run in this directory."""
    given = request.run
    if request.is_supervised and request.has_outer_dir:
        if not slurm_job_id():
            return SAME_COMMAND
        # The batch script may have named the directory after the job, and the next job has another number.
        of_job = Path(given.dir)
        settings = [f"run.dir={of_job.parent if of_job.name == slurm_array_element() else of_job}"]
    elif given.dir and given.resume == "auto":
        return SAME_COMMAND
    elif given.dir and request.is_script and not request.has_outer_dir:
        settings = ["run.resume=auto"]  # a directory would also be that of its other runs
    else:
        settings = [f"run.dir={given.dir or directory}", "run.resume=auto"]
    if not request.is_script:
        return f"{SAME_COMMAND} and {shell_line(settings)}"
    if request.is_supervised:
        return f"{SAME_COMMAND}, with {shell_line(settings)} before the --"
    return f"{SAME_COMMAND}, with {SETTINGS}={shell_line([shell_line(settings)])}"
