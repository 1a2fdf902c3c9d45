"""Each ordinary mistake, made in each way in, gets its warning and no other. The right program gets none."""

import os
import sys
from contextlib import ExitStack, suppress
from importlib import import_module
from math import isnan, nan
from pathlib import Path
from types import SimpleNamespace
from typing import NamedTuple
from unittest.mock import patch

import pytest
import torch
from support import mistaken_program
from support.canaries import train, write

import hpctrain
from hpctrain.adopt.adopted_run import AdoptedRun
from hpctrain.adopt.rendezvous import torchrun_variables
from hpctrain.adopt.trainer_gate import LIBRARIES, TrainerGate
from hpctrain.base.notes import stored_notes, warning_ids
from hpctrain.errors import ModelError, SettingsError
from hpctrain.run.votes import Votes
from hpctrain.run_dir.run_dir import RunDir
from hpctrain.sweep.comparison import Comparison
from hpctrain.sweep.edited_inputs import edited_inputs
from hpctrain.sweep.results import read_result
from hpctrain.torch_support import patches

pytestmark = pytest.mark.mpi(min_size=2)
ADOPTED = {"lightning": LIBRARIES[0], "transformers": LIBRARIES[2]}
WAYS = ("factory", "task", "loop", *ADOPTED)


class Row(NamedTuple):
    """`edit`: an old and a new text of the program, which is then resumed."""

    warnings: str = ""
    note: str = ""
    ways: tuple = WAYS
    edit: tuple = ()
    steps: int = 3


MISTAKES = {
    "none": Row(edit=("", "")),
    "batch norm": Row(note="batch-norm-by-rank", ways=("loop", *ADOPTED)),
    "eval": Row("learns-in-evaluation-mode"),
    "last batch": Row("last-batch-too-small", ways=("factory", "task", "loop")),
    "same batch": Row("replicas-same-batch", ways=("task", "loop", *ADOPTED)),
    "dropout": Row(ways=("factory", "task", "loop"), steps=8),
    "same batch, dropout": Row("replicas-same-batch", ways=("task", "loop"), steps=8),
    "other weights": Row("replicas-other-weights", ways=("loop", *ADOPTED)),  # `distribute` refuses them
    "nan": Row("loss-not-finite"),
    "other samples": Row("resume-other-samples", ways=("task", "loop"), edit=("# as if unseeded", "#")),
    "edited source": Row("resume-edited-code", edit=("*= 0.9", "*= 0.8")),
    # Trainers restore it.
    "lost variable": Row("state-not-saved resume-not-exact", ways=("factory", "task", "loop"), edit=("", "")),
}


def start_job(world, folder, program, way, steps):
    settings = ["task.factory=program:Classify", "data.shuffle=false"]
    if way == "factory":
        rows = [",".join(map(str, [*point, int(point[0] > 0)])) for point in program.Points().points.tolist()]
        write(world, folder / "points.csv", "\n".join(["a,b,c,d,label", *rows]))
        settings = ["model.factory=program:network", "data.source=csv", f"data.path={folder}/points.csv"]
        settings.append("data.test_fraction=0")
    settings += [f"training.batch_size={program.BATCH_SIZE}", "training.epochs=3", "training.on_nan=skip"]
    settings.append("model.sync_batch_norm=false")
    settings.append("data.changed=accept")
    with patch("hpctrain.train.stops.JobStops.votes", lambda stops: Votes(stop=stops._run.num_steps + 1 == steps)):
        return train(world, folder / "run", *settings)


def start_adopted(world, program, way):
    """In this process, so the patches of the library are undone afterwards."""
    library, set_attribute = ADOPTED[way], patches.set_attribute

    def undoable(kind, owner, name, replacement):
        if isinstance(owner, type | type(sys)):
            before = vars(owner).get(name)
            undo.callback(lambda: setattr(owner, name, before) if before else delattr(owner, name))
        return set_attribute(kind, owner, name, replacement)

    os.environ.update(torchrun_variables(world.group), GLOO_SOCKET_IFNAME="lo")
    with ExitStack() as undo, patch.object(patches, "set_attribute", undoable), AdoptedRun("program") as run:
        torch.distributed.init_process_group("gloo")
        undo.callback(torch.distributed.destroy_process_group)
        TrainerGate(library, lambda: run).install(import_module(library.module))
        with suppress(SystemExit):  # at the step limit
            getattr(program, way)(run)
    return run


