"""The console output of every run: a header, the evaluations, notes during the run, and a closing table."""

from __future__ import annotations

import contextlib
import time
from collections import Counter
from collections.abc import Collection, Iterable, Mapping, Sequence
from typing import Any, TextIO

from hpctrain.base import formatting
from hpctrain.base.notes import WARNING, as_note, stored_notes
from hpctrain.base.printable import heading_and_rows, one_line, say
from hpctrain.checkpoint.storage import Location
from hpctrain.comm.gloo.communicator import GLOO
from hpctrain.run.reporters.metric_curves import metric_text
from hpctrain.run.reporters.reporter import UNDIVIDED, EndedStep, EvaluationRecord, Reporter, RunInfo, StepRecord
from hpctrain.run_dir.restarts import describe_restarts
from hpctrain.version import __version__

Rows = Iterable[tuple[str, str]]

_MOST_CAUSES = 3


class Console(Reporter):
    """Header, evaluations, checkpoints, notes and closing table as plain lines. Subclasses show the steps."""

    silenced: Collection[str] = ()
    needs_every_step = False

    def __init__(self, stream: TextIO) -> None:
        self._stream = stream
        self._info: RunInfo | None = None
        self._began = 0.0
        self._steps = 0
        self._evaluation_seconds = 0.0

    def say(self, text: str, style: str = "") -> None:
        """Write one line now, if the output is still open. `style` is for terminals: "bold"; plain text has none."""
        with contextlib.suppress(OSError):  # its reader has ended, or the disk of the log is full: training continues
            say(one_line(text), file=self._stream)

    def on_start(self, info: RunInfo) -> None:
        """Show the header."""
        self._info, self._began = info, time.perf_counter()
        self.say(f"hpctrain {__version__}  {info.name}", "bold")
        self._table(header(info))
        for note in info.notes:
            self.on_note(note)
        self.say("")

    def add_skipped(self, steps: Sequence[EndedStep]) -> None:
        """Count the steps."""
        self._steps += len(steps)

    def on_step(self, record: StepRecord) -> None:
        """Count the step."""
        self._steps += 1

    def on_evaluate(self, record: EvaluationRecord) -> None:
        """Show the evaluation, with all metrics that the loss has."""
        self._evaluation_seconds += record.seconds
        is_logged = not record.samples  # else the numbers of a strategy are among them
        rows = metric_rows({name: x for name, x in record.metrics.items() if is_logged or name.startswith("test_")}, 1)
        self.say("  ".join([self.position(record), *map(" ".join, rows)]), "bold")

    def on_checkpoint(self, step: int, path: Location) -> None:
        """Show where the checkpoint is."""
        self.say(f"step {step}: checkpoint {path}", "dim")

    def on_best_checkpoint(self, step: int, path: Location) -> None:
        """Show nothing: most evaluations may be the best so far, and the closing table names the last of them."""

    def on_note(self, message: str) -> None:
        """Show the message."""
        note = as_note(message)
        if note.id not in self.silenced:
            for line in heading_and_rows(f"note: {note.labelled}"):
                self.say(line, "bold red" if note.level == WARNING else "yellow")

    def on_end(self, summary: Mapping[str, Any]) -> None:
        """Show the result of the run and how its time was spent."""
        if self._info is None:
            return
        status = summary.get("status", "ended")
        wall = self._info.startup_seconds + time.perf_counter() - self._began
        self.say("")
        since = " since the last start" * bool(summary.get("restarts"))
        steps, total = summary.get("steps", self._info.first_step + self._steps), self._info.total_steps
        of_total = f" of {total:,}" if total and total >= steps else ""  # a script's total is that of its first loop
        self.say(
            f"{status}: {steps:,}{of_total} steps, {formatting.duration(wall)}{since}",
            "bold green" if status == "completed" else "bold red",
        )
        self._table(results(summary, has_epochs=bool(self._info.epochs)))
        here = {**summary, "startup_seconds": self._info.startup_seconds}  # the summary may be that of an earlier start
        seconds = division(here, self._steps, self._evaluation_seconds, wall)
        if self._info.is_adopted:
            self._table([("parts of steps", "profiled for a study" if "profiled_steps" in summary else UNDIVIDED)])
        elif seconds:
            self.say("where the time went", "bold")
            self._table(shares(seconds))
        self._repeat_warnings(summary)
        self._table([("run directory", str(self._info.run_dir))])
        self._table([("continue with", summary.get("resume_with", ""))])

    def _repeat_warnings(self, summary: Mapping[str, Any]) -> None:
        first_of_id: dict[str, str] = {}
        for note in stored_notes(summary):
            if note.level == WARNING and note.id not in self.silenced:
                first_of_id.setdefault(note.id, " ".join(map(str.strip, heading_and_rows(note))))
        if first_of_id:
            self.say(f'{formatting.count(len(first_of_id), "warning")} (run.silence=["ID"] hides one)', "bold red")
            self._table(first_of_id.items())
            self.say("")

    def position(self, record: StepRecord | EvaluationRecord) -> str:
        """Step and epoch, aligned from line to line."""
        assert self._info is not None, "on_start comes first"
        total, epochs = str(self._info.total_steps), str(self._info.epochs)
        step = f"step {record.step:>{len(total)}}"
        if self._info.total_steps >= max(record.step, 1):  # a script's total is that of its first loop
            step += f"/{total}"
        epoch = min(record.epoch + 1, self._info.epochs)  # a script may log after its last one
        return f"{step}  epoch {epoch:>{len(epochs)}}/{epochs}" if epoch else step

    def _table(self, rows: Rows) -> None:
        shown = [(label, text) for label, text in rows if text]
        width = max([14, *(len(label) for label, _ in shown if len(label) <= 30)])  # users name their metrics
        for label, text in shown:
            self.say(f"  {label:<{width}} {text}")


