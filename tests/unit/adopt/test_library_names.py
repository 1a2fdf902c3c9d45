"""The probes of Lightning and transformers notice each lost name, and the script then runs as a plain loop."""

import re
import sys
from functools import partial
from importlib import import_module
from types import ModuleType, SimpleNamespace

import pytest
from support.renamed_names import rename

from hpctrain.adopt import trainer_gate
from hpctrain.adopt.library_names import LibraryName, dotted_path, first_problem, owner_of
from hpctrain.adopt.trainer_gate import LIBRARIES, TrainerGate, TrainerLibrary
from hpctrain.errors import SettingsError
from hpctrain.torch_support import patches


@pytest.fixture(scope="module", params=LIBRARIES, ids=lambda library: library.package)
def library(request):
    return request.param


@pytest.fixture(scope="module")
def trainer(library, tmp_path_factory):
    import torch

    package = import_module(library.package)
    if library.name == "Lightning":
        return package.Trainer(accelerator="cpu", logger=False)
    arguments = package.TrainingArguments(tmp_path_factory.mktemp("out"), use_cpu=True, report_to=[])
    return package.Trainer(torch.nn.Linear(1, 1), arguments)


def remove(monkeypatch, name, package, trainer):
    owner, attribute = owner_of(name, package, trainer)
    if isinstance(owner, property):
        owner, attribute = owner_of(LibraryName(name.path.removesuffix(".fget")), package, trainer)
        monkeypatch.setattr(type(owner), attribute, lambda _: False)
    elif name.is_set_later:
        rename(owner.__mro__, attribute, monkeypatch.setattr, monkeypatch.delattr)
    else:
        kind = owner if isinstance(owner, type) else type(owner)
        for holder in {id(holder): holder for holder in (owner, *kind.__mro__[:-1])}.values():
            if attribute in vars(holder):
                monkeypatch.delattr(holder, attribute)


@pytest.mark.slow
def test_each_lost_name_is_noticed(library, trainer):
    assert first_problem(library.names, library.package, trainer) == ""
    for name in library.names:
        with pytest.MonkeyPatch.context() as monkeypatch:
            remove(monkeypatch, name, library.package, trainer)
            problem = first_problem((name,), library.package, trainer)
            assert bool(first_problem(library.names, library.package, trainer)) != name.is_optional, name
        if not name.is_optional:
            assert dotted_path(name, library.package) in problem
            assert re.search(r"(lightning|transformers|accelerate) \d+\.\d+", problem)


@pytest.mark.slow
def test_each_changed_signature_is_noticed(library, trainer):
    for name in library.names:
        if name.parameters is not None:
            owner, attribute = owner_of(name, library.package, trainer)
            with pytest.MonkeyPatch.context() as monkeypatch:
                holder = owner if isinstance(owner, type | ModuleType) else type(owner)
                monkeypatch.setattr(holder, attribute, lambda _, new: None)
                problem = first_problem(library.names, library.package, trainer)
            assert f"{dotted_path(name, library.package)} has other parameters" in problem


@pytest.mark.slow
def test_a_moved_module_is_noticed(library, trainer, monkeypatch):
    moved = ".trainer.connectors.logger_connector.result" if library.name == "Lightning" else ".trainer_pt_utils"
    monkeypatch.setitem(sys.modules, library.package + moved, None)
    assert f"has no {library.package}{moved}." in first_problem(library.names, library.package, trainer)


def test_what_is_wrapped_is_probed():
    probed = {part for library in LIBRARIES for name in library.names for part in re.split("[.:]", name.path)}
    for patch in (patches.TRAININGS, patches.LIGHTNING_LOOPS, patches.TRAINER_HELPERS, patches.TRAINER_CALL):
        assert {re.split("[.:]", target)[-1] for target in patch.targets} <= {*probed, "__getstate__"}


def test_notes_recommend_the_tested_versions(repository):
    pins = (repository / "constraints.txt").read_text()
    for library in LIBRARIES:
        for package, version in re.findall(r"(\w+) (\d[\d.]+)", library.tested):
            assert f"\n{package.lower()}=={version}." in pins


@pytest.mark.parametrize(
    ("method", "more", "fits"),
    [
        (lambda self, batch, **options: None, "none", True),
        (lambda *args, **kwargs: None, "none", True),
        (lambda self, batch, index=0: None, "none", False),
        (lambda self, batch, index=0: None, "with defaults", True),
        (lambda self, batch, index: None, "with defaults", False),
        (lambda self, batch, index: None, "any", True),
        (lambda self, index, batch: None, "any", False),
        (property(), "any", False),
    ],
)
def test_which_parameters_fit(method, more, fits):
    name = LibraryName("trainer.step", ("batch",), more)
    assert (first_problem((name,), "pytest", SimpleNamespace(step=method)) == "") == fits


@pytest.fixture
def gated(monkeypatch):
    """A library that lacks a name. Importing its adapter would fail."""
    module = ModuleType("coach")
    module.__version__ = "9.1"
    module.Trainer = type("Trainer", (), {"fit": lambda _: "trained"})
    monkeypatch.setitem(sys.modules, "coach", module)

    def end(error, *_):
        raise SystemExit(error)

    monkeypatch.setattr(trainer_gate, "end_after_failure", end)
    notes = []
    run = SimpleNamespace(note=notes.append, checkpoint=None, trainer="", session=SimpleNamespace(world=None))
    library = TrainerLibrary("Coach", "coach", "coach", "fit", "none:Such", (LibraryName("trainer._loop"),), "Coach 9")
    return TrainerGate(library, lambda: run), module, run, notes


def test_a_library_that_lacks_a_name_trains_with_one_note(gated):
    gate, module, run, notes = gated
    gate.install(module)
    assert [module.Trainer().fit() for _ in range(2)] == ["trained"] * 2
    gate.check_installed(run)
    (note,) = notes
    assert note.startswith("coach 9.1 has no trainer._loop, so the script runs as a plain loop")
    assert note.endswith("Install Coach 9, or a newer hpctrain")


def test_a_trainer_that_has_moved_gets_a_note(gated):
    gate, _, run, notes = gated
    gate.install(ModuleType("coach"))
    gate.check_installed(run)
    assert "coach 9.1 has no coach.Trainer.fit" in notes[0]


@pytest.mark.parametrize("has_moved", [False, True])
@pytest.mark.parametrize("earlier_trainer", ["", "Other"])
def test_a_saved_training_does_not_begin_again(gated, has_moved, earlier_trainer):
    gate, module, run, _ = gated
    run.checkpoint = SimpleNamespace(path="step-4", state={"trainer": "Coach"})
    run.trainer = earlier_trainer
    if not has_moved:
        gate.install(module)
    start = partial(gate.check_installed, run) if has_moved else module.Trainer().fit
    with pytest.raises(SystemExit, match=r"step-4 cannot be resumed: coach 9\.1 has no") as ending:
        start()
    assert isinstance(ending.value.code, SettingsError)
