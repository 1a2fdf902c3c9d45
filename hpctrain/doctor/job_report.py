"""The report of `submit --doctor`: the lines that its ranks write to the log of the job, and what they mean.

The log is the only channel that works if the ranks do not see the run directory. It also has the errors of the shell,
the launcher and the container. The first stage without a line is the one in which the job has ended. The report shows
what the log has from there on, and guesses no cause: each site has other tools, with other messages.
"""

from __future__ import annotations

import platform
import re
import signal

from hpctrain.base.printable import say
from hpctrain.doctor.findings import Finding, Status
from hpctrain.launch.environment import detect_launcher

STAGE_SECONDS = 180
STOP_FILE = "stop-me"
"""In the run directory. With it rank 0 asks the batch shell for the signal that Slurm sends before a time limit."""

_PREFIX = "hpctrain doctor: "
_FINDING = re.compile(rf"{_PREFIX}(ok|warning|problem): ([\w ]+): (.*)")
_FAILURE = re.compile(rf"{_PREFIX}failed (.*)")
_SETUP_FAILURE = re.compile(
    r"train\.sbatch: the set-up (has ended the job|goes on after a failure), (.*?), in: (.*)"
    r"(?:\ntrain\.sbatch: (this has failed.*))?"
)
_OWN_LINE = re.compile(rf"(?m)^({_PREFIX}(ok|warning|problem):|train\.sbatch: (the set-up|requeuing|this job has)).*")
_CHANGE_THE_LINE = "Change that line of `modules`, `setup`, `enter` or `python`"
_FIRST_LINES, _LAST_LINES = 10, 10  # of long output: tools name the cause at either end
_BAD_EXIT = re.compile(r"(?m)^.*(?:srun: error|exited on signal|non-zero|supervisor:).*")

# The stages in their order, and what to change if one fails.
_STAGES = {
    "python": "Check `python`, `enter`, `modules`, `setup` and `launcher`: the ranks need torch and this hpctrain",
    "files": "Set `scratch` to a folder that all nodes can write; in a container, bind it in `enter`",
    "ranks": "Check `launcher`, and set `interface` to the network between the nodes",
    "nodes": "Check `launcher` and `options`",
    "gpus": "Check `gpu_request`, the torch of `python`, and the options for GPUs in `enter` and `launcher`",
    "transport": "Set `interface` to the network between the nodes, and check `launcher`",
    "steps": "Check `interface`, and the memory that `options` request",
    "stop signal": "Check that the ranks see the run directory, also within `enter`, and have this hpctrain",
    "save": "Check `scratch` and its quota",
    "requeue": "Check that `setup` can run a second time",
}
_SBATCH_ERRORS = {
    r"(?i)gres|gpu": "Change `gpu_request`, `gpu_type` or `gpus_per_node`",
    r"(?i)account": "Change `account` or `partition`",
    r"(?i)time ?limit|wall": "Change --time",
    r"(?i)qos": "Change `options`, --nodes or --time",
    r"(?i)partition": "Change `partition` or --nodes",
    r"(?i)node|cpu|memory": "Compare `cores_per_node`, `gpus_per_node`, `gpu_type` and `options` with the `partition`",
}


def begin_stage() -> None:
    """A rank that hangs from here on is ended. A signal without a handler does that even inside MPI."""
    signal.alarm(STAGE_SECONDS)


def tell(finding: Finding, *, any_rank: bool = False) -> None:
    """Write the finding of rank 0, or of any rank, to the log, and begin the next stage."""
    if any_rank or detect_launcher().rank == 0:
        say(f"{_PREFIX}{finding.status.value}: {finding.name}: {' '.join(finding.words.split())}")
    begin_stage()


def tell_error(error: Exception) -> None:
    """Write to the log why this rank ends."""
    say(f"{_PREFIX}failed on {platform.node()}: {' '.join(str(error).split()) or type(error).__name__}")


def problem(stage: str, cause: str, advice: str = "") -> Finding:
    """The cause, followed by what to change: by default the keys on which the stage depends."""
    return Finding(stage, Status.PROBLEM, f"{cause.rstrip('.')}. {advice or _STAGES[stage]}")


