"""What to tell the user of a plain loop that has not been seen to resume: the argument that would make it."""

from __future__ import annotations

import ast
import glob
import re
import shlex
from collections.abc import Iterator, Sequence
from contextlib import suppress
from pathlib import Path

from hpctrain.errors import InputError
from hpctrain.launch.newest_placeholder import patterns_in
from hpctrain.launch.user_script import UserScript

_OF_FOLDER_SAVES = (".metadata", "random_states_0.pkl", "trainer_state.json", "_CHECKPOINT_METADATA")
_COUNTED = re.compile(r"(^|step|epoch|iter|iteration|checkpoint|ckpt|version)[_=-]?\d+$")
_NUMBER = re.compile(r"\d+(\.\d+)?")
_DATE_OR_TIME = re.compile(r"20\d\d-?\d\d-?\d\d([_T:-]?\d)*|\d\d[:-]\d\d[:-]\d\d")
_RESUMES = re.compile(r"resume|restore|ckpt|checkpoint")
_SAYS_HOW_TO_SAVE = re.compile(r"every|steps|interval|freq|keep|limit|save|out|ing\b|epoch|(ckpt|checkpoint)s?[_-]dir")
_PARSERS_OF_SIGNATURES = re.compile(r"\b(fire|jsonargparse|typer|tyro|HfArgumentParser)\b")


def resume_advice(script: UserScript, files: Sequence[Path], folder: Path) -> str:
    """`files`: the saves that it has written, from `saved_since`. `folder`: the one in which it was started."""
    if not files:
        return (
            "the script has saved nothing that hpctrain can find. Unless it saves elsewhere, its next start begins "
            "again: let it save more often than it is stopped"
        )
    save = newest_save(files, folder)
    if script.imports_hpctrain:  # it cannot have placeholders
        return (
            f"the script has saved {save}. Unless it loads that by itself, its next start begins again: let it load "
            "its newest save, or use hpctrain.Run (docs/own_loop.md)"
        )
    placeholder = f"{{newest:{pattern_of(save)}}}"
    if patterns := patterns_in(script.arguments):
        return f"the script has saved {save}, which {{newest:{patterns[0]}}} does not match: write {placeholder}"

    source, form = "", ""
    with suppress(InputError):
        source = ast.unparse(script.syntax())
        form = min(_resume_arguments(script.syntax(), source), key=lambda form: "resume" not in form, default="")
    if not form:
        return (
            f"the script has saved {save}. Unless it loads that by itself, its next start begins again: give it an "
            f"option that loads a save, and pass {shlex.quote(placeholder)} to that"
        )
    argument = shlex.quote(form.replace("PATTERN", pattern_of(save)))
    names = {word.partition("=")[0] for word in script.arguments}
    is_given = any(name in names for name in re.split(r"=|::|\}", form))
    remedy = f"write {argument} in place of that option" if is_given else f"add {argument} to its arguments"
    return f"the script has saved {save}. Unless it finds that by itself, its next start begins again: {remedy}"


def newest_save(files: Sequence[Path], folder: Path) -> Path:
    """The file or folder to resume from, relative to `folder` if it lies below. The best model is seldom that."""
    save = max(reversed(files), key=lambda file: not re.search("best|final", "/".join(file.parts[-2:])))
    has_siblings = sum(file.parent == save.parent for file in files) > 1
    is_counted = _COUNTED.search(save.parent.name) and not re.match("version", save.parent.name)
    if (is_counted and has_siblings) or any((save.parent / name).exists() for name in _OF_FOLDER_SAVES):
        save = save.parent
    return save.relative_to(folder) if save.is_relative_to(folder) else save


def pattern_of(save: Path) -> str:
    """One that also matches later saves, and those in the folders of later starts."""
    folders = [_DATE_OR_TIME.sub("*", glob.escape(part)) for part in save.parent.parts]
    folders[-2:] = [_NUMBER.sub("*", part) if _COUNTED.search(part) else part for part in folders[-2:]]
    suffix = save.suffix if save.suffix[1:2].isalpha() else ""  # the digit of .h5 is no counter
    return str(Path(*folders, _NUMBER.sub("*", glob.escape(save.name.removesuffix(suffix))) + suffix))


def _resume_arguments(syntax: ast.Module, source: str) -> Iterator[str]:
    """Those that the source suggests, with the word PATTERN."""
    for name in re.findall(r"(\w+) == 'resume'", source):
        yield f"--{name}={{newest:PATTERN::resume}}"
    has_signatures = _PARSERS_OF_SIGNATURES.search(source)
    for node in ast.walk(syntax):
        match node:
            case ast.Call(args=arguments):
                texts = [str(argument.value) for argument in arguments if isinstance(argument, ast.Constant)]
                is_flag = re.search("store_true|BooleanOptionalAction|is_flag", ast.unparse(node)) if texts else None
                for option in (text for text in texts if re.fullmatch(r"--[\w-]+", text) and _may_resume(text)):
                    yield f"{{newest:PATTERN::{option}}}" if is_flag else f"{option}={{newest:PATTERN}}"
            case ast.arg(arg=name) | ast.AnnAssign(target=ast.Name(id=name)) if has_signatures and _may_resume(name):
                yield f"--{name}={{newest:PATTERN}}"
    if "hydra" in source:
        for key in filter(_may_resume, re.findall(r"\b(?:cfg|config)\.([\w.]+)", source)):
            yield f"{key}={{newest:PATTERN}}"


def _may_resume(name: str) -> bool:
    return bool(_RESUMES.search(name)) and not _SAYS_HOW_TO_SAVE.search(name)
