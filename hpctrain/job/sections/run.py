"""Section [run]: where and how a job runs."""

from __future__ import annotations

from typing import Annotated, Literal

from pydantic import AfterValidator, Field

from hpctrain.job.sections.section import FilePath, Section, Words
from hpctrain.security.access import Access

OLD_RELEASE = "0.1"
BEFORE_0_3 = (OLD_RELEASE, "0.2")

JobName = Annotated[
    str,
    Field(pattern=r"^[A-Za-z0-9][A-Za-z0-9._-]*$"),
    Words('text of letters, digits, ".", "_" and "-" that starts with a letter or a digit'),
]


def _steps(text: str) -> range:
    first, _, last = text.partition(":")
    return range(int(first), int(last) + 1) if text else range(0)


def _with_steps(text: str) -> str:
    if text and not _steps(text):
        raise ValueError("the last step comes before the first")
    return text


_StepRange = Annotated[
    str,
    Field(pattern=r"^([1-9][0-9]*:[0-9]+)?$"),
    AfterValidator(_with_steps),
    Words('a text FIRST:LAST such as "10:12", with 1 <= FIRST <= LAST'),
]


class Run(Section):
    """Where and how the job runs."""

    name: JobName = Field("run", description="name of the job, used in run.dir; default: the name of the job file")
    dir: FilePath = Field("", description="run directory; empty: runs/<name>/<stamp>")
    device: Literal["auto", "cpu", "cuda"] = Field(
        "auto", description="device of a torch rank; auto: the GPU with the number of its local rank, if there is one"
    )
    resume: FilePath = Field(
        "no",
        description='"no"; "auto": continue from the newest complete checkpoint in run.dir (without run.dir: '
        "in the newest run directory of this job), or start from the beginning if it never had one; or the path of a "
        "checkpoint, to branch or roll back. Settings that are not given are those of the continued run",
    )
    match_by_order: bool = Field(
        False, description="a script never skips a run, so those that state the same are resumed by their order"
    )
    compat: Literal["", "0.1", "0.2", "0.3", "0.4", "0.5", "0.6"] = Field(
        "",
        description="keep the meanings that a program had with that release; default: the environment "
        "variable HPCTRAIN_COMPAT",
    )
    private: bool = Field(
        False, description="only the owner can use the files of the run; always so with encryption or privacy"
    )
    group: str = Field("", description="as run.private, but this Unix group can also read and continue the run")
    trust_dir: bool = Field(False, description="continue the run although strangers can write its directory")
    seed: int = Field(
        0, ge=0, lt=2**32, description="key of all random numbers: initial weights, order of samples, dropout"
    )
    local_ranks: int = Field(
        0,
        ge=0,
        description="start this many ranks on this machine, without MPI; 0: use the ranks started by a launcher",
    )
    threads: int = Field(0, ge=0, description="threads per rank; 0: this rank's share of the node's cores")
    kernels: Literal["auto", "torch"] = Field(
        "auto",
        description="torch on CPUs; auto: oneDNN multiplies large float32 matrices on processors where it is faster, "
        'which changes only the rounding; torch: its own kernels. In a script the default is "torch"',
    )
    log_every: int = Field(10, ge=1, description="steps between lines in metrics.jsonl and in a batch log")
    progress: Literal["auto", "bar", "lines", "none"] = Field(
        "auto", description="auto: a progress bar on a terminal, otherwise plain lines"
    )
    silence: list[str] = Field(
        [], description="ids of notes and warnings that the terminal does not show; summary.json lists them all"
    )
    checks: bool = Field(
        True,
        description="look for mistakes in your own code and data sets, compare a resume with its save, and use the "
        "canary; false: none of these",
    )
    curves: bool = Field(True, description="draw curves.png and pipeline.png at the end; takes a second")
    trace: bool = Field(False, description="write trace.json, a timeline of every rank, to open in a browser")
    profile: _StepRange = Field("", description="write the trace of torch's profiler for these steps to profile/")
    forecast: bool = Field(
        False,
        description="time the model before training, for a forecast of a step in summary.json; a pipeline of a "
        "built-in model whose cut is auto does so anyway",
    )
    count_flops: bool = Field(
        False,
        description="count the FLOPs of your own torch model in the second step, with torch's profiler, and split "
        "the steps of an unchanged script; a study does so, and the FLOPs of built-in models are always known",
    )
    stage: Literal["none", "node"] = Field(
        "none",
        description="node: rank 0 reads the installed packages, hpctrain and the data, and copies them to each "
        "node, whose ranks then read the copy; none: every rank reads the original files",
    )
    stage_dir: FilePath = Field(
        "", description="stage: folder for the copies in the local storage of each node; empty: $TMPDIR, or else /tmp"
    )
    stage_keep: bool = Field(False, description="stage: keep the copies on the nodes at the end, for the next job")
    metrics_to: list[Literal["tensorboard", "mlflow", "prometheus", "wandb"]] = Field(
        [],
        description="other programs that get the metrics: TensorBoard (event files in the run directory); MLflow "
        "(server in MLFLOW_TRACKING_URI, or else the run directory); Prometheus (metrics.prom in the run "
        "directory); Weights & Biases (as its variables say, e.g. WANDB_MODE=offline)",
    )

    @property
    def has_old_meanings(self) -> bool:
        """Whether the program is to do what it did with version 0.1.0; see `old_meanings.py`."""
        return self.compat == OLD_RELEASE

    @property
    def profiled_steps(self) -> range:
        """Those of `profile`."""
        return _steps(self.profile)

    @property
    def access(self) -> Access:
        """Who may use the files of the run."""
        return Access(self.private, self.group)
