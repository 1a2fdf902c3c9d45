"""The advice after a breakpoint: the supervisor's own command, with --debug."""

from __future__ import annotations

import re
import sys
from collections.abc import Sequence
from itertools import pairwise
from pathlib import Path

from hpctrain.base.printable import shell_line
from hpctrain.base.url import SECRET_NAME, without_credentials
from hpctrain.run_dir.run_dir import RunDir

_NAME = rf"(?:{SECRET_NAME}|key_command)[\w-]*"


def debug_advice(arguments: Sequence[str], rank: int, run_dir: RunDir | None) -> str:
    """The command starts from the newest checkpoint in `run_dir`."""
    words = [_without_secret(word, before) for before, word in pairwise(["", *arguments])]
    if run_dir and run_dir.has_checkpoint:
        end = words.index("--") if "--" in words else len(words)
        words.insert(end, f"run.resume={run_dir.checkpoints / max(run_dir.storage.names())}")
    command = shell_line([sys.executable, "-m", "hpctrain.supervise", "--debug", str(rank), *words])
    advice = "to debug it in a new run directory, paste this in the same environment (under Slurm, after salloc)."
    if "--" in words:
        advice += " If the script writes or deletes files of its own, give it another folder for them."
    if "***" in command:
        advice += " Replace *** by your secrets."
    return f"{advice}\n  {shell_line(['cd', str(Path.cwd())])} && {command}"


def _without_secret(word: str, before: str) -> str:
    if re.fullmatch(rf"(?i)-[\w.-]*{_NAME}", before) and not word.startswith("-"):
        return "***"
    return re.sub(rf"(?is)({_NAME} *=).*", r"\1***", without_credentials(word))
