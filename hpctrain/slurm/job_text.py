"""The text of a job file, which a batch script holds so that later edits do not change a waiting or requeued job."""

from __future__ import annotations

import re
from pathlib import Path

from hpctrain.base.text import read_text
from hpctrain.base.url import without_credentials
from hpctrain.errors import InputError

_MAX_BYTES = 2**15  # Linux allows 128 KiB for a variable or an argument, and quoting makes the text longer
# An option of a task or a store, also in a comment.
_SECRET_OPTION = re.compile(
    r"""(?i)(token(?![a-z])|secret|passw|credential|(api|access|account|private)[_-]?key|auth(orization)?(?![a-z]))"""
    r"""[\w-]*["']?\s*(=\s*["'{[]|[.\]])"""
)


def text_for_script(job: str) -> str:
    """The text of this job file. Raises InputError with the reason if a batch script must not hold it."""
    try:
        text = read_text(Path(job))
    except (OSError, ValueError) as error:
        raise InputError(f"it cannot be read: {error}") from None
    if (num_bytes := len(text.encode())) > _MAX_BYTES:
        raise InputError(f"it has {num_bytes} bytes, more than {_MAX_BYTES}")
    for number, line in enumerate(text.split("\n"), 1):
        if without_credentials(line) != line or _SECRET_OPTION.search(line):
            raise InputError(f"line {number} may contain credentials, and a batch script is printed and stored")
    return text
