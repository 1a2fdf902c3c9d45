"""What the kinds of `TensorPart`, and the domain axis, have in common in their rules for the functions of torch.

The names are those of `name_of`, without underscores around them. A kind adds the names that only it has a rule for.
"""

from __future__ import annotations

from collections.abc import Callable, Mapping
from typing import Any

# Each element of their results needs only the same element of each operand.
PRODUCTS = frozenset({"abs", "div", "mul", "neg", "pow", "square"})
ARITHMETIC = PRODUCTS | {
    *("add", "addcdiv", "addcmul", "clamp", "clamp_max", "clamp_min", "clip", "copy", "exp", "fill", "lerp", "log"),
    *("masked_fill", "nan_to_num", "rsub", "sign", "sqrt", "sub", "tanh", "zero"),
}
COMPARISONS = frozenset(
    {
        *("eq", "ge", "gt", "le", "lt", "ne", "isfinite", "isinf", "isnan", "maximum", "minimum"),
        *("logical_and", "logical_not", "logical_or"),
    }
)

# They change only the dtype or the device.
CONVERSIONS = frozenset({"bfloat16", "cpu", "cuda", "double", "float", "half", "to"})


def unroll_foreach(
    func: Callable[..., Any], args: tuple[Any, ...], kwargs: Mapping[str, Any], method: Callable[..., Any] | None = None
) -> Any:
    """Compute a `_foreach_` function for one tensor of its lists at a time.

    `method` does the same to single tensors. Without it, `func` gets lists of one tensor.
    """
    is_in_place = func.__name__.endswith("_")
    results = []
    for number in range(len(args[0])):
        if method:
            results.append(method(*(x[number] if isinstance(x, list | tuple) else x for x in args), **kwargs))
        else:
            of_one = func(*(x[number : number + 1] if _has_entries(x) else x for x in args), **kwargs)
            if not is_in_place:
                results.append(of_one[0])
    return args[0] if is_in_place else tuple(results)


def _has_entries(argument: Any) -> bool:
    """Whether it has one for each tensor: a list, or the 1-D tensor of factors that `_foreach_addcdiv_` takes."""
    return isinstance(argument, list | tuple) or getattr(argument, "ndim", 0) > 0
