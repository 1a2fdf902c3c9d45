"""Rules that keep torch's private names in `torch_support/internals.py`, and changes to torch in `patches.py`."""

from __future__ import annotations

import ast
import re
from collections.abc import Iterator

from codebase import Codebase, Module
from hpctrain.torch_support import internals

PATCHES = "hpctrain.torch_support.patches"
DOOR = {f"hpctrain.torch_support.{name}" for name in ("internals", "substitutes", "torch_frames", "torch_layer_kinds")}
OF_PYTHON = {"_replace", "_asdict", "_fields", "_make", "_getframe", "_exit", "_DummyThread", "_run_exitfuncs"}
OF_TRANSFORMERS = {"_model_mapping", "_keys_to_ignore_on_save", "_inner_training_loop", "_eval_dataloaders"}
OF_TRANSFORMERS |= {"_keep_in_fp32_modules", "_keep_in_fp32_modules_strict", "_attn_implementation"}
PRIVATE = re.compile(r"_[A-Za-z]")
CHANGING = re.compile(r"append|extend|insert|update|setdefault|pop|remove|clear|Library|register_\w+|add_safe_globals")
OF_LIGHTNING = {
    "_Metadata",
    "_ResultMetric",
    "_Sync",
    "_callback_metrics",
    "_checkpoint_connector",
    "_ckpt_path",
    "_combined_loader",
    "_consumed",
    "_data_fetcher",
    "_iterator",
    "_loaded_checkpoint",
    "_logger_connector",
    "_num_ready_batches_reached",
    "_should_accumulate",
    "_should_check_val_fx",
    "_should_reload_train_dl",
}


def private_names_of_torch_are_in_one_table(codebase: Codebase) -> Iterator[str]:
    """In a file that works with torch, an attribute with an underscore is ours, or `internals` lists it."""
    listed = {name for names in internals.NOT_RISKY.values() for name in names}
    listed |= {re.split("[.:]", entry.path)[-1] for entry in internals.NAMES.values() if entry.in_place}
    known = listed | OF_PYTHON | OF_TRANSFORMERS | OF_LIGHTNING
    known |= {name for module in codebase.modules for name in _defined(module)}
    advice = "belongs in the table of torch_support/internals.py"
    for module in _with_torch(codebase):
        if module.name in DOOR:
            continue
        for imported in module.imports:
            if re.match(r"torch\b.*\._[A-Za-z]|dis\b|sys\.getrefcount", imported.target):
                yield f"{module.name}:{imported.line}: {imported.target} {advice}"
        roots = _names_of_torch(module)
        for node in module.nodes:
            match node:
                case ast.Attribute(value=ast.Name(id="internals"), attr=name):
                    if name not in internals.NAMES and name not in vars(internals):
                        yield f"{module.name}:{node.lineno}: {name} {advice}"
                case (
                    ast.Attribute(value=owner, attr=name)
                    | ast.Call(func=ast.Name(id="getattr" | "hasattr"), args=[owner, ast.Constant(value=str(name)), *_])
                ) if PRIVATE.match(name) or name == "getrefcount":
                    if name not in (listed if _root(owner) in roots else known):
                        yield f"{module.name}:{node.lineno}: {name} {advice}"


def torch_is_changed_in_one_file(codebase: Codebase) -> Iterator[str]:
    """Only `patches.py` assigns to something of torch, adds to its tables, or registers a global hook."""
    for module in _with_torch(codebase):
        if module.name == PATCHES:
            continue
        roots = _names_of_torch(module)
        for node in module.nodes:
            match node:
                case ast.Attribute(ctx=ast.Store() | ast.Del()) | ast.Subscript(ctx=ast.Store() | ast.Del()):
                    changed = node
                case ast.Call(func=ast.Name(id="setattr" | "delattr"), args=[owner, *_]):
                    changed = owner
                case ast.Call(func=ast.Attribute(attr=name) | ast.Name(id=name)) if CHANGING.fullmatch(name):
                    changed = node.func
                case _:
                    continue
            if _root(changed) in roots:
                yield f"{module.name}:{node.lineno}: {ast.unparse(changed)} changes torch: do that in {PATCHES}"


def _with_torch(codebase: Codebase) -> Iterator[Module]:
    for module in codebase.modules:
        if "torch" in module.name or any("torch" in imported.target for imported in module.imports):
            yield module


def _names_of_torch(module: Module) -> set[str]:
    """The variables through which a file reaches torch's modules and classes."""
    return {"torch", "internals"} | {
        imported.name for imported in module.imports if re.match(r"torch\b", imported.target)
    }


def _root(node: ast.AST) -> str | None:
    """The variable with which an expression such as `vars(a.b)["c"].d` begins."""
    match node:
        case ast.Name(id=name):
            return name
        case ast.Attribute(value=inner) | ast.Subscript(value=inner) | ast.Call(func=ast.Name(id="vars"), args=[inner]):
            return _root(inner)
    return None


def _defined(module: Module) -> Iterator[str]:
    for node in module.nodes:
        match node:
            case (
                ast.FunctionDef(name=name)
                | ast.Name(id=name, ctx=ast.Store())
                | ast.Attribute(value=ast.Name(id="self"), attr=name, ctx=ast.Store())
                | ast.Subscript(value=ast.Attribute(attr="__dict__"), slice=ast.Constant(value=name), ctx=ast.Store())
            ):
                yield name
