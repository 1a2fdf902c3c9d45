"""torch moves tensors to shared memory when another process gets them, as does a worker that is not forked."""

import pytest
import torch

import hpctrain

SETTINGS = [
    {},
    {"gradient_sync": "replicated"},
    {"shard": "optimizer"},
    {"precision": "bf16_mixed"},
    {"strategy": "parameter_server"},
]


def move(model, optimizer):
    model.share_memory()
    for state in optimizer.state.values():
        for value in dict.values(state):
            value.share_memory_()


def train(group, settings, moving_ranks):
    """Returns the weights, and the optimizer's state. Every rank has the same samples."""
    torch.manual_seed(0)
    model = torch.nn.Sequential(torch.nn.Linear(40, 70), torch.nn.Tanh(), torch.nn.Linear(70, 3))
    optimizer = torch.optim.Adam(model.parameters(), lr=1e-2)
    hpctrain.distribute(model, optimizer, group=group, **settings)
    inputs = torch.linspace(-1, 1, 240).reshape(6, 40)
    for step in range(6):
        if step in (0, 2) and group.rank in moving_ranks:
            move(model, optimizer)
        optimizer.zero_grad()
        model(inputs).float().square().mean().backward()
        if step == 4 and group.rank in moving_ranks:
            move(model, optimizer)
        optimizer.step()
    hpctrain.close(model)
    return model.state_dict(), optimizer.state_dict()["state"]


@pytest.mark.filterwarnings("error:this step ignores")
@pytest.mark.parametrize("who", ["rank 0", "every rank"])
@pytest.mark.parametrize("settings", SETTINGS, ids=lambda its: "-".join(map(str, its.values())) or "default")
def test_training_goes_on_after_torch_has_moved_its_tensors(nodes, settings, who):
    moved = train(nodes, settings, [0] if who == "rank 0" else range(nodes.size))
    torch.testing.assert_close(moved, train(nodes, settings, []), rtol=0, atol=0)
