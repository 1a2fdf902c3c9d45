"""Section [run]: where and how a job runs."""

from __future__ import annotations

from typing import Annotated, Literal

from pydantic import AfterValidator, Field

from hpctrain.job.limits import ANY, RANKS_OF_A_NODE
from hpctrain.job.sections.facts import SAFE, Effect, SafeValues, Trait, setting
from hpctrain.job.sections.section import FilePath, Section, Words
from hpctrain.security.access import Access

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

    name: JobName = setting(
        "run",
        description="name of the job, used in run.dir; default: the name of the job file",
        effect=Effect.NOTHING,
        privacy=SAFE,
        traits=Trait.RECORDED,
    )
    dir: FilePath = setting(
        "",
        description="run directory; empty: runs/<name>/<stamp>",
        effect=Effect.NOTHING,
        privacy=SAFE,
        traits=Trait.ONE_START,
    )
    device: Literal["auto", "cpu", "cuda"] = setting(
        "auto",
        description="device of a torch rank; auto: the GPU with the number of its local rank, if there is one",
        effect=Effect.NOTHING,
        privacy=SAFE,
        traits=Trait.CHANGEABLE,
    )
    resume: FilePath = setting(
        "no",
        description='"no"; "auto": continue from the newest complete checkpoint in run.dir (without run.dir: '
        "in the newest run directory of this job), or start from the beginning if it never had one; or the path of a "
        "checkpoint, to branch or roll back. Settings that are not given are those of the continued run",
        effect=Effect.NOTHING,
        privacy=SAFE,
        traits=Trait.ONE_START,
    )
    match_by_order: bool = setting(
        False,
        description="a script never skips a run, so those that state the same are resumed by their order",
        effect=Effect.NOTHING,
        privacy=SAFE,
    )
    private: Literal["auto", True, False] = setting(
        "auto",
        description="auto: new runs, predictions and caches are no more open than the data files; true: only the "
        "owner can use the files of the run, as always with encryption or privacy; false: the umask decides",
        effect=Effect.NOTHING,
        privacy=SAFE,
        traits=Trait.CHANGEABLE,
    )
    group: str = setting(
        "",
        description="as run.private, but this Unix group can also read and continue the run",
        effect=Effect.NOTHING,
        privacy=SAFE,
    )
    trust_dir: bool = setting(
        False,
        description="continue the run although strangers can write its directory, or its sealed job.json was edited",
        effect=Effect.NOTHING,
        privacy=SAFE,
        traits=Trait.ONE_START,
    )
    seed: int = setting(
        0,
        ge=0,
        lt=2**32,
        description="key of all random numbers: initial weights, order of samples, dropout",
        effect=Effect.TRAINING,
        privacy=SAFE,
        traits=Trait.RECORDED,
    )
    local_ranks: int = setting(
        0,
        ge=0,
        description="start this many ranks on this machine, without MPI; 0: use the ranks started by a launcher",
        effect=Effect.NOTHING,
        privacy=SAFE,
        limit=RANKS_OF_A_NODE,
        traits=Trait.JOBS_ONLY,
    )
    threads: int = setting(
        0,
        ge=0,
        description="threads per rank; 0: this rank's share of the node's cores",
        effect=Effect.NOTHING,
        privacy=SAFE,
        limit=4096,
        traits=Trait.JOINING | Trait.CHANGEABLE,
    )
    kernels: Literal["auto", "torch"] = setting(
        "auto",
        description="torch on CPUs; auto: oneDNN multiplies large float32 matrices on processors where it is faster, "
        'which changes only the rounding; torch: its own kernels. In a script the default is "torch"',
        effect=Effect.NOTHING,
        privacy=SAFE,
        traits=Trait.RECORDED | Trait.CHANGEABLE,
    )
    log_every: int = setting(
        10,
        ge=1,
        description="steps between lines in metrics.jsonl and in a batch log",
        effect=Effect.NOTHING,
        privacy=SAFE,
        limit=ANY,
    )
    progress: Literal["auto", "bar", "lines", "none"] = setting(
        "auto",
        description="auto: a progress bar on a terminal, otherwise plain lines",
        effect=Effect.NOTHING,
        privacy=SAFE,
    )
    silence: list[str] = setting(
        [],
        description="ids of notes and warnings that the terminal does not show; summary.json lists them all",
        effect=Effect.NOTHING,
        privacy=SAFE,
        max_entries=1000,
    )
    checks: bool = setting(
        True,
        description="look for mistakes in your own code and data sets, compare a resume with its save, and use the "
        "canary; false: none of these",
        effect=Effect.NOTHING,
        privacy=SAFE,
        traits=Trait.RECORDED | Trait.CHANGEABLE,
    )
    curves: bool = setting(
        True,
        description="draw curves.png and pipeline.png at the end; takes a second",
        effect=Effect.NOTHING,
        privacy=SAFE,
    )
    trace: bool = setting(
        False,
        description="write trace.json, a timeline of every rank, to open in a browser",
        effect=Effect.NOTHING,
        privacy=SAFE,
    )
    profile: _StepRange = setting(
        "",
        description="write the trace of torch's profiler for these steps to profile/",
        effect=Effect.NOTHING,
        privacy=SafeValues(("",), "its trace would reveal the sizes of batches; omit it"),
        traits=Trait.ONE_START,
    )
    forecast: bool = setting(
        False,
        description="time the model before training, for a forecast of a step in summary.json; a pipeline of a "
        "built-in model whose cut is auto does so anyway",
        effect=Effect.NOTHING,
        privacy=SafeValues(
            (False,), "its report has the sizes of a task's first samples; omit it", lambda job: not job.has_task
        ),
        traits=Trait.JOBS_ONLY,
    )
    count_flops: bool = setting(
        False,
        description="count the FLOPs of your own torch model in the second step, with torch's profiler, and split "
        "the steps of an unchanged script; a study does so, and the FLOPs of built-in models are always known",
        effect=Effect.NOTHING,
        privacy=SAFE,
        traits=Trait.ONE_START,
    )
    stage: Literal["none", "node"] = setting(
        "none",
        description="node: rank 0 reads the installed packages, hpctrain and the data, and copies them to each "
        "node, whose ranks then read the copy; none: every rank reads the original files",
        effect=Effect.NOTHING,
        privacy=SAFE,
        traits=Trait.JOBS_ONLY,
    )
    stage_dir: FilePath = setting(
        "",
        description="stage: folder for the copies in the local storage of each node; empty: $TMPDIR, or else /tmp",
        effect=Effect.NOTHING,
        privacy=SAFE,
        used_with={"run.stage": ("node",)},
        traits=Trait.JOBS_ONLY,
    )
    stage_keep: bool = setting(
        False,
        description="stage: keep the copies on the nodes at the end, for the next job",
        effect=Effect.NOTHING,
        privacy=SAFE,
        used_with={"run.stage": ("node",)},
        traits=Trait.JOBS_ONLY,
    )
    metrics_to: list[Literal["tensorboard", "mlflow", "prometheus", "wandb"]] = setting(
        [],
        description="other programs that get the metrics: TensorBoard (event files in the run directory); MLflow "
        "(server in MLFLOW_TRACKING_URI, or else the run directory); Prometheus (metrics.prom in the run "
        "directory); Weights & Biases (as its variables say, e.g. WANDB_MODE=offline)",
        effect=Effect.NOTHING,
        privacy=SAFE,
        max_entries=1000,
    )

    @property
    def profiled_steps(self) -> range:
        """Those of `profile`."""
        return _steps(self.profile)

    @property
    def access(self) -> Access:
        """What `private` and `group` ask for. `job/data_access.py` adds what follows from the data."""
        return Access(self.private is True, self.group)
