"""The package follows the architecture rules, and each rule detects a violation."""

from __future__ import annotations

from pathlib import Path

import pytest

import core_rules
import rules
import torch_rules
from codebase import Codebase, Module

RULES = [
    core_rules.the_core_imports_no_feature,
    core_rules.checks_are_imported_only_when_used,
    rules.subpackages_import_only_lower_ones,
    rules.imports_make_no_circle,
    rules.folders_make_no_circle,
    rules.mpi4py_is_imported_in_one_file,
    rules.heavy_libraries_are_imported_late,
    rules.environment_is_read_in_one_file,
    rules.output_is_printable,
    rules.nothing_is_global,
    rules.names_say_something,
    rules.class_names_are_unique,
    rules.a_world_of_one_is_no_special_case,
    rules.the_loop_names_no_strategy,
    rules.strategies_are_named_in_three_files,
    rules.kinds_of_task_are_told_apart_in_the_table,
    rules.calls_of_a_task_are_typed,
    rules.a_librarys_model_names_no_strategy,
    rules.components_take_their_own_settings,
    rules.releases_are_known_only_to_migrations,
    rules.modules_say_what_they_are,
    torch_rules.private_names_of_torch_are_in_one_table,
    torch_rules.private_names_of_trainers_are_probed,
    torch_rules.torch_is_changed_in_one_file,
]


@pytest.fixture(scope="module")
def codebase(repository: Path) -> Codebase:
    return Codebase.at(repository / "hpctrain")


@pytest.mark.parametrize("rule", RULES, ids=lambda rule: rule.__name__)
def test_the_package_keeps_the_rule(rule: rules.Rule, codebase: Codebase) -> None:
    broken = list(rule(codebase))
    assert not broken, "\n" + "\n".join(broken)


def test_each_exception_of_the_core_is_needed(codebase: Codebase) -> None:
    assert list(core_rules.unused_exceptions(codebase)) == []


def test_the_rules_see_the_package(codebase: Codebase) -> None:
    """A walk that found nothing would keep every rule."""
    assert {"hpctrain", "hpctrain.errors", rules.MPI_FILE, rules.ENVIRONMENT_FILE} <= {m.name for m in codebase.modules}
    assert {module.subpackage for module in codebase.modules if module.name.count(".") > 1} == set(rules.MAY_IMPORT)


