"""Sparse gradients get one note, and a step of the optimizer may be compiled."""

import pytest
import torch

import hpctrain
from hpctrain.parallel.adapters.gradients import torch_sparse


@pytest.mark.parametrize("settings", [{}, {"shard": "gradients"}], ids=str)
@pytest.mark.filterwarnings("error")
def test_sparse_gradients_get_one_note(group, capsys, settings):
    torch_sparse._note_once.cache_clear()
    table = torch.nn.Embedding(5, 3, sparse=True)
    optimizer = torch.optim.SGD(table.parameters(), 0.1)
    hpctrain.distribute(table, optimizer, group=group, **settings)
    for _ in range(3):
        optimizer.zero_grad()
        table(torch.tensor([1, 2])).sum().backward()
        optimizer.step()
    hpctrain.close(table)
    assert capsys.readouterr().err.count("sparse gradients become dense") == (group.rank == 0)


def test_a_compiled_step_is_that_of_one_process(group):
    def trained(is_distributed):
        torch.manual_seed(0)
        model = torch.nn.Linear(4, 3).double()
        step = (optimizer := torch.optim.Adam(model.parameters(), 0.1)).step
        if is_distributed:
            hpctrain.distribute(model, optimizer, group=group)
            step = torch.compile(lambda: optimizer.step(), backend="eager")
        for _ in range(3):
            optimizer.zero_grad()
            model(torch.ones(2, 4).double()).square().sum().backward()
            step()
        if is_distributed:
            hpctrain.close(model)
        return model.state_dict()

    torch.testing.assert_close(trained(is_distributed=True), trained(is_distributed=False))
