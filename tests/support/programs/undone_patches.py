"""Checks on two ranks that `hpctrain.close` undoes the changes to torch."""

import pytest
import torch
from torch.optim.optimizer import _global_optimizer_pre_hooks

import hpctrain
from hpctrain.errors import ModelError
from hpctrain.torch_support import internals, patches


def state_of_torch():
    kernel = torch._C._dispatch_has_kernel_for_dispatch_key("aten::_has_compatible_shallow_copy_type", "AutogradCPU")
    lists = _global_optimizer_pre_hooks, internals.types_of_clipping, internals.types_of_optimizers
    private = torch.amp.GradScaler._check_scale_growth_tracker, torch._functorch.eager_transforms._wrap_tensor_for_grad
    return torch.tensor, torch.as_tensor, torch.asarray, *private, kernel, *map(list, lists)


def trained(**settings):
    model = torch.nn.Sequential(torch.nn.Linear(2, 2), torch.nn.Linear(2, 2))
    model, optimizer = hpctrain.distribute(model, torch.optim.SGD(model.parameters()), **settings)
    hpctrain.forward_backward(model, torch.nn.MSELoss(reduction="sum"), torch.ones(4, 2), torch.ones(4, 2))
    optimizer.step()
    return model


plain = trained()
assert patches.applied() == [patches.OPTIMIZER_HOOK]
hpctrain.close(plain)
assert not _global_optimizer_pre_hooks
before = state_of_torch()

split = {
    "tensor": 2,
    "placements": {"0": hpctrain.column(), "1": hpctrain.row()},
    "example_inputs": (torch.ones(2, 2),),
}
for settings in (split, {"pipeline": 2}):  # the patches come back for each
    plain, divided = trained(), trained(**settings)
    hpctrain.close(plain)
    assert torch.tensor is not before[0]
    with pytest.raises(ModelError, match=r"other\.data = "):
        torch.ones(2, 2).data = divided[1 - hpctrain.init().rank].weight
    hpctrain.close(divided)
    assert state_of_torch() == before, patches.applied()

model = trained(read_gradients=False)
kept = model[0].weight.grad
hpctrain.close(model)
assert patches.CONSTRUCTORS in patches.applied()
del kept

model, ours = trained(read_gradients=False), torch.tensor
torch.tensor = of_another_library = lambda *args, **kwargs: ours(*args, **kwargs)
hpctrain.close(model)
assert state_of_torch() == (of_another_library, *before[1:])
assert torch.tensor([1, 2]).tolist() == [1, 2]
