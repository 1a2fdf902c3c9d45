"""`RunReports`: what a run says about itself, from its header to its summary."""

from __future__ import annotations

import io
import logging
import sys
import time
from collections.abc import Callable, Mapping
from dataclasses import asdict, replace
from functools import partial
from pathlib import Path
from typing import Any

import numpy as np

from hpctrain.arrays.library import gpu_arrays_of
from hpctrain.base.notes import as_note, warning
from hpctrain.base.own_modules import file_of
from hpctrain.base.printable import say
from hpctrain.base.whole_file import json_bytes, write_json, write_whole
from hpctrain.comm.clocks import clock_offsets
from hpctrain.comm.trace_json import Trace, trace_json
from hpctrain.launch.environment_json import environment_facts
from hpctrain.launch.startup import process_age_seconds, words
from hpctrain.parallel.synchronizer import Synchronizer
from hpctrain.run.gpu import Gpu
from hpctrain.run.missing_gpu import notes_on_idle_gpus
from hpctrain.run.products import describe_products
from hpctrain.run.reporters.curves import Curves
from hpctrain.run.reporters.reporter import Reporter, RunInfo
from hpctrain.run.run_state import RunState
from hpctrain.run.start.advice import SAME_COMMAND, how_to_resume
from hpctrain.run.summary import as_it_ended, steady_rate
from hpctrain.run.transaction import StartTransaction
from hpctrain.run.usage.meter import UsageMeter
from hpctrain.run_dir import settings_files
from hpctrain.run_dir.code_record import CodeRecord, summary_entry
from hpctrain.security.cipher import SecretKey
from hpctrain.security.record_seal import sealed
from hpctrain.torch_support import kernels

log = logging.getLogger("hpctrain")


