"""Rules for the source code. Each checks all modules, and yields a line for each violation.

docs/architecture.md explains them. List a new subpackage in MAY_IMPORT and in hpctrain/README.md.
"""

from __future__ import annotations

import ast
import re
from collections import defaultdict
from collections.abc import Callable, Iterator
from graphlib import CycleError, TopologicalSorter
from typing import get_args

from codebase import Codebase, Module
from core_rules import features_chosen_by
from hpctrain.job.settings import Parallel, Task

Rule = Callable[[Codebase], Iterator[str]]

# All may import BASE. MAY_IMPORT lists what else each subpackage may import. Imports for type checkers do not count.
# core_rules.py says which files of costs/, data/ and optim/ the core may use, and where it chooses a feature.
BASE = {"errors", "version", "base", "security", "migrations"}
COMMUNICATION = {"layout", "arrays", "comm", "collectives"}
REPLICAS = {*COMMUNICATION, "job", "torch_support", "parallel"}
RUNS = {*REPLICAS, "data", "launch", "resilience", "checkpoint", "run_dir", "run"}
MODELS = {"nn", "optim", "models", "assembly", "model_parallel", "sharding"}
JOBS = {*RUNS, *MODELS, "costs", "services", "checks", "train"}
MAY_IMPORT = {
    # The core
    "base": set(),
    "security": set(),
    "migrations": set(),
    "layout": set(),
    "job": {"layout"},
    "arrays": {"layout"},
    "comm": {"layout", "arrays"},
    "torch_support": {"layout", "arrays"},
    "collectives": {"layout", "arrays", "comm", "costs", "torch_support"},
    "checkpoint": {"layout", "arrays", "comm"},
    "resilience": {"layout", "comm"},
    "run_dir": {"job", "checkpoint"},
    "launch": {*COMMUNICATION, "torch_support", "job", "resilience", "run_dir"},
    "parallel": {*REPLICAS, "optim", "launch"},
    "run": RUNS,
    # Features that never communicate
    "costs": {"layout", "job", "compress"},
    "nn": {"layout", "arrays", "torch_support"},
    "optim": {"layout", "arrays", "torch_support", "job"},
    "compress": {"layout", "arrays"},
    "data": {"layout", "arrays"},
    "models": {"layout", "arrays", "nn", "torch_support", "assembly", "model_parallel"},
    # Features of `distribute`
    "nn_adapter": {"layout", "arrays", "collectives", "nn", "optim", "parallel"},
    "sharding": {*REPLICAS, "nn_adapter"},
    "strategies": {*REPLICAS, "nn_adapter", "sharding", "compress", "optim"},
    "assembly": {*REPLICAS, "data", "nn"},
    "model_parallel": {*REPLICAS, "data", "nn", "assembly", "sharding"},
    # Features of a run
    "privacy": {*COMMUNICATION, "job", "nn", "data", "torch_support"},
    "services": {*RUNS, "privacy"},
    "checks": RUNS,
    "adopt": {*RUNS, "services", "checks"},
    "train": JOBS,
    "inference": JOBS,
    "pretrained": {*JOBS, "inference"},
    "fields": {*JOBS, "inference"},
    "compat": {*COMMUNICATION, "torch_support", "optim", "checkpoint", "resilience", "launch"},
    # Commands
    "slurm": {"layout", "job", "run_dir", "launch"},
    "supervise": {"job", "comm", "resilience", "run_dir", "launch", "slurm"},
    "doctor": {"arrays", "comm", "collectives", "launch", "parallel", "run_dir", "run", "slurm"},
    "bench": {*COMMUNICATION, "job", "costs", "resilience", "launch"},
    "study": {*RUNS, "costs", "strategies", "slurm", "rehearsal"},
    "sweep": {"job", "checkpoint", "resilience", "run_dir", "launch", "slurm", "run", "train", "study", "supervise"},
    "rehearsal": {"checkpoint", "launch", "run_dir"},
    "preview": {"arrays", "job", "data", "launch", "run", "train"},
    "watch": {"job", "comm", "run_dir", "run"},
}
COMMAND_MAY_IMPORT = {"hpctrain.checkpoint.__main__": {"job", "launch", "run_dir"}}

# Slow to import, or not always installed. A module-level import stands only in a file named after the library
# (torch_engine.py), and such a file is itself imported inside functions.
HEAVY = {
    "torch",
    "cupy",
    "pyarrow",
    "h5py",
    "PIL",
    "fsspec",
    "rich",
    "matplotlib",
    "sklearn",
    "tensorboardX",
    "tensorflow",
    "mlflow",
    "wandb",
    "transformers",
    "peft",
    "lightning",
    "model_signing",
    "prometheus_client",
}