ADAPTER = "parallel.adapters.torch_trainable"
PRIVATE_NAMES = [
    "import torch\ntorch._C.DisableTorchFunction()",
    "import torch._dynamo",
    "from torch.nn.modules.batchnorm import _NormBase",
    "from torch.utils._pytree import tree_leaves",
    "tensor._use_count()",
    "getattr(optimizer, '_patch_step_function')",
    "internals.not_in_the_table()",
    "from sys import getrefcount",
    "import dis",
]
PATCHES = [
    "import torch\ntorch.tensor = ours",
    "import torch as t\nsetattr(t.optim.SGD, 'step', ours)",
    "from torch.amp import GradScaler\nGradScaler.step = ours",
    "from torch.distributed import distributed_c10d\nvars(distributed_c10d).update(Store=ours)",
    "internals.types_of_clipping.append(ours)",
    "internals.rendezvous_handlers['env'] = ours",
    "import torch\ntorch.library.Library('aten', 'IMPL')",
    "from torch.nn.modules.module import register_module_forward_hook\nregister_module_forward_hook(ours)",
]
GOSSIP = "from hpctrain.strategies.gossip import Gossip"
NAMES_OF_TRAINERS = [
    "trainer._accelerator_connector",
    "trainer._tr_loss",  # it is in the table of the other library
    "getattr(loop, '_restart_stage', None)",
    "FLAGS = ('fit_loop._resuming',)",
    "vars(metric).update(_cache=None)",
    "from lightning.pytorch.loops import _PredictionLoop",
]
PATCHES_OF_LIBRARIES = [
    "import transformers\ntransformers.Trainer.train = ours",
    "def wrap(owner: type, name):\n    setattr(owner, name, ours)",
    "loop = type(trainer.fit_loop)\nloop.done = ours",
    "loader = self._library.utilities.CombinedLoader\nloader.reset = ours",
]
BRANCHES_ON_THE_KIND = ["if job.task.kind: pass", "x = name == 'seq2seq'", "x = settings.is_tuning"]
UNTYPED_TASKS = [
    "hasattr(run.task.task, 'max_new_tokens')",
    "getattr(self._task, 'levers', ())",
    "cast(Any, task).pads",
    "task: Any = create()",
    "own: Any = data.task",
    "def f(task: Any): ...",
]
BAD = [
    *((torch_rules.private_names_of_trainers_are_probed, "adopt.lightning_fit", text) for text in NAMES_OF_TRAINERS),
    *((torch_rules.torch_is_changed_in_one_file, "adopt.lightning_fit", text) for text in PATCHES_OF_LIBRARIES),
    (torch_rules.torch_is_changed_in_one_file, "run.metric_objects", "library.Metric.reset = ours"),
    (core_rules.the_core_imports_no_feature, "parallel.plan", GOSSIP),
    (core_rules.the_core_imports_no_feature, "parallel.plan", f"def f():\n    {GOSSIP}"),
    (core_rules.the_core_imports_no_feature, "parallel.plan", f"if TYPE_CHECKING:\n    {GOSSIP}"),
    (core_rules.the_core_imports_no_feature, "parallel.plan", "import_module('hpctrain.strategies.gossip')"),
    (core_rules.checks_are_imported_only_when_used, "train.trainer", "import hpctrain.checks.script_checks"),
    (core_rules.the_core_imports_no_feature, "data.order", GOSSIP),
    (core_rules.the_core_imports_no_feature, "parallel.data.strategies", GOSSIP),
    (core_rules.the_core_imports_no_feature, "parallel.distribute", f"def f():\n    {GOSSIP}"),
    *((torch_rules.private_names_of_torch_are_in_one_table, ADAPTER, source) for source in PRIVATE_NAMES),
    *((torch_rules.torch_is_changed_in_one_file, ADAPTER, source) for source in PATCHES),
    (rules.components_take_their_own_settings, "train.trainer", "from hpctrain.job.settings import Job as Settings"),
    (rules.components_take_their_own_settings, "train.trainer", "def f(job: settings.Job): ..."),
    (rules.output_is_printable, "layout.blocks", "print(name)"),
    (rules.output_is_printable, "layout.blocks", "import sys\nsys.stderr.write(name)"),
    (rules.subpackages_import_only_lower_ones, "layout.blocks", "from hpctrain.comm import mpi"),
    (rules.subpackages_import_only_lower_ones, "layout.blocks", "def f():\n    from hpctrain.comm.mpi import world"),
    (rules.subpackages_import_only_lower_ones, "layout.blocks", "from ..comm import mpi"),
    (rules.subpackages_import_only_lower_ones, "layout.blocks", "import hpctrain.comm.mpi as m"),
    (rules.subpackages_import_only_lower_ones, "layout.blocks", "import_module('hpctrain.comm.mpi')"),
    (rules.subpackages_import_only_lower_ones, "layout.blocks", "from hpctrain import init"),
    (rules.subpackages_import_only_lower_ones, "attic.chest", "x = 1"),
    (rules.imports_make_no_circle, "comm.mpi", "from hpctrain.parallel.plan import Plan"),
    (rules.imports_make_no_circle, "comm.mpi", "if TYPE_CHECKING:\n    from hpctrain.parallel.plan import Plan"),
    (rules.imports_make_no_circle, "comm.mpi", "def f():\n    from hpctrain.parallel.plan import Plan"),
    (rules.imports_make_no_circle, "layout.blocks", "from hpctrain.layout import blocks"),
    (rules.class_names_are_unique, "data.open", "class NodeShards: ..."),
    (rules.class_names_are_unique, "models.torch_cnn", "class NodeShards: ..."),
    (rules.mpi4py_is_imported_in_one_file, "comm.solo", "from mpi4py import MPI"),
    (rules.mpi4py_is_imported_in_one_file, "comm.solo", "def f():\n    import mpi4py.MPI"),
    (rules.mpi4py_is_imported_in_one_file, "comm.solo", "from hpctrain.comm.mpi import world"),
    (rules.heavy_libraries_are_imported_late, "models.cnn", "import torch.nn as nn"),
    (rules.heavy_libraries_are_imported_late, "models.cnn", "class A:\n    from PIL import Image"),
    (rules.heavy_libraries_are_imported_late, "models.cupy_cnn", "import torch"),
    (rules.heavy_libraries_are_imported_late, "models.cnn", "from hpctrain.arrays.torch_arrays import TorchArrays"),
    (rules.environment_is_read_in_one_file, "comm.solo", "import os\nos.environ['A'] = 'b'"),
    (rules.environment_is_read_in_one_file, "comm.solo", "import os\nos.getenv('A')"),
    (rules.environment_is_read_in_one_file, "comm.solo", "from os import environ"),
    (rules.nothing_is_global, "comm.solo", "def f():\n    global world\n    world = 1"),
    (rules.releases_are_known_only_to_migrations, "run.run", "rows = 1  # as in 0.4.0"),
    (rules.names_say_something, "layout.utils", ""),
    (rules.names_say_something, "layout.block_helpers", ""),
    (rules.a_world_of_one_is_no_special_case, "parallel.plan", "def f(group):\n    return group.size > 1"),
    (rules.a_world_of_one_is_no_special_case, "parallel.plan", "if 1 == world_size: pass"),
    (rules.a_world_of_one_is_no_special_case, "parallel.plan", "x = 2 if not local_size != 1 else 3"),
    (rules.the_loop_names_no_strategy, "train.step", "if plan.name == 'central': pass"),
    (rules.the_loop_names_no_strategy, "train.step", "from hpctrain.parallel.data.gradient_sync.ring import Ring"),
    (rules.the_loop_names_no_strategy, "train.step", "from hpctrain.parallel.data.weight_partition import NodeShards"),
    (rules.a_librarys_model_names_no_strategy, ADAPTER, "from hpctrain.parallel.data.gradient_sync.ring import Ring"),
    (
        rules.a_librarys_model_names_no_strategy,
        ADAPTER,
        "if TYPE_CHECKING:\n    from ..weight_partition import NodeShards",
    ),
    (
        rules.a_librarys_model_names_no_strategy,
        ADAPTER,
        "from hpctrain.parallel.data import weight_partition\nweight_partition.NodeShards",
    ),
    (rules.a_librarys_model_names_no_strategy, ADAPTER, "type(plan.partition).__name__ == 'NodeShards'"),
    (rules.strategies_are_named_in_three_files, "job.composition", "x = job.parallel.strategy in ('hogwild',)"),
    *((rules.kinds_of_task_are_told_apart_in_the_table, "train.step", text) for text in BRANCHES_ON_THE_KIND),
    *((rules.calls_of_a_task_are_typed, "train.step", text) for text in UNTYPED_TASKS),
    (rules.modules_say_what_they_are, "layout.mesh", "x = 1"),
]


