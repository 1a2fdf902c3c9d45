from __future__ import annotations

import torch

from hpctrain.torch_support.torch_paused_hooks import PausedHooks


def test_a_hook_is_not_called_while_it_is_paused_and_then_has_its_old_place() -> None:
    weight, calls = torch.ones((), requires_grad=True), []
    node = torch.autograd.graph.get_gradient_edge(weight).node
    first, second, _ = (node.register_hook(lambda *_, name=name: calls.append(name)) for name in "abc")

    def called() -> str:
        calls.clear()
        (2 * weight).backward()
        return "".join(calls)

    second.remove()
    paused = PausedHooks()
    paused.pause([first, first, second])
    assert called() == "c"
    paused.resume()
    assert called() == "ac"
    first.remove()
    paused.resume()
    assert called() == "c"