MPI_FILE = "hpctrain.comm.mpi"
ENVIRONMENT_FILE = "hpctrain.launch.environment"
STRATEGIES = {*get_args(Parallel.model_fields["strategy"].annotation)} - {"auto"}
DATA_PARALLELISM = ("hpctrain.parallel.data.", "hpctrain.strategies.", "hpctrain.sharding.")
OF_PARALLELISM = {"parallel", "nn_adapter", "assembly", "model_parallel", "sharding", "strategies"}
NAMING_STRATEGIES = {f"hpctrain.{name}" for name in ("job.strategies", "costs.strategy", "parallel.data.strategies")}
KINDS = {*get_args(Task.model_fields["kind"].annotation)} - {""}
TABLE_OF_KINDS = "hpctrain.train.tasks.kinds"
OTHER_MEANINGS = {"all_reduce", "central", "gossip"}  # that these names have too
OWN_GPUS = "hpctrain.collectives.device.own_gpus"  # reads what NCCL reads, also for a group without a launch
SNAPSHOT_HOOK = "hpctrain.slurm.snapshot_hook"  # runs before hpctrain can be imported
WITHOUT_TEXT_OF_USERS = {
    SNAPSHOT_HOOK,
    "hpctrain.doctor.mpi_probe",
    "hpctrain.job.composition_table",
    "hpctrain.compat.horovod.keras",
}
ADAPTERS = ("hpctrain.parallel.adapters.", "hpctrain.nn_adapter.")
WORDS_WITHOUT_MEANING = {"util", "utils", "helper", "helpers", "common", "misc"}
OF_WHOLE_JOBS = {  # the files outside job/ that may name `Job`
    *("__init__", "plan", "submit", "train.__main__", "train.run", "run.start.load"),  # start or describe one
    "run.start.loaded_job",  # holds one
    "train.torch_private_job",  # every setting may change a step that is replayed
    *("train.build_trainer", "train.build_model", "train.job_task"),  # give each component its sections
    "train.job_data",  # the same, and model, loss and privacy decide how targets are scaled
    *("train.tasks.built_in_task", "train.tasks.torch_user_task"),  # give each component its sections
    *("train.tasks.torch_factory_job", "train.tasks.torch_distribute_task"),  # the same
    *("train.batch_norm", "train.tasks.torch_batch_norm"),  # its batches, data, strategy and privacy decide
    *("train.preflight", "train.tasks.find_task", "train.forecast.memory_check"),  # check one, and name its settings
    *("train.forecast.workload", "train.tasks.torch_task_workload"),  # create its model
    *("inference.torch_restored_task", "inference.settings"),  # read one from its record
    "train.tasks.torch_task_model",  # its kind, batches, precision and mesh decide how the model is tried
    "train.tasks.torch_trained_task",  # creates it again
    "pretrained.torch_constant_weights",  # its model, precision and initial weights decide what checkpoints hold
    *("inference.file_data", "inference.file_inputs"),  # open new data for its model
    "pretrained.torch_export",  # creates its task again
    *("train.forecast.step_forecast", "costs.strategy_of"),  # forecast one
    *("train.forecast.choose_strategy", "train.forecast.strategy_candidates"),  # choose among several
    *("pretrained.torch_task", "pretrained.torch_causal_lm"),  # find the levers that fit one
    *("train.task_kind", "fields.torch_task"),  # are created for one
    "train.scores.score",  # finds the metrics that fit one
    *("preview.__main__", "preview.content"),  # open its data
    *("pretrained.memory.torch_peak", "pretrained.memory.torch_advice"),  # find one that fits a GPU
    "train.forecast.auto_strategy",  # times two of them
    *("launch.user_script", "study.runs.options"),  # load the part of one that a command line gives
    *(f"study.runs.{name}" for name in ("finished", "launch", "slurm_jobs", "study_plan", "target")),  # run several
    *("sweep.grid", "sweep.__main__"),  # check several
}
RELEASE = re.compile(r"(?<![\w.])(0\.0\.[12]|0\.[1-9]\.0|3835b1a|ef529ebf|161c021c)(?!\.?\w)")  # or its commit
OF_ARRAYS = {"nn", "optim"}  # classes for NumPy and CuPy, which torch files may have too


