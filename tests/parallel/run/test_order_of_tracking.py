"""A distributed model and its optimizer are saved under one of their names, whichever is tracked first at a resume."""

import pytest
import torch

import hpctrain

ORDERS = {
    "model, optimizer": [("model", "optimizer")],
    "optimizer, model": [("optimizer", "model")],
    "model; optimizer": [("model",), ("optimizer",)],
    "optimizer; model": [("optimizer",), ("model",)],
}


def train(folder, calls, num_steps):
    torch.manual_seed(0)
    model, other = torch.nn.Linear(4, 1), torch.nn.Linear(1, 1)
    objects = {"model": model, "optimizer": torch.optim.Adam(model.parameters(), 0.1), "other": other}
    with hpctrain.Run("order", "run.curves=false", "run.progress=lines", dir=folder) as run:
        hpctrain.distribute(model, objects["optimizer"], group=run.world)
        hpctrain.distribute(other, torch.optim.SGD(other.parameters()), group=run.world)
        for names in calls:
            run.track(**{name: objects[name] for name in names})
        for _ in run.steps(num_steps):
            objects["optimizer"].zero_grad()
            (model(torch.ones(2, 4)) - 5).square().mean().backward()
            objects["optimizer"].step()
            run.step()
    hpctrain.close(model)
    hpctrain.close(other)
    return model.state_dict()


@pytest.mark.most_ranks(2)
@pytest.mark.parametrize(
    ("first", "second"),
    [
        ("model, optimizer", "optimizer, model"),
        ("model, optimizer", "optimizer; model"),
        ("optimizer; model", "model; optimizer"),
    ],
)
def test_another_order_resumes_exactly(folder, capsys, first, second):
    expected = train(folder / "whole", ORDERS[first], 6)
    train(folder / "parts", ORDERS[first], 2)
    train(folder / "parts", ORDERS[second], 4)
    torch.testing.assert_close(train(folder / "parts", ORDERS[first], 6), expected, rtol=0, atol=0)
    assert "not in the checkpoint" not in "".join(capsys.readouterr())


@pytest.mark.most_ranks(1)
def test_a_new_model_before_the_saved_one_gets_its_note(folder, capsys):
    train(folder, [("model",)], 2)
    train(folder, [("other",), ("model",)], 4)
    assert "".join(capsys.readouterr()).count("note: other is not in the checkpoint") == 1