def header(info: RunInfo) -> Rows:
    """The rows of the header: the job, its ranks and hardware, and its directory."""
    nodes, threads = formatting.count(info.num_nodes, "node"), formatting.count(info.threads, "thread")
    yield "ranks", f"{info.world_size:,} on {nodes}, {threads} each"
    yield "launcher", info.launcher
    yield "MPI", f"none: {info.library} of torch" if info.library.startswith(GLOO) else info.library
    yield "device", info.device
    yield "products", info.products
    yield "CUDA graph", info.cuda_graph
    if info.mesh:
        yield "mesh", info.mesh
    if info.schedule:
        yield "schedule", info.schedule
    yield "strategy", info.strategy
    if info.gradients:
        yield "gradients", info.gradients
    yield "model", info.model
    if info.levers:
        yield "levers", info.levers
    yield "BatchNorm", info.batch_norm
    yield "data", info.data
    yield "inputs", info.inputs
    yield "validation", info.validation
    batch = f"{formatting.count(info.batch_size, 'sample')} over all ranks" * bool(info.batch_size)
    counts = {"step": info.total_steps, "epoch": info.epochs}
    length = ", ".join(formatting.count(number, noun) for noun, number in counts.items() if number)
    yield "batch" if batch else "length", "; ".join(filter(None, (batch, length)))
    if info.start:
        yield "start", info.start
    if info.first_step:
        yield "continues", f"after step {info.first_step:,}"
    if info.checkpoints:
        yield "saves", info.checkpoints
    yield "writes to", f"{info.run_dir}  (metrics, logs, checkpoints, summary)"
    yield "start-up", formatting.duration(info.startup_seconds) + _largest(info.startup_breakdown_seconds)


def _largest(seconds: Mapping[str, float]) -> str:
    """The parts with at least a tenth, the largest first."""
    parts = sorted(seconds.items(), key=lambda part: -part[1])
    named = [f"{name} {formatting.duration(value)}" for name, value in parts if 10 * value >= sum(seconds.values()) > 0]
    return f"  ({', '.join(named)})" if named else ""