def subpackages_import_only_lower_ones(codebase: Codebase) -> Iterator[str]:
    """A subpackage imports only what MAY_IMPORT allows. Files directly in `hpctrain/` are commands: they import all."""
    for module in codebase.modules:
        if module.subpackage in {*MAY_IMPORT} - {"base"}:
            allowed = BASE | MAY_IMPORT[module.subpackage] | {module.subpackage}
            allowed |= COMMAND_MAY_IMPORT.get(module.name, set()) | features_chosen_by(module)
        elif module.subpackage in BASE:
            allowed = {module.subpackage, "errors", "base"}
        elif module.name.count(".") > 1 or (module.is_package and module.subpackage):
            yield f"{module.name}: the subpackage {module.subpackage} is not in MAY_IMPORT"
            continue
        else:
            continue
        for target, line in _imported_modules(codebase, module):
            if target.subpackage not in allowed:
                yield f"{module.name}:{line}: {module.subpackage} may not import {target.name}"


def imports_make_no_circle(codebase: Codebase) -> Iterator[str]:
    """No module imports itself, through however many others: not in a function, nor for type checkers."""
    graph = {}
    for module in codebase.modules:
        targets = (codebase.module_of(imported.target) for imported in module.imports_with_types)
        graph[module.name] = {target.name for target in targets if target}
    try:
        TopologicalSorter(graph).prepare()
    except CycleError as circle:
        yield f"a circle of imports: {' <- '.join(circle.args[1])}"


def folders_make_no_circle(codebase: Codebase) -> Iterator[str]:
    """Nor do folders of a subpackage import each other in a circle. Names in annotations do not count."""
    for subpackage in MAY_IMPORT:
        graph: defaultdict[str, set[str]] = defaultdict(set)
        for module in codebase.modules:
            for found in module.imports:
                target = codebase.module_of(found.target)
                if (
                    target is None
                    or not module.subpackage == target.subpackage == subpackage
                    or module.folder == target.folder
                ):
                    continue
                if module.is_package or found.name in {"", *module.names_used}:
                    graph[module.folder].add(target.folder)
        try:
            TopologicalSorter(graph).prepare()
        except CycleError as circle:
            yield f"a circle of folders in {subpackage}/: {' <- '.join(circle.args[1])}"


def mpi4py_is_imported_in_one_file(codebase: Codebase) -> Iterator[str]:
    """`comm/mpi.py` alone imports mpi4py, and is itself imported only inside functions."""
    for module in codebase.modules:
        for found in module.imports:
            if _top(found.target) == "mpi4py" and module.name != MPI_FILE:
                yield f"{module.name}:{found.line}: mpi4py is imported in {MPI_FILE} alone"
            target = codebase.module_of(found.target)
            if target is not None and target.name == MPI_FILE and not found.lazy:
                yield f"{module.name}:{found.line}: import {MPI_FILE} inside the function that needs it"


def heavy_libraries_are_imported_late(codebase: Codebase) -> Iterator[str]:
    """Who does not use torch does not wait for `import torch`; the same for all of HEAVY."""
    for module in codebase.modules:
        for found in module.imports:
            target = codebase.module_of(found.target)
            library = _top(found.target) if target is None else _library_of_file(target)
            loaded = _library_of_file(module)
            if library == "torch" and loaded in ("lightning", "transformers"):  # they have imported it
                continue
            if library in HEAVY and not found.lazy and library != loaded:
                yield f"{module.name}:{found.line}: import {found.target} inside the function that needs it"


def environment_is_read_in_one_file(codebase: Codebase) -> Iterator[str]:
    """Environment variables are read and set in `launch/environment.py` alone."""
    names = {"environ", "environb", "getenv", "putenv", "unsetenv"}
    for module in codebase.modules:
        if module.name in (ENVIRONMENT_FILE, OWN_GPUS, SNAPSHOT_HOOK):
            continue
        yield from (
            f"{module.name}:{found.line}: {found.target} belongs in {ENVIRONMENT_FILE}"
            for found in module.imports
            if found.target in {f"os.{name}" for name in names}
        )
        for node in module.nodes:
            match node:
                case ast.Attribute(value=ast.Name(id="os"), attr=attr) if attr in names:
                    yield f"{module.name}:{node.lineno}: os.{attr} belongs in {ENVIRONMENT_FILE}"