def start(world, folder, way, source, steps):
    """Returns the summary of a start that stops after this step."""
    write(world, folder / "program.py", source)
    program = import_module("program")
    settings = f"run.dir={folder}/run run.resume=auto run.curves=false training.max_steps={steps}"
    settings += " data.changed=accept"  # else other samples are refused
    settings += " run.match_by_order=true"  # the frames of the test count as the place in the script
    if way in ("factory", "task"):
        run = start_job(world, folder, program, way, steps)
    else:
        with patch.dict(os.environ, HPCTRAIN_SETTINGS=settings), patch("hpctrain.run.transaction.OPENED", set()):
            if way in ADOPTED:
                run = start_adopted(world, program, way)
            else:
                with hpctrain.Run("program") as run:
                    program.loop(run)
    assert run.num_steps == steps
    return world.ranks.once(lambda: run.summary)


@pytest.mark.parametrize(
    ("mistake", "way"),
    [
        pytest.param(mistake, way, marks=[pytest.mark.slow] if way in ADOPTED else [])
        for mistake, row in MISTAKES.items()
        for way in row.ways
    ],
)
def test_a_mistake_gets_its_warning(world, folder, monkeypatch, mistake, way):
    row = MISTAKES[mistake]
    monkeypatch.syspath_prepend(folder)
    monkeypatch.setattr(sys, "dont_write_bytecode", True)
    source = Path(mistaken_program.__file__).read_text().replace('MISTAKE = ""', f'MISTAKE = "{mistake}"')
    summary = start(world, folder, way, source, row.steps)
    if row.edit:
        assert row.edit[0] in source
        summary = start(world, folder, way, source.replace(*row.edit), 7)
    expected = {*row.warnings.split()}
    assert warning_ids(summary) == expected, summary["notes"]
    notes = [note.id for note in stored_notes(summary)]
    assert not row.note or row.note in notes
    assert "samples-not-compared" not in notes


def test_a_job_explains_the_failure_of_its_last_batch(folder, on_ranks, monkeypatch):
    monkeypatch.setattr(mistaken_program, "MISTAKE", "batch norm")
    for alone in on_ranks(1):
        with pytest.raises(ModelError, match=r"BatchNorm got a single sample.*data\.drop_last"):
            train(alone, folder, "task.factory=support.mistaken_program:Classify", "training.batch_size=47")


@pytest.mark.parametrize("options", [{}, {"shard": "parameters"}, {"precision": "bf16_mixed"}], ids=str)
def test_a_loop_that_draws_its_samples_needs_a_seed_for_each_rank(world, folder, options):
    for name, seed, expected in ("alike", 0, {"replicas-same-batch"}), ("apart", world.group.rank, set()):
        generator = torch.Generator().manual_seed(seed)
        with hpctrain.Run("draws", "run.curves=false", dir=folder / name) as run:
            model = torch.nn.Linear(3, 1)
            _, optimizer = hpctrain.distribute(model, torch.optim.SGD(model.parameters()), group=run.world, **options)
            run.track(model=model, generator=generator)
            for _ in run.steps(2):
                optimizer.zero_grad()
                model(torch.randn(4, 3, generator=generator)).square().mean().backward()
                optimizer.step()
                run.step()
        hpctrain.close(model)
        assert world.ranks.gather(warning_ids(run.summary))[0] == expected


def test_lines_and_means_show_a_nan_loss_and_no_total_that_is_passed(world, folder, capsys):
    with hpctrain.Run("nan", "run.curves=false", "run.log_every=4", dir=folder) as run:
        for total in 2, 4:
            for step in run.steps(total):
                run.step(loss=nan if step == 2 else 1.0, ratio=nan if step == 2 else 0.5)
    assert (isnan(run.final["train_loss"]), run.final["train_ratio"]) == (True, 0.5)
    assert warning_ids(run.summary) == {"loss-not-finite"}
    assert ("\nstep 4  loss nan  ratio 0.5" in capsys.readouterr().out) == (world.group.rank == 0)


def plain_network():
    return torch.nn.Sequential(torch.nn.Linear(1, 4), torch.nn.BatchNorm1d(4), torch.nn.Linear(4, 2))


def test_a_last_batch_that_must_fail_is_refused_before_the_first_step(world, folder):
    write(world, folder / "a.csv", "\n".join(["a,label", *(f"{row / 7},{row % 2}" for row in range(49))]))
    settings = f"model.factory={__name__}:plain_network data.source=csv data.path={folder}/a.csv data.test_fraction=0"
    settings += " training.batch_size=48 training.max_steps=3"
    with pytest.raises(SettingsError, match=r"last batch.*data\.drop_last"):
        train(world, folder / "refused", *settings.split())
    assert train(world, folder / "run", *settings.split(), "data.drop_last=true").num_steps == 3


