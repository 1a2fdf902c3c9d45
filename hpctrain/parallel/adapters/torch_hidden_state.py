"""What `optimizer.state` has instead of state that is not on this rank, or is in the place of one process's."""

from __future__ import annotations

from collections import OrderedDict, defaultdict
from collections.abc import Mapping
from typing import Any, NoReturn

from hpctrain.errors import ModelError


class WholeOptimizerState(defaultdict[Any, Any]):
    """`optimizer.state` while it stands for that of one process: the hooks of hpctrain then do nothing."""


class HiddenState(dict[str, Any]):
    """`optimizer.state[parameter]`, if other ranks have some of it. It can be replaced or deleted, but not used."""

    def _refuse(self, *_: Any, **__: Any) -> NoReturn:
        raise ModelError(
            "optimizer.state: other ranks have some or all of the state of this parameter. To read or change it, call "
            "state = hpctrain.state_dict(model, optimizer) and hpctrain.load_state_dict(model, optimizer, state) on "
            "all ranks; to reset it, use optimizer.state.pop(parameter)"
        )

    __contains__ = __delitem__ = __eq__ = __getitem__ = __iter__ = __len__ = __setitem__ = _refuse
    clear = copy = get = items = keys = pop = popitem = setdefault = update = values = _refuse

    def __repr__(self) -> str:
        return "<on other ranks>"

    def __deepcopy__(self, memo: object) -> HiddenState:
        return HiddenState()

    def __reduce_ex__(self, protocol: object) -> tuple[Any, ...]:
        """Ranks that save their own files have no state in them."""
        return OrderedDict, ()


def visible(values: Any) -> Any:
    """An entry of `optimizer.state`; empty if it is hidden, or is no dict, as after `state[parameter] = 0`."""
    return values if isinstance(values, Mapping) and not isinstance(values, HiddenState) else {}
