"""Variables in paths that only a running job knows, such as $SLURM_TMPDIR."""

from __future__ import annotations

import os.path
import re

# Slurm's own anywhere; others only as the first folder of a path, since a dollar sign may mean something else.
_VARIABLE = re.compile(r"\$(SLURM_\w+|\{SLURM_\w+\})|(?:^|(?<==))\$([A-Za-z_]\w*|\{[A-Za-z_]\w*\})(?=/)", re.ASCII)


def has_variable(text: str) -> bool:
    """Whether `with_variables` would replace something, where the variable is set."""
    return bool(_VARIABLE.search(text)) and not os.path.lexists(text)


def with_variables(text: str) -> str:
    """A path, or an argument such as --data=PATH, with the values of the variables that are set."""
    if not has_variable(text):
        return text
    return _VARIABLE.sub(lambda found: os.path.expandvars(found[0]), text)