@pytest.mark.parametrize(("rule", "name", "source"), BAD)
def test_the_rule_can_be_broken(rule: rules.Rule, name: str, source: str) -> None:
    assert len(list(rule(codebase_with(name, source)))) == 1


@pytest.mark.parametrize(("use", "circles"), [("Plan()", 1), ("def f(plan: Plan) -> Plan: ...", 0)])
def test_folders_may_not_import_each_other(use: str, circles: int) -> None:
    """Though no module imports itself."""
    sources = {
        "plan": "from hpctrain.parallel.pipeline.messages import Messages\nclass Plan(Messages): ...",
        "pipeline.messages": "class Messages: ...",
        "pipeline.stage": f"from hpctrain.parallel.plan import Plan\n{use}",
    }
    codebase = Codebase([Module(f"hpctrain.parallel.{name}", source) for name, source in sources.items()])
    assert list(rules.imports_make_no_circle(codebase)) == []
    assert len(list(rules.folders_make_no_circle(codebase))) == circles


GOOD = [
    ("parallel.data.strategies", f"def f():\n    {GOSSIP}"),
    ("layout.blocks", "from typing import TYPE_CHECKING\nif TYPE_CHECKING:\n    from hpctrain.comm import mpi"),
    ("layout.blocks", "from hpctrain.errors import MeshError"),
    ("comm.solo", "def f():\n    from hpctrain.comm.mpi import world"),
    ("models.torch_cnn", "import torch\nfrom hpctrain.arrays import torch_arrays"),
    ("models.cnn", "def f():\n    import torch"),
    ("launch.environment", "import os\nos.environ['A'] = 'b'"),
    ("parallel.plan", "def f(group):\n    return len(group) > 1 and group.rank == 1 and group.size > 2"),
    ("train.step", "from hpctrain.parallel.plan import Plan\ndef f(group):\n    group.all_reduce(1)"),
    (ADAPTER, "from hpctrain.parallel.data.weight_partition import WeightPartition\nx = WeightPartition"),
    ("submit", "from hpctrain.parallel.plan import Plan"),
]


@pytest.mark.parametrize(("name", "source"), GOOD)
def test_the_rules_let_pass_what_is_right(name: str, source: str) -> None:
    codebase = codebase_with(name, f'"""What it is."""\n{source}')
    assert [line for rule in RULES for line in rule(codebase)] == []


def codebase_with(name: str, source: str) -> Codebase:
    """A small codebase, in which one module is replaced or added."""
    sources = {
        "errors": "",
        "layout.blocks": "",
        "arrays.torch_arrays": '"""Arrays."""\nimport torch',
        "comm.mpi": '"""MPI."""\nfrom mpi4py import MPI',
        "parallel.plan": '"""Plan."""\ndef f():\n    from hpctrain.comm.mpi import world',
        "parallel.data.weight_partition": '"""Parts."""\nclass WeightPartition(Protocol): ...\nclass NodeShards: ...',
        "parallel.data.gradient_sync.ring": '"""A ring."""\nclass Ring: ...',
        "strategies.gossip": '"""A feature."""\nclass Gossip: ...',
        "checks.script_checks": '"""Checks."""',
        name: source,
    }
    return Codebase(
        [Module("hpctrain", "", is_package=True), *(Module(f"hpctrain.{n}", s) for n, s in sources.items())]
    )