def output_is_printable(codebase: Codebase) -> Iterator[str]:
    """Output goes through `printable.say`, so that no name or path of a user acts on the terminal."""
    for module in codebase.modules:
        for node in module.nodes if module.name not in WITHOUT_TEXT_OF_USERS else ():
            match node:
                case ast.Name(id="print") | ast.Attribute(value=ast.Attribute(attr="stdout" | "stderr"), attr="write"):
                    yield f"{module.name}:{node.lineno}: print with hpctrain.base.printable.say"


def nothing_is_global(codebase: Codebase) -> Iterator[str]:
    """State is passed as an argument."""
    for module in codebase.modules:
        for node in module.nodes:
            if isinstance(node, ast.Global):
                yield f"{module.name}:{node.lineno}: global {', '.join(node.names)}"


def names_say_something(codebase: Codebase) -> Iterator[str]:
    """Where would one look for a thing in `utils`?"""
    for module in codebase.modules:
        if WORDS_WITHOUT_MEANING & set(module.stem.lower().split("_")):
            yield f"{module.name}: name the file after what it holds"


def class_names_are_unique(codebase: Codebase) -> Iterator[str]:
    """A search for a class finds one thing, and perhaps the same for torch, in a file named after it.

    `compat/` has the names of other libraries, and `job/sections/` those of tables.
    """
    places: defaultdict[str, list[Module]] = defaultdict(list)
    for module in codebase.modules:
        if module.subpackage != "compat" and not module.name.startswith("hpctrain.job.sections."):
            for node in module.tree.body:
                if isinstance(node, ast.ClassDef):
                    places[node.name].append(module)
    for name, modules in places.items():
        others = [its for its in modules if _library_of_file(its) != "torch"]
        is_pair = len(modules) == 2 and len(others) == 1
        if len(modules) > 1 and not (is_pair and (others[0].subpackage in OF_ARRAYS or others[0].stem[:3] == "nn_")):
            yield f"{name} is a class in {' and '.join(its.name for its in modules)}: give each a name of its own"


def a_world_of_one_is_no_special_case(codebase: Codebase) -> Iterator[str]:
    """In `parallel/` an axis of size 1 is a group of one; only a user's module is left unchanged by it."""
    for module in codebase.modules:
        if module.subpackage not in OF_PARALLELISM or module.stem in ("divide", "torch_user_module", "nn_blocks"):
            continue
        for node in module.nodes:
            if isinstance(node, ast.Compare):
                sides = [node.left, *node.comparators]
                if any(map(_is_one, sides)) and any(map(_is_size, sides)):
                    yield f"{module.name}:{node.lineno}: a world of one is not a special case: {ast.unparse(node)}"


def the_loop_names_no_strategy(codebase: Codebase) -> Iterator[str]:
    """`train/` runs any Plan: it holds no strategy's name, and imports none."""
    for module in codebase.modules:
        if module.subpackage != "train":
            continue
        for found in module.imports:
            target = codebase.module_of(found.target)
            if target is not None and target.name.startswith(DATA_PARALLELISM):
                yield f"{module.name}:{found.line}: {found.target} is for Plan.build to choose"
        for node in module.nodes:
            if isinstance(node, ast.Constant) and node.value in STRATEGIES:
                yield f'{module.name}:{node.lineno}: the strategy "{node.value}" is for Plan.build to choose'


def strategies_are_named_in_three_files(codebase: Codebase) -> Iterator[str]:
    """What a job must know of a strategy, what it sends and how it works: whoever adds one looks nowhere else."""
    for module in codebase.modules:
        if module.name == Parallel.__module__:  # the setting lists its values
            continue
        for node in module.nodes if module.name not in NAMING_STRATEGIES else ():
            if isinstance(node, ast.Constant) and node.value in STRATEGIES - OTHER_MEANINGS:
                yield f'{module.name}:{node.lineno}: what depends on "{node.value}" belongs in job/strategies.py'


def kinds_of_task_are_told_apart_in_the_table(codebase: Codebase) -> Iterator[str]:
    """Outside `job/` and the table, code asks `TaskKind` or `KindCommands`, so a new kind needs no branch."""
    for module in codebase.modules:
        for node in (
            module.nodes if module.subpackage not in ("job", "migrations") and module.name != TABLE_OF_KINDS else ()
        ):
            match node:
                case ast.Constant(value=str(name)) if name in KINDS:
                    yield f'{module.name}:{node.lineno}: what depends on "{name}" belongs in its task'
                case ast.Attribute(attr="is_tuning" | "forecasts_fields"):
                    yield f"{module.name}:{node.lineno}: declare what {node.attr} stands for in TaskKind"
                case ast.Attribute(value=owner, attr="kind") if _is_task(owner):
                    yield f"{module.name}:{node.lineno}: declare what task.kind stands for in TaskKind"


