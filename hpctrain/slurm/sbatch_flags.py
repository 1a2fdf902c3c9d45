"""Lets `submit` take the usual flags of sbatch with their meanings, or name its own in their place.

They are not options of the parser, whose own options would then lose their abbreviations.
"""

from __future__ import annotations

import re
from collections.abc import Iterator, Sequence

from hpctrain.errors import InputError

_SAME_MEANING = {
    "-N": "--nodes",
    "-t": "--time",
    "-p": "--partition",
    "-A": "--account",
    "-a": "--array",
    "-d": "--dependency",
    "--ntasks-per-node": "--ranks-per-node",
    "--tasks-per-node": "--ranks-per-node",
    "--mail-user": "--mail",
}
_SHORT_NAMES = {"-q": "--qos", "-C": "--constraint", "-w": "--nodelist", "-x": "--exclude", "-b": "--begin"}
_PASSED_ON = {
    *_SHORT_NAMES.values(),
    *("--mem", "--mem-per-cpu", "--mem-per-gpu", "--reservation", "--comment", "--mail-type", "--time-min", "--tmp"),
    *("--hint", "--licenses", "--switches", "--core-spec"),
}
_WITHOUT_VALUE = {"--exclusive", "--no-requeue", "--hold", "--nice"}  # a value, if any, follows "="
_GPUS = "--gpus-per-node N, for the GPUs of each node"
_OURS = {
    ("-n", "--ntasks"): "--nodes N and --ranks-per-node N",
    ("-c", "--cpus-per-task"): "--cores-per-rank N",
    ("-G", "--gres", "--gpus-per-task"): _GPUS,
    ("-J", "--job-name"): "the setting run.name=NAME",
    ("-o", "--output", "-e", "--error"): "the setting run.dir=FOLDER, in which the log lies",
    ("-D", "--chdir"): "cd, because the job runs in the directory in which you submit it",
    ("--wrap",): "-- SCRIPT.py ARGUMENTS at the end",
    ("-W", "--wait"): "--follow",
    ("--test-only",): "--dry-run",
    ("--export",): "export NAME=VALUE before this command, or the setup lines of a site",
    ("--signal",): "--warn-seconds N",
}
_FLAG = re.compile(r"(--[\w-]+)(?:=(.*))?|(-[A-Za-z])(\S.*)?", re.DOTALL)


def with_our_flags(words: Sequence[str]) -> list[str]:
    """Return the arguments of `submit` without sbatch's spellings. Raises InputError."""
    translated: list[str] = []
    rest = iter(words)
    for word in rest:
        name, value = _split(word)
        name = _SHORT_NAMES.get(name, name)
        if " " in word and translated and _split(translated[-1])[1] is None and translated[-1].startswith("--"):
            translated.append(word)  # the value of one of our flags, as in --option "--comment=my run"
        elif name in _SAME_MEANING:
            translated.append(f"{_SAME_MEANING[name]}={_value(word, value, rest)}")
        elif name in _PASSED_ON:
            translated.append(f"--option={name}={_value(word, value, rest)}")
        elif name in _WITHOUT_VALUE:
            translated.append(f"--option={word}")
        elif ours := next((ours for names, ours in _OURS.items() if name in names), ""):
            raise InputError(f"{name} is a flag of sbatch: use {ours}")
        else:
            translated.append(word)
    return translated


def check_total_gpus(words: Sequence[str], gpus_per_node: int | None, num_nodes: int) -> None:
    """Raise InputError if `--gpus`, which the parser takes for `--gpus-per-node`, means another number to sbatch."""
    if gpus_per_node and num_nodes > 1 and any(_split(word)[0] == "--gpus" for word in words):
        share, left = divmod(gpus_per_node, num_nodes)
        example = "" if left else f", as in --gpus-per-node {share}"
        raise InputError(
            f"--gpus {gpus_per_node} could mean the GPUs of all {num_nodes} nodes, as for sbatch, or those of each: "
            f"use {_GPUS}{example}"
        )


def _split(word: str) -> tuple[str, str | None]:
    """The name of a flag, and the value in the same word; no name for any other word."""
    found = _FLAG.fullmatch(word)
    if not found:
        return "", None
    return (found[1], found[2]) if found[1] else (found[3], found[4])


def _value(word: str, value: str | None, rest: Iterator[str]) -> str:
    value = next(rest, None) if value is None else value
    if value is None or value.startswith("--"):
        raise InputError(f"{word} needs a value")
    return value
