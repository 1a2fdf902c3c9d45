"""Optimizers for NumPy and CuPy, equal to their torch.optim namesakes step by step, and learning-rate schedules.

optimizer = hpctrain.optim.Adam(model.named_parameters(), lr=1e-3)
"""

from __future__ import annotations

from hpctrain.base.lazy_names import lazy_getattr
from hpctrain.job.optimizers import OPTIMIZER_FACTS

_FILES = {name: file for file, name in (facts.array_class.split(":") for facts in OPTIMIZER_FACTS.values())}
_FILES["Optimizer"] = "optimizer"

__all__ = [*_FILES]
__getattr__ = lazy_getattr(__name__, _FILES)


def __dir__() -> list[str]:
    return __all__