def refusal(message: str) -> Finding:
    """Of a job that Slurm does not take, or will never start."""
    message = re.sub(r"sbatch failed: |sbatch: (error: )?", "", message)
    message = "; ".join(line.strip().rstrip(".") for line in message.splitlines())
    advice = (text for pattern, text in _SBATCH_ERRORS.items() if re.search(pattern, message))
    return problem("sbatch", message, next(advice, "Check `partition`, `account` and `options`"))


def is_requeued_early(log: str) -> bool:
    """Whether the job was requeued without having saved, so that its next start would only fail again."""
    is_requeued = "train.sbatch: requeuing" in log or "the next job of the chain continues" in log
    return is_requeued and f"{_PREFIX}ok: save" not in log


def read_findings(log: str, end: str) -> list[Finding]:
    """The findings of a job that is over: of each name the worst. `end` is Slurm's state of it, in words."""
    if not log.strip():
        return [problem("files", f"the job is {end}, and has left no log that this node can see")]
    findings: dict[str, Finding] = {}
    severity = list(Status).index
    for status, name, words in _FINDING.findall(log):
        if name not in findings or severity(Status(status)) > severity(findings[name].status):
            findings[name] = Finding(name, Status(status), words.strip())
    if unbound := re.search(r"the container does not see .*(?=: bind it)", log):  # said before Python starts
        findings["files"] = problem("files", unbound[0])
    for failure in _SETUP_FAILURE.finditer(log):
        status = Status.PROBLEM if failure[1] == "has ended the job" else Status.WARNING
        output = _excerpt(_OWN_LINE.split(log[: failure.start()])[-1])
        if "setup" not in findings or severity(status) > severity(findings["setup"].status):
            words, evidence = f"it {failure[1]}, {failure[2]}", [f"$ {failure[3]}", *output]
            findings["setup"] = Finding("setup", status, words, evidence, failure[4] or _CHANGE_THE_LINE)
    missing = [stage for stage in _STAGES if stage not in findings]
    has_ended_early = any(findings[name].status is Status.PROBLEM for name in {"setup", "files"} & {*findings})
    if missing and not has_ended_early:
        stage = missing.pop(0)
        findings[stage] = _why_unfinished(stage, log, end)
    if bad_exit := _BAD_EXIT.search(log.partition(f"{_PREFIX}ok: requeue")[2]):
        findings["exit"] = problem("exit", bad_exit[0], "Check `launcher` and `enter`")
    if missing:
        findings["not tested"] = Finding("not tested", Status.WARNING, ", ".join(missing))
    return list(findings.values())


def _why_unfinished(stage: str, log: str, end: str) -> Finding:
    """With what the job has written since its last result."""
    if stage == "requeue":
        log = log.rpartition(f"{_PREFIX}ok: save")[2]
        if "refuses to requeue" in log:
            return problem(stage, "Slurm has refused it", "Use --chain N, here and for your jobs")
    words = f"the job is {end}"
    if failure := _FAILURE.search(log):
        words = failure[1]
    elif re.search("Alarm clock|exit code 142", log):  # SIGALRM, as launchers and shells report it
        words = f"no answer in {STAGE_SECONDS} s"
    elif is_requeued_early(log) and stage not in ("stop signal", "save", "requeue"):
        words = "no answer until the job was stopped, as by its time limit"
    return Finding(stage, Status.PROBLEM, words, _excerpt(_FINDING.split(log)[-1]), _STAGES[stage])


def _excerpt(output: str) -> list[str]:
    """Its lines, without empty ones and those that other ranks repeat."""
    lines = [*dict.fromkeys(filter(None, map(str.rstrip, output.splitlines())))]
    if len(lines) > _FIRST_LINES + _LAST_LINES + 1:
        lines[_FIRST_LINES:-_LAST_LINES] = [f"... {len(lines) - _FIRST_LINES - _LAST_LINES} more lines"]
    return lines
