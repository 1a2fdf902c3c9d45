"""With HPCTRAIN_COMPAT=0.1, programs for 0.1.0 have that release's results. Without it, the run says what differs."""

import json
from importlib import import_module

import pytest
import torch
from support.releases import RELEASES

import hpctrain
from hpctrain.run.start.load import load_continued
from hpctrain.train import fit
from hpctrain.train.run import run_job, run_of

pytestmark = [pytest.mark.mpi(min_size=2), pytest.mark.most_ranks(2)]

RESULTS = json.loads((RELEASES / "161c021c/programs.json").read_text())
WAY_BACK = "set HPCTRAIN_COMPAT=0.1"
NOTES = {
    "drops_its_limit": "training.max_steps=3",
    "draws_without_a_seed": "",
    "scales_anew": "the earlier run",
    "matches_by_position": "the earlier run",
}


@pytest.fixture
def programs(monkeypatch):
    monkeypatch.syspath_prepend(RELEASES)
    return import_module("old_programs")


def train(table, text, *settings):
    world = fit.joined_world()
    world.ranks.once(lambda: table.write_text(text))
    loaded = world.ranks.once(lambda: load_continued(None, settings, world.group.size))
    run_job(run_of(loaded.job, world), loaded)
    world.comm.idle_barrier()


def result_of(programs, name, folder):
    return programs.JOBS[name](train, folder) if name in programs.JOBS else programs.SCRIPTS[name](folder)


@pytest.mark.parametrize("name", RESULTS)
def test_the_variable_gives_the_results_of_the_release(programs, name, folder, monkeypatch, capsys):
    monkeypatch.setenv("HPCTRAIN_COMPAT", "0.1")
    assert result_of(programs, name, folder) == pytest.approx(RESULTS[name], rel=1e-6)
    assert WAY_BACK not in capsys.readouterr().out


@pytest.mark.parametrize("name", RESULTS)
def test_the_newer_meaning_is_the_default_and_is_named(programs, name, folder, group, capsys):
    assert result_of(programs, name, folder) != pytest.approx(RESULTS[name], rel=1e-6)
    notes = [line for line in capsys.readouterr().out.splitlines() if line.startswith("note:")]
    if group.rank == 0 and (expected := NOTES.get(name, WAY_BACK)):
        assert sum(expected in note for note in notes) == 1, notes


def test_an_unchanged_resume_gets_no_note(programs, folder, capsys):
    programs.loop(folder, 1, "training.max_steps=1")
    programs.loop(folder, 2)
    assert "loaded again" not in capsys.readouterr().out


def test_a_resumed_run_keeps_its_meanings_without_the_variable(programs, folder, monkeypatch):
    monkeypatch.setenv("HPCTRAIN_COMPAT", "0.1")
    programs.loop(folder, 1)
    monkeypatch.delenv("HPCTRAIN_COMPAT")
    assert programs.loop(folder, 2, set_up=programs.prune) == pytest.approx(RESULTS["prunes_between_epochs"], rel=1e-6)


def test_set_up_that_is_merely_repeated_stays_without_effect(programs, folder, monkeypatch):
    """With 0.1.0 such a run went on from new weights, and with half its rate."""

    def set_up(model, optimizer, counts):
        torch.nn.init.ones_(model.weight)
        optimizer.param_groups[0]["lr"] /= 2

    monkeypatch.setenv("HPCTRAIN_COMPAT", "0.1")
    programs.loop(folder / "parts", 1, set_up=set_up)
    assert programs.loop(folder / "parts", 2, set_up=set_up) == programs.loop(folder / "whole", 2, set_up=set_up)


@pytest.mark.slow
@pytest.mark.parametrize("compat", ["", "0.1"])
@pytest.mark.parametrize(
    "mesh",
    [
        {"shard": "parameters"},
        {"precision": "bf16_mixed"},
        {"strategy": "local_sgd"},
        {"strategy": "parameter_server"},
        {"pipeline": 2, "example_inputs": (torch.ones(2, 2),)},
    ],
    ids=lambda mesh: "-".join(map(str, next(iter(mesh.items())))),
)
def test_a_change_is_noticed_on_any_mesh(programs, folder, monkeypatch, capsys, group, mesh, compat):
    monkeypatch.setenv("HPCTRAIN_COMPAT", compat)
    for num_epochs in 1, 2, 3:
        model = torch.nn.Sequential(torch.nn.Linear(2, 2), torch.nn.Linear(2, 2))
        with hpctrain.Run("mesh", *programs.QUIET, dir=folder) as run:
            optimizer = torch.optim.SGD(model.parameters(), 0.01)
            hpctrain.distribute(model, optimizer, group=run.world, **mesh)
            run.track(model=model, optimizer=optimizer)
            if num_epochs == 3:
                torch.nn.init.constant_(model[1].bias, 50.0)
            for _ in run.epochs(num_epochs):
                for inputs in run.loader(programs.INPUTS.float(), 8):
                    optimizer.zero_grad()
                    hpctrain.forward_backward(model, lambda outputs, _: outputs.sum(1), inputs, inputs)
                    optimizer.step()
                    run.step()
        assert (programs.weights_of(model)[-1] > 40) == (num_epochs == 3 and compat == "0.1")
        assert ("the script has changed" in capsys.readouterr().out) == (num_epochs == 3 and group.rank == 0)
