"""The campaign asks only for what the selected benchmarks use."""

import pytest

from benchmarks.campaign import needs
from benchmarks.campaign.parts import PARTS
from benchmarks.harness import peers
from benchmarks.harness.machine import ROOT

BENCHMARKS = {part.benchmark for part in PARTS}


@pytest.fixture
def bare_machine(monkeypatch, tmp_path):
    monkeypatch.setattr(needs.os, "geteuid", lambda: 1000)
    monkeypatch.setattr(needs.shutil, "which", lambda name: None)
    monkeypatch.setattr(needs, "find_spec", lambda name: None)
    monkeypatch.setattr(peers, "HOME", tmp_path)


@pytest.mark.usefixtures("bare_machine")
@pytest.mark.parametrize(
    ("benchmarks", "expected"),
    [
        (["saving", "input"], []),
        (["finetune"], ["trl"]),
        (["all_reduce"], ["other MPIs"]),
        (["tensor"], ["root", "iproute2"]),
        (BENCHMARKS, ["root", "iproute2", "vde-switch", "lightning, opacus, trl", "other MPIs", "emulate GPUs"]),
    ],
)
def test_a_selection_needs_only_what_it_uses(benchmarks, expected):
    lacking = needs.missing(benchmarks)
    assert len(lacking) == len(expected)
    assert all(words in message for words, message in zip(expected, lacking, strict=True))


@pytest.mark.parametrize(("library", "num_lacking"), [("libtorch_cpu.so", 0), ("libtorch_cuda.so", 1)])
def test_emulated_gpus_need_a_torch_for_cpus(monkeypatch, tmp_path, library, num_lacking):
    (tmp_path / "torch" / "lib").mkdir(parents=True)
    (tmp_path / "torch" / "lib" / library).touch()
    (tmp_path / "torch" / "__init__.py").touch()
    monkeypatch.syspath_prepend(tmp_path)
    monkeypatch.setattr(needs.shutil, "which", lambda name: name)
    assert len(needs.missing(["gpu_memory"])) == num_lacking


def test_every_benchmark_that_makes_hosts_asks_for_them():
    sources = {name: (ROOT / "benchmarks" / name / "__main__.py").read_text() for name in BENCHMARKS}
    assert {name for name, source in sources.items() if "enter_namespaces" in source} == {*needs.WITH_HOSTS}
