"""What the technical form of a computing centre asks for: scaling, sizes of jobs, files, machine and versions."""

from __future__ import annotations

from collections.abc import Iterator, Sequence
from math import ceil

from hpctrain.base import formatting
from hpctrain.study.report.answer import batch
from hpctrain.study.report.exports import as_csv, as_latex
from hpctrain.study.report.findings import Findings
from hpctrain.study.report.tables import UNKNOWN, Table, if_known, table_of
from hpctrain.study.results import FileCount, RequestedHours
from hpctrain.study.scaling import ScalingPoint, Series
from hpctrain.study.verdict import LEAST_GAIN, TYPICAL_EFFICIENCY, job_sizes

_SOURCES = {
    "RAPL": "RAPL (processors, memory)",
    "NVML": "NVML (GPUs)",
    "Cray": "Cray (whole nodes)",
    "Slurm": "Slurm's accounting",
}


def form_tables(found: Findings) -> dict[str, Table]:
    """Of the variant that the report describes, by the names of their files."""
    if not found.series:
        return {}
    tables = {f"scaling-{series.mode.value}": _scaling(found, series) for series in found.headline}
    if found.study.is_imported:  # it knows nothing else
        return tables
    tables |= {"jobs": _jobs(found), "files": _files(found), "machine": _machine(found)}
    return {name: table.without_unknown() for name, table in tables.items()}


def request_table(request: RequestedHours) -> Table:
    """The hours of the planned jobs."""
    note = "Times are means of the repeats, since slow runs are charged too."
    title = f"Requested compute time for {request.subject}"
    return Table(title, request.rows[0], request.rows[1:], note)


def form_files(found: Findings) -> Iterator[tuple[str, str]]:
    """Names and contents. The CSV files of scaling have plain numbers, for a plot."""
    if request := found.study.request:
        yield "request.tex", as_latex(request_table(request).title, request.rows)
        yield "request.csv", _named_csv(found, [[cell.replace(",", "") for cell in row] for row in request.rows])
    for name, table in form_tables(found).items():
        yield f"{name}.tex", as_latex(f"{table.title}. {table.note}".strip(), [table.head, *table.rows])
        series = next((each for each in found.headline if name == f"scaling-{each.mode.value}"), None)
        numbers = [_numbers(series, world) for world in series.worlds] if series else []
        if numbers:
            yield f"{name}.csv", as_csv([numbers[0].keys(), *(row.values() for row in numbers)])
        else:
            yield f"{name}.csv", _named_csv(found, [table.head, *table.rows])


def _named_csv(found: Findings, rows: Sequence[Sequence[str]]) -> str:
    """A CSV file has no title, so in a study of several variants a last column names the one that it is of."""
    if not found.compares:
        return as_csv(rows)
    return as_csv([[*rows[0], "variant"], *([*row, found.variant] for row in rows[1:])])


def _numbers(series: Series, world: ScalingPoint) -> dict[str, object]:
    return {
        "nodes": world.nodes,
        "ranks": world.ranks,
        "cores": world.cores or None,
        "gpus": world.runs[0].gpus,
        "step_seconds": world.seconds.value,
        "speedup": series.gain(world).value,
        "ideal": world.ranks / series.worlds[0].ranks,
        "efficiency": world.efficiency.value,
        "efficiency_low": world.efficiency.low,
        "efficiency_high": world.efficiency.high,
        "samples_per_second": world.samples_per_second.value or None,
        "model_flops_per_second": world.flops_per_second or None,
        "joules_per_sample": world.energy("joules_per_sample") or None,
        "energy_source": world.energy_source,
        "setup_seconds": world.setup_seconds or None,
        "runs": world.completed,
        "variant": series.variant,
        "global_batch": world.batch_size or None,
        "samples_per_step": world.samples_per_step or None,
    }


def _scaling(found: Findings, series: Series) -> Table:
    first = series.worlds[0]
    rows = [
        {
            "nodes": f"{world.nodes:,}",
            "ranks": f"{world.ranks:,}{'*' * world.is_crowded}",
            "GPUs": if_known(world.gpus, "{:,}".format),
            "global batch": UNKNOWN if series.keeps_batch else f"{world.batch_size:,}",
            "time per step": formatting.seconds(world.seconds.value),
            "speed-up": formatting.number(series.gain(world).value),
            "ideal": formatting.round_number(world.ranks / first.ranks),
            "efficiency": world.efficiency.text(formatting.percent),
        }
        for world in series.worlds
    ]
    title = f"{series.mode.value.capitalize()} scaling of {found.subject}, relative to {series.size(first)}"
    crowded = " * More ranks than cores." * any(world.is_crowded for world in series.worlds)
    note = f"With {batch(series)}. Times are those of a mean step, without set-up.{crowded}"
    if any(world.trains_apart for world in series.worlds):
        note += " The ranks exchanged no gradients, so the speed-up means nothing."
    if found.study.mixed_code:
        note += " Files of the program changed between the runs."
    return table_of(title, rows, note)


