"""The tables for the form of a centre."""

from __future__ import annotations

import csv
from dataclasses import replace

import pytest
from studies import a_report, a_run

from hpctrain.study.forecast import Scaling
from hpctrain.study.report.exports import as_csv, as_latex
from hpctrain.study.report.figures import drawings
from hpctrain.study.report.findings import Findings
from hpctrain.study.report.form import form_files, form_tables
from hpctrain.study.runs.timings import Timing, runs_of

SECONDS = {1: 9.0, 2: 8.0, 3: 7.0, 4: 5.0, 8: 3.2, 16: 3.0}  # by ranks, two of which fill a node
RUNS = [a_run(Scaling.STRONG, ranks, seconds=step, node_memory_bytes=10**9) for ranks, step in SECONDS.items()]


def test_one_full_node_is_the_base() -> None:
    found = Findings.of(a_report(RUNS))
    files = dict(form_files(found))
    rows = [*csv.DictReader(files["scaling-strong.csv"].splitlines())]
    names = ("nodes", "step_seconds", "speedup", "ideal", "efficiency")
    assert [[float(row[name]) for name in names] for row in rows[:2]] == [[1, 8, 1, 1, 1], [2, 5, 1.6, 2, 0.8]]
    assert rows[0]["joules_per_sample"] == ""
    assert r"2 & 4 & 5.00 s & 1.60 & 2 & 80\% \\" in files["scaling-strong.tex"]
    assert {"nodes,1,2,4", "memory of all nodes,1 GB,2 GB,4 GB"} < {*files["jobs.csv"].splitlines()}
    (axes,) = next(drawings(found)).figure.axes
    assert (axes.get_xlabel(), axes.get_xscale(), axes.get_yscale()) == ("nodes", "linear", "linear")


def test_other_bases_are_named() -> None:
    on_one = [replace(run, nodes=1) for run in RUNS]
    for runs, base in ((on_one, "one rank"), (RUNS[3:], "2 nodes"), ([RUNS[0], *RUNS[3:]], "2 nodes")):
        table = form_tables(Findings.of(a_report(runs)))["scaling-strong"]
        assert table.title.endswith(f"relative to {base}")
        assert table.rows[0][3:] == ("1.00", "1", "100%")


def test_sources_of_energy_are_not_mixed() -> None:
    readings = [("RAPL", 1.0), ("RAPL", 2.0), ("Slurm", 9.0), ("", None)]
    runs = [replace(RUNS[0], energy_source=source, joules_per_sample=joules) for source, joules in readings]
    jobs = {row[0]: row[1] for row in form_tables(Findings.of(a_report(runs)))["jobs"].rows}
    assert (jobs["energy per sample"], jobs["source of energy"]) == ("1.50 J", "RAPL")


def test_text_stays_text() -> None:
    assert as_csv([["=1+1", " @a", "a,\x1b", -1.5, None]]) == "'=1+1,' @a,\"a,\\x1b\",-1.5,\n"
    odd = "[\\input{a}%^^5c_&\n"
    escaped = r"{[}\textbackslash{}input\{a\}\%\textasciicircum{}\textasciicircum{}5c\_\&\textbackslash{}n"
    assert as_latex(odd, [[odd, odd], [odd, odd]]).count(escaped) == 5


@pytest.mark.parametrize(
    ("devices", "gpus"),
    [
        (["A100", "NVIDIA H100-SXM5", "GH200", "v100", "MI250X", "L40S", "RTX 4090", "our GPUs"], "8"),
        (["", "CPUs", "A64FX", "AMD EPYC 7763", "Xeon E5-2680 v4", "NVIDIA Grace", "TPU v4"], ""),
    ],
)
def test_an_import_counts_its_gpus_and_has_no_zero_for_what_it_lacks(devices: list[str], gpus: str) -> None:
    for device in devices:
        runs = [*runs_of([Timing(ranks, 4, 64, 1 / ranks, device=device) for ranks in (4, 8)])]
        files = dict(form_files(Findings.of(a_report(runs, is_imported=True))))
        _, row = csv.DictReader(files["scaling-strong.csv"].splitlines())
        assert (row["gpus"], row["cores"], row["setup_seconds"]) == (gpus, "", ""), device
        assert ("& GPUs &" in files["scaling-strong.tex"]) == bool(gpus)
