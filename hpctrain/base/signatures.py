"""The signatures of the user's functions, whose annotations may name types that exist only for a type checker."""

from __future__ import annotations

import inspect
import sys
from collections.abc import Callable
from typing import Any


def signature_of(function: Callable[..., Any]) -> inspect.Signature:
    """As `inspect.signature`, which evaluates annotations from Python 3.14 on.

    If that fails, the annotations are texts, as they are after `from __future__ import annotations`.
    """
    if sys.version_info >= (3, 14):
        from annotationlib import Format

        try:
            return inspect.signature(function)
        except (NameError, AttributeError, TypeError):  # such as `np.Missing` or `"Node" | None`
            return inspect.signature(function, annotation_format=Format.STRING)
    return inspect.signature(function)
