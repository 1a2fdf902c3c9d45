"""Small experiments for entries of `internals` that could change their behaviour without an error.

Each gets the value of its entry. None makes a backward pass or loads the compiler.
"""

from __future__ import annotations

import sys
from collections import OrderedDict
from collections.abc import Callable
from typing import Any

import torch


def passes(probe: Callable[[Any], bool], value: Any) -> bool:
    """Run a probe. Any exception is a failure."""
    try:
        with torch.inference_mode(False), torch.enable_grad():
            return probe(value)
    except Exception:
        return False


def counts_tensors_of_storage(count: Callable[[int], int]) -> bool:
    """The count rises while another tensor has the storage."""
    tensors = [torch.empty(1, device="cpu")]
    storage = tensors[0].untyped_storage()
    alone = count(storage._cdata)
    tensors.append(tensors[0].detach())
    shared = count(storage._cdata)
    tensors.pop()
    return shared > alone == count(storage._cdata)


def counts_uses_in_torch(count: Callable[[torch.Tensor], int]) -> bool:
    """The count rises while a tensor is the gradient of another."""
    weight, gradient = torch.empty(1, device="cpu"), torch.empty(1, device="cpu")
    alone = count(gradient)
    weight.grad = gradient
    shared = count(gradient)
    weight.grad = None
    return shared > alone == count(gradient)


def counts_references(count: Callable[[object], int]) -> bool:
    """The count rises while a local variable refers to a tensor."""
    tensors = [torch.empty(1, device="cpu")]
    alone = count(tensors[0])
    kept = tensors[0]
    shared = count(tensors[0])
    del kept
    return shared > alone == count(tensors[0])


def creates_scale(create: Callable[..., None]) -> bool:
    """A new GradScaler has no scale, and gets one."""
    scaler = torch.amp.GradScaler("cpu")
    before = scaler._scale
    create(scaler, torch.device(scaler._device))
    return before is None and scaler._scale is not None


def keeps_next_numbers(set_initial_seed: Callable[[int], None]) -> bool:
    """The generator reports the new seed, and draws what it would have drawn."""
    with torch.random.fork_rng(devices=[]):
        expected = torch.rand(4, device="cpu")
    with torch.random.fork_rng(devices=[]):
        seed = torch.initial_seed() ^ 1
        set_initial_seed(seed)
        return torch.initial_seed() == seed and torch.equal(torch.rand(4, device="cpu"), expected)


def multiplies_matrices(linear: Callable[..., torch.Tensor]) -> bool:
    """It computes `x @ weight.T + bias` for a weight in either order of memory."""
    x = torch.tensor([[1.0, 2.0]], dtype=torch.float32, device="cpu")
    weight, bias = x.new_tensor([[1, 2], [3, 4], [5, 6]]), x.new_tensor([10, 20, 30])
    weights = weight, weight.T.contiguous().T
    return all(linear(x, weight, bias, "none", [], "").tolist() == [[15, 31, 47]] for weight in weights)


def has_frame_actions(actions: Any) -> bool:
    """The actions SKIP and DEFAULT exist."""
    return hasattr(actions, "SKIP") and hasattr(actions, "DEFAULT")


def sees_strict_loading(loaded_by: Callable[..., Any]) -> bool:
    """`load_state_dict` itself asks a state for its keys, and its frame shows the module and `strict`."""
    module, seen = torch.nn.Module(), []

    class State(OrderedDict[str, Any]):
        def keys(self) -> Any:
            seen.append(loaded_by(sys._getframe(1)))
            return super().keys()

    module.load_state_dict(State(), strict=False)
    if module in seen:
        return False
    module.load_state_dict(State())
    return module in seen


def sees_attention(is_in_attention: Callable[[], bool]) -> bool:
    """The stack shows MultiheadAttention while it computes weights with a row for each head of each sample."""
    seen = []

    def save(tensor: torch.Tensor) -> None:
        if tensor.shape == (3 * 2, 5, 5):
            seen.append(is_in_attention())

    with torch.random.fork_rng(devices=[]), torch.autograd.graph.saved_tensors_hooks(save, lambda saved: saved):
        x = torch.zeros(5, 3, 2, device="cpu")
        torch.nn.MultiheadAttention(2, num_heads=2, dropout=0.5, device="cpu").forward(x, x, x)
    return bool(seen) and all(seen)


def sees_literals(is_literal: Callable[..., bool]) -> bool:
    """The bytecode tells `x / 3` from `x / count` with the same value."""

    class Operand:
        def __truediv__(self, number: int) -> bool:
            return is_literal(sys._getframe(1), number)

    x, count = Operand(), 3
    return [x / 3, x / -1, x / 3000, x / count, x / int("3")] == [True, True, True, False, False]


def sees_assignments(get_instructions: Callable[..., Any]) -> bool:
    """The bytecode shows assignments to attributes, items, global and outer variables, and `+=`."""
    source = "def f(x, outer):\n global name\n name = outer = x.attribute = 1\n x[0] += 1\n return lambda: outer"
    steps = [*get_instructions(compile(source, "<probe>", "exec").co_consts[0])]
    stores = {("STORE_GLOBAL", "name"), ("STORE_DEREF", "outer"), ("STORE_ATTR", "attribute"), ("STORE_SUBSCR", None)}
    return stores <= {(step.opname, step.argval) for step in steps} and any(step.argrepr == "+=" for step in steps)


def has_nccl_interface(group: Any) -> bool:
    """The class has the options that hpctrain sets, and reports errors. No GPU is used."""
    options = group.Options()
    has_options = all(hasattr(options, name) for name in ("_timeout", "global_ranks_in_group", "group_name"))
    return has_options and hasattr(group, "get_error")
