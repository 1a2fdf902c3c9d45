"""A graph network of PyTorch Geometric learns a potential at each particle of a cloud: a loop with hpctrain.Run.

pip install torch-geometric
mpirun -n 2 python graphs.py

Graphs differ in size, and the loss is the mean over all nodes of the global batch.
"""

import torch
from torch import nn
from torch_geometric.data import Batch, Data
from torch_geometric.nn import EdgeConv

import hpctrain


def clouds(number: int, seed: int) -> list[Data]:
    """5 to 20 particles each. Those that are less than 0.5 apart are neighbours, and add to each other's potential."""
    generator, graphs = torch.Generator().manual_seed(seed), []
    for size in torch.randint(5, 21, (number,), generator=generator).tolist():
        positions = torch.rand(size, 2, generator=generator)
        distances = torch.cdist(positions, positions).fill_diagonal_(torch.inf)
        potential = (1 - 2 * distances).clamp(min=0).square().sum(1)
        graphs.append(Data(pos=positions, edge_index=(distances < 0.5).nonzero().T, y=potential))
    return graphs


class Potential(nn.Module):
    """One round of messages, and a number for each node."""

    def __init__(self) -> None:
        super().__init__()
        self.messages = EdgeConv(nn.Sequential(nn.Linear(4, 32), nn.SiLU(), nn.Linear(32, 16), nn.SiLU()), aggr="add")
        self.readout = nn.Linear(16, 1)

    def forward(self, graphs: Batch) -> torch.Tensor:
        return self.readout(self.messages(4 * graphs.pos - 2, graphs.edge_index))[:, 0]


if __name__ == "__main__":
    with hpctrain.Run("graphs", dir="runs/graphs") as run:
        model = Potential().to(run.device)
        optimizer = torch.optim.Adam(model.parameters(), lr=0.01)
        model, optimizer = hpctrain.distribute(model, optimizer)
        training = run.loader(clouds(257, seed=0), batch_size=16, collate_fn=Batch.from_data_list)
        validation = run.loader(clouds(50, seed=1), batch_size=16, shuffle=False, collate_fn=Batch.from_data_list)
        run.track(model=model, optimizer=optimizer)

        for _ in run.epochs(8):
            for graphs in training:
                graphs = graphs.to(run.device)
                optimizer.zero_grad()
                loss = run.mean((model(graphs) - graphs.y).square())  # a value for each node
                loss.backward()
                optimizer.step()
                run.step(loss=loss)

            squares = num_nodes = 0
            with torch.no_grad():
                for graphs in validation:
                    graphs = graphs.to(run.device)
                    squares += run.sum((model(graphs) - graphs.y).square())
                    num_nodes += run.sum(torch.ones_like(graphs.y))
            run.log(rmse=(squares / num_nodes) ** 0.5)