def results(summary: Mapping[str, Any], *, has_epochs: bool = True) -> Rows:
    """The rows of the closing table with the results; keys that the summary lacks are omitted."""
    of_weights = " of the EMA weights" * ("ema" in summary)
    span = "the last epoch" if has_epochs else "all steps"  # a script may count only steps
    meanings = {"train": f"mean over {span}, while training", "test": f"last evaluation{of_weights}"}
    if "trainer" in summary:
        meanings["train"] = "last step"
    for label, text in metric_rows(summary.get("final", {}), 2):
        yield label, f"{text:<8}  ({meanings.get(label.split(' ')[0], 'last logged value')})"
    if best := summary.get("best"):
        ((label, text),) = metric_rows({best["metric"]: best["value"]}, 2)
        yield "best", f"{label} {text} after step {best['step']:,}, in {best['checkpoint']}"
    if privacy := summary.get("privacy"):
        spent = f"epsilon {privacy['epsilon']:.4g} at delta {privacy['delta']:g}"
        yield "privacy", f"none, with a test key; else {spent}" if privacy.get("has_test_key") else spent
    if summary.get("samples_per_second"):
        flops = summary.get("model_flops_per_second")
        of_model = f", {formatting.flops(flops)} of the model" if flops else ""
        tokens = summary.get("real_tokens_per_second")
        of_texts = f"{formatting.rate(tokens)} tokens/s, " if tokens else ""
        yield "speed", f"{of_texts}{formatting.rate(summary['samples_per_second'])} samples/s{of_model}"
    if energy := summary.get("energy"):
        each = f", {formatting.energy(energy['joules_per_sample'])} a sample" if energy["joules_per_sample"] else ""
        yield "energy", f"{formatting.energy(energy['joules'])}{each} ({energy['source']})"
    step = summary.get("step_seconds", {})
    if step.get("median") and "p90" in step:
        median, p90 = formatting.duration(step["median"]), formatting.duration(step["p90"])
        yield "step", f"{median} (median), nine in ten within {p90}"
    if summary.get("peak_rss_bytes"):
        peaks = summary["peak_rss_bytes"]
        peaks = peaks if isinstance(peaks, list) else [peaks]
        total = summary.get("peak_total_bytes", sum(peaks))  # older summaries lack it
        together = f", {formatting.size(total)} together" if len(peaks) > 1 else ""
        yield "peak memory", f"{formatting.size(max(peaks))} in a rank{together}"
    if summary.get("peak_gpu_bytes"):
        yield "GPU memory", f"{formatting.size(max(summary['peak_gpu_bytes']))} in a rank, at the peak"
    if restarts := describe_restarts(summary):
        yield "supervised", restarts
    causes = Counter(summary.get("restart_causes", ())).most_common()
    for cause, times in causes[:_MOST_CAUSES]:
        yield "", f"{times} x {cause}"
    if others := sum(times for _, times in causes[_MOST_CAUSES:]):
        yield "", f"{others} more in summary.json"


def metric_rows(metrics: Mapping[str, float | None], decimals: int) -> Rows:
    """Names and values as text, without missing ones; an accuracy in percent with `decimals` decimals."""
    for name, value in metrics.items():
        if value is not None:
            yield name.replace("_", " "), metric_text(name, value, decimals)


def division(summary: Mapping[str, Any], steps: int, evaluation: float, wall: float) -> dict[str, float]:
    """Seconds of `wall` by activity; empty if the summary has no breakdown of a step.

    `steps` are those of this run, `evaluation` is the seconds of the evaluations; the rest of the wall time is
    checkpoints, loading them, and the like. The time in which stages of a pipeline wait for each other is listed
    separately from communication.
    """
    per_step = summary.get("breakdown_seconds")
    if not per_step or wall <= 0:
        return {}
    seconds = {"start-up": float(summary.get("startup_seconds", 0.0))}
    if bubble := summary.get("bubble"):
        waited = min(bubble["seconds"], per_step["communication"])
        per_step = {"bubble": waited, **per_step, "communication": per_step["communication"] - waited}
    seconds |= {name: value * steps for name, value in per_step.items()}
    seconds["evaluation"] = evaluation
    return {**seconds, "between steps": max(wall - sum(seconds.values()), 0.0)}


def shares(seconds: Mapping[str, float]) -> Rows:
    """A row for each part of the time: seconds, share and a bar for the share."""
    total = sum(seconds.values())
    for name, value in seconds.items():
        share = value / total
        yield (
            name,
            f"{formatting.duration(value):>11}  {formatting.percent(share, 0):>4}  {'#' * round(40 * share)}".rstrip(),
        )