class RunReports:
    """Each rank has one.

    Attributes:
        notes: for the header.
        record: the content of job.json.
        engine: the library that computes; empty if a script has not shown it.
        gpu: on which this rank computes.
        usage, trace: from the moment when the run has joined its ranks.
    """

    usage: UsageMeter
    trace: Trace | None

    def __init__(self, run: RunState, transaction: StartTransaction) -> None:
        self._run = run
        self._transaction = transaction
        self.notes: list[str] = []
        self.settings_files = CodeRecord()  # apart from the code, since a resume may have other settings
        self.record: Mapping[str, Any] = {}
        self.engine = ""
        self.gpu: Gpu | None = None
        self._device_path = ""

    def find_device_path(self, synchronizer: Synchronizer) -> None:
        """Internal: find out for the header how a model's GPU arrays travel on its longest axis. All ranks."""
        on_gpu = self.gpu and all(gpu_arrays_of(bucket.weights) for bucket in synchronizer.trainable.buckets)
        axis = max(synchronizer.plan.axes.values(), key=lambda group: group.size)
        if all(self._run.world.comm.gather_objects(bool(on_gpu))) and self.gpu and axis.size > 1:
            path = axis.describe_path(self.gpu.zeros(1)).partition(";")[0]  # a note has the reasons
            self._device_path = f", path: {path}"

    def describe(
        self, record: Mapping[str, Any], preparation: Mapping[str, np.ndarray] | None = None, survey: bytes = b""
    ) -> None:
        """Internal: set the content of job.json, preparation.npz and survey.json.gz for the run's files. All ranks."""
        run = self._run
        facts = environment_facts(run.world.comm, run.session.world.launcher)
        self.record, run.session.owns_summary = record, run.loaded.start.is_first
        if self._transaction.starter:
            run.code.add_modules()
            run_dir = run.run_dir
            files = {run_dir.job: json_bytes(sealed(record, run_dir.key)), run_dir.environment: json_bytes(facts)}
            if preparation:
                files[run_dir.preparation] = _npz_bytes(run_dir.preparation, preparation, run_dir.key)
            if survey:
                files[run_dir.survey] = run_dir.key.seal(survey, [run_dir.survey.name]) if run_dir.key else survey
            self._transaction.starter.describe(files)
            machines = {node["boot"] or node["name"] for node in facts["nodes"]}
            self.usage.shares_machines = len(machines) < run.world.num_nodes
        run.startup.end("run_dir")

    def begin(self, info: RunInfo) -> None:
        """Internal: show the header, unless that is done. Any rank."""
        run = self._run
        if run.info:
            return
        self.usage.begin_training()
        request, starter = run.loaded.start.request, self._transaction.starter
        notes = (*run.session.world.notes, *info.notes, *self.notes)
        if self.gpu is None:
            notes += (*notes_on_idle_gpus(run.settings.run.device, is_adopted=run.is_adopted),)
        run.session.notes.add(notes)
        engine = self.engine or next((name for name in ("torch", "cupy") if name in sys.modules), "numpy")
        info = run.info = replace(
            info,
            device=info.device + self._device_path,
            products=info.products or describe_products(engine, on_gpu=self.gpu is not None),
            notes=notes,
            is_adopted=run.is_adopted,
            checkpoints=info.checkpoints or run.saver.description(),
            how_to_continue=how_to_resume(request, run.dir) if request.is_script else "",
            start=info.start or (starter.description(info.total_steps) if starter else ""),
        )
        if run.world.rank == 0:
            tables = {name: table for name, table in self.record.items() if name not in ("format", "origin")}
            from hpctrain.run.reporters.build import reporters_of

            run.reporters = reporters_of(run, tables)
            run.code.add_modules()
        self._transaction.write(partial(self._write_info, info))
        self.report(lambda reporter: reporter.on_start(info))
        log.info("startup %.2f s: %s", run.startup.total, words(run.startup.seconds))

    def _write_info(self, info: RunInfo) -> None:
        if self._run.world.rank == 0:
            notes = [as_note(note).labelled for note in dict.fromkeys([*self._run.session.notes.warnings, *info.notes])]
            write_json(self._run.run_dir.begin, {**asdict(info), "run_dir": str(info.run_dir), "notes": notes})
        log.info("%s", info)

    def report(self, event: Callable[[Reporter], None]) -> None:
        """Internal: pass an event to all reporters, which only rank 0 has."""
        for reporter in self._run.reporters:
            self._transaction.report(event, reporter)

    def end(self, status: str, more: Mapping[str, Any], last: Callable[[], None] = lambda: None) -> None:
        """Internal: write summary.json with `more` entries, and show the result. Rank 0 calls `last`. All ranks."""
        run = self._run
        group, info = run.world, run.info
        assert info, "begin comes first"
        if status == "completed" and run.best and not run.best.summary():
            run.note(
                warning(
                    "best-not-kept",
                    f"checkpoint.keep_best has kept nothing, because no finite {run.best.metric.name} was logged",
                )
            )
        if run.num_steps == info.first_step and run.loaded.start.is_of_other_round and not run.is_adopted:
            text = f"this run has made no step, and has the weights of another round of the script, from {run.dir}"
            run.note(warning("runs-alike", f"{text}: give each run its own name or directory"))
        run.saver.end()
        self._transaction.end(run, status)
        run.quick_stop.end()

        # Write the results, unless this start has changed nothing.
        summary = self._summary(status, info, more)
        if run.quick_stop:
            run.reporters = tuple(reporter for reporter in run.reporters if not isinstance(reporter, Curves))
        elif not self._transaction.is_pending:
            self._write_times()
        if starter := self._transaction.starter:  # only rank 0 has one
            if run.num_steps == info.first_step and run.loaded.start.resumes:
                summary = as_it_ended(starter.earlier_summary, summary, run.note)
            if self._transaction.is_pending:
                for service in run.services:
                    service.on_end_without_summary(status)
            else:
                write_json(run.run_dir.summary, summary)
        run.summary, run.session.owns_summary = summary, False

        # Show them before anything that may take long.
        self._report_end()
        if group.rank == 0 and not self._transaction.is_pending:
            last()
        for service in run.services:
            service.finish(status)
        group.comm.idle_barrier()
        log.info("%s after step %d", status, run.num_steps)

    def _summary(self, status: str, info: RunInfo, more: Mapping[str, Any]) -> dict[str, Any]:
        """The content of summary.json. All ranks."""
        run = self._run
        group = run.world
        gpu_peak = self.gpu.peak_bytes() if self.gpu else 0
        of_ranks = group.comm.gather_objects((gpu_peak, kernels.has_run_out_of_shapes()))
        gpu_peaks = [peak for peak, _ in of_ranks]
        if any(has_run_out for _, has_run_out in of_ranks):
            run.note(kernels.TOO_MANY_SHAPES)
        for warnings in group.comm.gather_objects(run.session.notes.warnings, root=0):
            known = {warning.id for warning in run.session.notes.warnings}
            run.session.notes.add(warning for warning in warnings if warning.id not in known)

        # What was trained, and with which results.
        summary: dict[str, Any] = {
            "status": status,
            "world_size": group.size,
            "num_nodes": group.num_nodes,
            "steps": run.num_steps,
            "batch_size": info.batch_size,
            "model": info.model,
            "num_weights": info.num_weights,
            "data": info.data,
            "gradient_sync": info.strategy,
            "final": run.final,
        }
        for service in run.services:
            summary |= service.summary_of_results()
        if run.best:
            summary["best"] = run.best.summary()

        # What it took.
        summary |= run.statistics.totals(group)
        if any(gpu_peaks):
            summary["peak_gpu_bytes"] = gpu_peaks
        summary["startup_seconds"] = info.startup_seconds
        summary["startup_breakdown_seconds"] = info.startup_breakdown_seconds
        summary["startup_slowest_seconds"] = info.startup_slowest_seconds
        summary["warm_up_seconds"] = run.statistics.warm_up_seconds(group)
        for service in run.services:
            summary |= service.summary_of_times()
        summary |= more
        summary |= self.usage.summary(steady_rate(summary))
        summary |= run.flops.summary(group, summary.get("mesh", {}), summary["samples_per_second"])
        summary["notes"] = run.session.notes.entries()
        if group.rank == 0:
            run.code.add_modules()
            if run.loaded.start.request.is_script:
                # Only now does a file that the script has written have a later time than the launch.
                script = Path(file_of("__main__")).absolute()
                self.settings_files.add_files(settings_files.in_source(script), script.parent)
            summary["code"] = summary_entry([run.code, self.settings_files], time.time() - process_age_seconds())
        return summary

    def _report_end(self) -> None:
        run = self._run
        shown = dict(run.summary)
        if run.reporters and shown["status"] != "completed" and run.run_dir.has_checkpoint:
            # A roll-back that has made no step has not happened.
            shown["resume_with"] = (
                SAME_COMMAND if self._transaction.is_pending else how_to_resume(run.loaded.start.request, run.dir)
            )
            if "NonFiniteLossError" in shown.get("error", ""):  # the same command would repeat it
                shown["resume_with"] = shown["resume_with"].replace(SAME_COMMAND, "corrected settings or data")
        run.step_feed.end()
        self.report(lambda reporter: reporter.on_end(shown))

    def _write_times(self) -> None:
        run = self._run
        group = run.world
        if self.trace is not None:
            sections = group.comm.gather_objects(self.trace.sections, root=0)
            offsets = clock_offsets(group.comm, group.topology.nodes)
            if group.rank == 0:
                write_json(run.run_dir.trace, trace_json(sections, offsets))
        is_wanted = not run.is_adopted or run.settings.run.count_flops  # as in every study
        if is_wanted and (steps := run.statistics.gather_steps(group)):
            write_whole(run.run_dir.steps, _npz_bytes(run.run_dir.steps, steps, None))

    def fail(self, error: BaseException) -> None:
        """Internal: write to the run directory that the run failed, and restore the terminal. Any rank."""
        run = self._run
        if run.summary or not hasattr(run, "session"):
            return
        run.session.notes.add(self.notes)  # there may have been no header
        run.summary = run.session.write_failure(error)
        try:
            self._report_end()
        except Exception as another:  # the first error is the one to report
            say(f"hpctrain: while ending: {another}", file=sys.stderr)


def _npz_bytes(path: Path, arrays: Mapping[str, np.ndarray], key: SecretKey | None) -> bytes:
    content = io.BytesIO()
    np.savez(content, **arrays)  # type: ignore[arg-type]
    return key.seal(content.getvalue(), [path.name]) if key else content.getvalue()
