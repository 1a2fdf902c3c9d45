"""The keyed dropout layers of torch, by the numbers with which compiled graphs name them."""

from __future__ import annotations

from typing import Any
from weakref import WeakValueDictionary

LAYERS_BY_HANDLE: WeakValueDictionary[int, Any] = WeakValueDictionary()