@pytest.mark.parametrize("kind", ["same", "grid", "learned", "one-hot", "vmap", "compiled", "in place", "function"])
def test_only_equal_data_that_change_are_taken_for_the_same_batch(world, folder, kind):
    graphs, rank = [], world.group.rank

    def backend(graph, _):
        graphs.append(graph)
        return graph

    with hpctrain.Run("inputs", "run.curves=false", dir=folder) as run:
        model = call = torch.nn.Sequential(torch.nn.Linear(16, 16), torch.nn.Tanh())
        _, optimizer = hpctrain.distribute(model, torch.optim.SGD(model.parameters()), group=run.world)
        run.track(model=model)
        if kind == "in place":
            model.compile(backend=backend)
        elif kind in ("compiled", "function"):
            call = torch.compile(model if kind == "compiled" else lambda x: model(x), backend=backend, fullgraph=True)
        elif kind == "vmap":
            call = torch.vmap(model)
        for step in run.steps(5):
            others = {"grid": torch.eye(16), "learned": 2 * model[0].bias, "one-hot": torch.eye(16)[rank:][: step + 1]}
            optimizer.zero_grad()
            (call(others.get(kind, torch.full((2, 16), step / 9))) - rank).square().mean().backward()
            optimizer.step()
            run.step()
    hpctrain.close(model)
    assert len(graphs) <= 1
    assert not model._forward_hooks
    assert not torch.nn.modules.module._global_forward_pre_hooks
    assert world.ranks.gather("replicas-same-batch" in warning_ids(run.summary))[0] == (kind in ("same", "compiled"))


class OfObject(torch.nn.Linear):
    def forward(self, shared, batch=None):
        return super().forward(shared if batch is None else shared + batch.x)


@pytest.mark.parametrize("place", ["an object", "the loss"])
def test_samples_may_lie_beside_inputs_that_all_ranks_share(world, folder, place):
    with hpctrain.Run("beside", "run.curves=false", dir=folder) as run:
        model = OfObject(1, 1)
        _, optimizer = hpctrain.distribute(model, torch.optim.SGD(model.parameters()), group=run.world)
        run.track(model=model)
        for x in run.loader(torch.utils.data.TensorDataset(torch.linspace(0, 1, 60)[:, None]), batch_size=12):
            shared = torch.tensor([[run.num_steps / 9]])
            optimizer.zero_grad()
            errors = model(shared) - x[0] if place == "the loss" else model(shared, SimpleNamespace(x=x[0]))
            run.mean(errors[:, 0].square()).backward()
            optimizer.step()
            run.step()
    hpctrain.close(model)
    assert (run.num_steps, warning_ids(run.summary)) == (5, set())


@pytest.mark.slow
@pytest.mark.outside_core
def test_doubtful_and_changed_inputs_of_runs_are_named(world, folder, monkeypatch):
    monkeypatch.syspath_prepend(folder)
    monkeypatch.setattr("hpctrain.run.reports.process_age_seconds", lambda: 0.0)  # as if each run had its own launch
    source, table = Path(mistaken_program.__file__).read_text(), folder / "a.csv"
    write(world, folder / "program.py", source)
    settings = f"model.factory=program:network data.source=csv data.path={table} training.max_steps=1".split()
    for name, scale in ("old", 1), ("new", 2):
        rows = [f"{row},{scale * row / 7},0.5,0.5,{row % 2}" for row in range(60)]
        write(world, table, "\n".join(["number,b,c,d,label", *rows]))
        train(world, folder / name, *settings)
    if world.group.rank == 0:
        old, new = (read_result(RunDir(folder / name)) for name in ("old", "new"))
        assert new.warnings == ["input-is-id"]
        assert "validation data may differ" in Comparison([old, new]).text()
        assert "validation data may differ" not in Comparison([new, new]).text()
        os.utime(table, (0, 0))  # as after `cp -p`
        (folder / "new/job.json").touch()
        assert [*edited_inputs([old, new], folder / "job.toml")] == [str(table)]
        (folder / "program.py").write_text(source + "RATE = 1")
        assert [*edited_inputs([new], folder / "job.toml")] == ["program.py"]


@pytest.mark.parametrize("skipped", [0, 2])
@pytest.mark.parametrize("checks", ["true", "false"])
def test_a_nan_step_that_the_loop_skips_is_left_out_of_the_mean(world, folder, skipped, checks):
    for total in 3, 6:
        with hpctrain.Run("nan", "run.curves=false", f"run.checks={checks}", dir=folder) as run:
            model = torch.nn.Linear(1, 1)
            model, optimizer = hpctrain.distribute(model, torch.optim.SGD(model.parameters(), 0.1), group=run.world)
            run.track(model=model, optimizer=optimizer)
            for step in run.steps(total):
                loss = nan if step % 3 == skipped else 2.0
                if not isnan(loss):
                    model(torch.rand(1, 1)).sum().backward()
                    optimizer.step()
                    optimizer.zero_grad()
                run.step(loss=loss)
        hpctrain.close(model)
        assert (run.final["train_loss"], warning_ids(run.summary)) == (2.0, {"loss-not-finite"})
