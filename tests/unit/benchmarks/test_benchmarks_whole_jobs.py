"""What the benchmark of whole jobs counts, refuses and shows. No job is launched."""

import sys

import pytest

from benchmarks.harness import node_memory, result_files
from benchmarks.whole_jobs import __main__ as whole_jobs


@pytest.fixture
def page_of(tmp_path, monkeypatch):
    monkeypatch.setattr(whole_jobs, "generated", lambda *_: tmp_path)
    monkeypatch.setattr(result_files, "describe_machine", dict)
    monkeypatch.setattr(result_files.signal, "signal", lambda *_: None)

    def run(*options, accuracy=0.9):
        figures = {"job": 7.0, "step": 0.002, "memory": 2**30, "accuracy": accuracy}
        monkeypatch.setattr(whole_jobs, "measure_job", lambda *_: figures)
        monkeypatch.setattr(sys, "argv", ["whole_jobs", "--results", str(tmp_path), "--cases", "table", *options])
        whole_jobs.main()
        return (tmp_path / "whole_jobs" / "result.md").read_text()

    return run


def test_two_scales_share_a_page_with_a_unit_for_each_quantity(page_of):
    page_of()
    sections = dict(section.split("\n", 1) for section in page_of("--scale", "10", "--add").split("\n## "))
    assert "| table | 1000000 | hpctrain | 2.00 |" in sections["Step"]
    assert "| table | 10000000 | script | 1024 |" in sections["Memory"]


def test_a_job_that_has_not_learnt_is_refused(page_of):
    with pytest.raises(SystemExit, match="hpctrain has not learnt"):
        page_of(accuracy=0.52)


def test_the_peak_counts_private_and_shared_memory_but_no_files(tmp_path, monkeypatch):
    def use(private, shared, files):
        node_memory.MEMINFO.write_text(f"Cached:  {files} kB\nAnonPages:  {private} kB\nShmem:  {shared} kB\n")

    monkeypatch.setattr(node_memory, "MEMINFO", tmp_path / "meminfo")
    use(private=100, shared=10, files=0)
    memory = node_memory.NodeMemory()
    use(private=300, shared=40, files=5000)
    memory.sample()
    use(private=90, shared=10, files=5000)
    memory.sample()
    assert memory.peak_bytes == 230 * 1024