def calls_of_a_task_are_typed(codebase: Codebase) -> Iterator[str]:
    """Only `train/task.py` looks for the optional attributes that the manual names: a user may choose all others."""
    for module in codebase.modules:
        for node in module.nodes if module.name != "hpctrain.train.task" else ():
            match node:
                case ast.Call(func=ast.Name(id="getattr" | "hasattr"), args=[owner, ast.Constant(), *_]):
                    untyped = owner
                case ast.Call(func=ast.Name(id="cast"), args=[ast.Name(id="Any"), owner]):
                    untyped = owner
                case ast.AnnAssign(annotation=ast.Name(id="Any")):
                    untyped = node.target if _is_task(node.target) or node.value is None else node.value
                case ast.arg(arg=name, annotation=ast.Name(id="Any")):
                    untyped = ast.Name(name)
                case _:
                    continue
            if _is_task(untyped):
                yield f"{module.name}:{node.lineno}: declare what is asked of the task in Task or TaskKind"


def a_librarys_model_names_no_strategy(codebase: Codebase) -> Iterator[str]:
    """ADAPTERS ask the protocols of a Plan: they name no class that implements one, in whatever way."""
    strategies = {
        node.name
        for module in codebase.modules
        if module.name.startswith(DATA_PARALLELISM)
        for node in module.tree.body
        if isinstance(node, ast.ClassDef) and "Protocol" not in map(ast.unparse, node.bases)
    }
    for module in codebase.modules:
        if not module.name.startswith(ADAPTERS):
            continue
        for node in module.nodes:
            match node:
                case ast.Name(id=name) | ast.Attribute(attr=name) | ast.alias(name=name) | ast.Constant(value=name):
                    if name in strategies:
                        yield f"{module.name}:{node.lineno}: {name} is for Plan.build to choose: ask its protocol"


def components_take_their_own_settings(codebase: Codebase) -> Iterator[str]:
    """Outside `job/` only OF_WHOLE_JOBS name `Job`, also in annotations: a signature shows what a component reads."""
    for module in codebase.modules:
        if module.subpackage == "job" or (module.name.partition(".")[2] or "__init__") in OF_WHOLE_JOBS:
            continue
        for node in module.nodes:
            match node:
                case ast.alias(name="Job") | ast.Attribute(attr="Job"):
                    yield f"{module.name}:{node.lineno}: take sections of the settings or values, not the whole Job"


def releases_are_known_only_to_migrations(codebase: Codebase) -> Iterator[str]:
    """Code asks what the stored data have, and not who wrote them. So a new release changes only `migrations/`."""
    for module in codebase.modules:
        if module.subpackage not in ("migrations", "version"):
            for number, line in enumerate(module.source.splitlines(), 1):
                if release := RELEASE.search(line):
                    yield f"{module.name}:{number}: what depends on release {release[0]} belongs in migrations/"


def modules_say_what_they_are(codebase: Codebase) -> Iterator[str]:
    """Every module that holds code has a docstring."""
    for module in codebase.modules:
        if module.tree.body and not ast.get_docstring(module.tree):
            yield f"{module.name}: no docstring"


def _imported_modules(codebase: Codebase, module: Module) -> Iterator[tuple[Module, int]]:
    for found in module.imports:
        target = codebase.module_of(found.target)
        if target is not None:
            yield target, found.line


def _top(target: str) -> str:
    return target.partition(".")[0]


def _library_of_file(module: Module) -> str | None:
    """The heavy library that a file is named after: torch for torch.py and torch_engine.py."""
    first = module.stem.partition("_")[0]
    return next((library for library in HEAVY if library.lower() == first), None)


def _is_task(node: ast.expr) -> bool:
    name = node.attr if isinstance(node, ast.Attribute) else node.id if isinstance(node, ast.Name) else ""
    return name in {"task", "_task"}


def _is_one(node: ast.expr) -> bool:
    return isinstance(node, ast.Constant) and node.value == 1 and node.value is not True


def _is_size(node: ast.expr) -> bool:
    name = node.attr if isinstance(node, ast.Attribute) else node.id if isinstance(node, ast.Name) else ""
    return name in {"size", "world_size", "degree"} or name.endswith("_size")