def _jobs(found: Findings) -> Table:
    series = found.main
    sizes = job_sizes(series)
    columns = [_job(world) for world in sizes.values()]
    rows = tuple((name, *(column[name] for column in columns)) for name in columns[-1])
    note = (
        f"The largest job is the largest measured size that pays and has a speed-up of {LEAST_GAIN} or more; "
        f"the typical one keeps {TYPICAL_EFFICIENCY:.0%} "
        "efficiency. Memory is the sum of the peaks of the ranks, so what they share counts several times."
    )
    if sizes["typical"].training_steps:
        note += " A full run is set-up and all steps of the job, with the pauses that were timed."
    return Table(f"Measured jobs of {found.subject}, {series.mode.value} scaling", ("job", *sizes), rows, note)


def _job(world: ScalingPoint) -> dict[str, str]:
    memory, joules = world.most("node_memory_bytes"), world.energy("joules_per_sample")
    whole = world.training_seconds.value
    pauses = world.pause_seconds(world.training_steps, world.seconds.value)
    return {
        "nodes": f"{world.nodes:,}",
        "ranks": f"{world.ranks:,}",
        "cores used per node": if_known(world.cores / world.nodes, formatting.round_number),
        "GPUs per node": if_known(world.gpus / world.nodes, formatting.round_number),
        "memory per GPU": if_known(world.most("peak_gpu_bytes"), formatting.size),
        "memory per node": if_known(memory, formatting.size),
        "memory of all nodes": if_known(memory * world.nodes, formatting.size),
        "set-up": formatting.duration(world.setup_seconds),
        "time per step": formatting.seconds(world.seconds.value),
        "evaluations and saves": if_known(sum(pauses.values()) or world.median("other_seconds"), formatting.duration),
        "steps, full run": if_known(world.training_steps, "{:,.0f}".format),
        "wall time, full run": if_known(whole, formatting.hours),
        "node-hours, full run": if_known(whole * world.nodes / 3600, formatting.number),
        "samples per second": if_known(world.samples_per_second.value, formatting.number),
        "model FLOP/s": if_known(world.flops_per_second, formatting.flops),
        "energy per sample": if_known(joules, formatting.energy),
        "energy, measured run": if_known(world.energy("joules"), formatting.energy),
        "energy, full run": if_known(joules * world.samples_per_step * world.training_steps, formatting.energy),
        "source of energy": world.energy_source or UNKNOWN,
    }


def _files(found: Findings) -> Table:
    world = job_sizes(found.main)["typical"]
    use = found.study.storage(world.runs[0])

    def row(what: str, counted: FileCount | None) -> tuple[str, ...]:
        files, size = counted or (0, 0)
        return what, if_known(files, "{:,}".format), if_known(size, formatting.size)

    def per_hour(counted: FileCount | None, seconds: float) -> FileCount | None:
        return FileCount(*(ceil(3600 * each / seconds) for each in counted)) if counted and seconds else None

    epoch = world.steps_per_epoch * world.seconds.value
    interval = min(filter(None, [use.every_steps * world.seconds.value, use.every_seconds]), default=0)
    every = formatting.duration(interval) if interval else "1 to 30 minutes"  # as checkpoint.automatic
    saves = f"A job writes a checkpoint every {every}, and reads one when it restarts."
    if found.study.own_communication:
        saves = "Files that the script writes itself are not counted."
    times_steps = world.training_steps / (world.runs[0].steps or 1) or 1.0
    rows = (
        row("read: the data set", use.data),
        row("read per hour, if not kept in memory", per_hour(use.data, epoch)),
        row("written: each checkpoint", use.checkpoint),
        row("written per hour, at most", per_hour(use.checkpoint, interval or 60)),
        row("written: logs and metrics of a measured run", use.logs),
        row(f"kept on disk, with {formatting.count(use.keep, 'checkpoint')}", use.kept(times_steps)),
    )
    note = "The hourly rate assumes that each epoch reads the data again; those that fit into memory are read once."
    if use.data is None:
        note = "To count the data set, name it with the option --data of the report."
    elif not use.data.files:
        note = "The data are built in."
    title = f"Files of the typical job{found.of_variants([found.variant])}"
    return Table(title, ("what", "files", "size"), rows, f"{note} {saves}")


def _machine(found: Findings) -> Table:
    facts = found.study.environment
    links = {name: speed for node in facts.get("nodes", ()) for name, speed in node.get("links", {}).items()}
    versions = {"hpctrain": facts.get("hpctrain"), "Python": facts.get("python"), **(facts.get("packages") or {})}
    sources = {name for run in found.study.runs for name in run.energy_source.split("+") if name}
    rows = {
        "node": found.node,
        "ranks computed on": found.device,
        "network interfaces": ", ".join(f"{name} {speed / 1000:g} Gbit/s" for name, speed in links.items()),
        "operating system": facts.get("platform"),
        "communication": found.study.own_communication or facts.get("mpi"),
        "launcher": facts.get("launcher"),
        "software": ", ".join(f"{name} {version}" for name, version in versions.items() if version),
        "energy counters": ", ".join(_SOURCES.get(name, name) for name in sorted(sources)) or "none could be read",
    }
    return Table("Machine and versions", ("what", "value"), tuple((key, str(rows[key] or UNKNOWN)) for key in rows))
