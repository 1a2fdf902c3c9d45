"""Energy and FLOPs in summaries, on any number of ranks and nodes."""

from __future__ import annotations

from contextlib import closing
from pathlib import Path

import pytest
import torch
from support.energy_counters import write_rapl

import hpctrain
from hpctrain.collectives.group import Group
from hpctrain.run.usage import energy, meter


@pytest.mark.parametrize("lacking", ["", "RAPL", "NVML", "NVML and Cray", "own machines"])
def test_nodes_and_shared_gpus_count_once_and_a_source_needs_all_ranks(
    nodes: Group, tmp_path: Path, monkeypatch: pytest.MonkeyPatch, lacking: str
) -> None:
    own, gpu = tmp_path / str(nodes.rank), [0.0]
    lacks = lacking if nodes.node == nodes.num_nodes - 1 else ""
    monkeypatch.setattr(energy, "POWERCAP", own / "absent" if lacks == "RAPL" else own)
    monkeypatch.setattr(
        meter, "nvml_counters", lambda _: [energy.EnergyCounter(lambda: gpu[0])] * ("NVML" not in lacks)
    )
    monkeypatch.setattr(energy, "CRAY_ENERGY", own / ("absent" if "Cray" in lacks else "energy"))
    write_rapl(own, 0)
    (own / "energy").write_text("7 J")
    with closing(meter.UsageMeter(nodes)) as usage:
        usage.shares_machines = lacks == "own machines"
        usage.open(0.0)
        usage.add_gpu("shared")
        usage.begin_training()
        write_rapl(own, 10)
        (own / "energy").write_text("507 J")
        gpu[0] = 100.0
        found = usage.summary(4.0)["energy"]
    if lacking == "NVML and Cray":
        assert found is None
    elif lacking == "NVML":
        assert (found["source"], found["joules"]) == ("Cray", 500 * nodes.num_nodes)
    else:
        assert (found["source"], found["joules"] / nodes.num_nodes) == (
            ("NVML", 100) if lacking else ("RAPL+NVML", 130)
        )
        assert found["joules_per_sample"] == found["watts"] / 4


@pytest.mark.usefixtures("on_ranks")
def test_a_script_has_energy_and_flops_and_counting_changes_no_bit(
    group: Group, folder: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    counters = folder / f"powercap-{group.rank}"
    monkeypatch.setattr(energy, "POWERCAP", counters)

    def train(counts: str) -> tuple[dict, list]:
        torch.manual_seed(0)
        write_rapl(counters, 0)
        with hpctrain.Run("a", f"run.count_flops={counts}", "run.curves=false", dir=folder / counts) as run:
            model = torch.nn.Sequential(torch.nn.Linear(300, 256), torch.nn.Dropout(), torch.nn.Linear(256, 2))
            model, optimizer = hpctrain.distribute(model, torch.optim.SGD(model.parameters(), 0.1), group=group)
            run.track(model=model, optimizer=optimizer)
            for inputs in run.loader(torch.rand(21, 300), 7):
                optimizer.zero_grad()
                run.mean(model(inputs) ** 2).backward()
                optimizer.step()
                run.step()
                write_rapl(counters, run.num_steps)
        return run.summary, [model[2].weight.tolist(), torch.rand(1).item()]

    (plain, expected), (counted, found) = train("false"), train("true")
    assert found == expected
    assert plain["model_flops_per_second"] is None
    assert counted["model_flops_per_sample"] == 4 * 300 * 256 + 6 * 256 * 2
    assert (plain["energy"]["source"], plain["energy"]["joules"]) == ("RAPL", 9)
