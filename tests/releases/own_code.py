"""A user's model, task and loop, whose runs the fixtures of releases hold. A change of them spoils those runs."""

import torch

import hpctrain


def network(input_shape, num_outputs):
    layers = torch.nn.Linear(input_shape[0], 4), torch.nn.BatchNorm1d(4), torch.nn.Dropout(0.2), torch.nn.Tanh()
    return torch.nn.Sequential(*layers, torch.nn.Linear(4, num_outputs))


def samples():
    inputs = torch.arange(48.0, dtype=torch.float64).sin().reshape(24, 2)
    return torch.utils.data.TensorDataset(inputs, inputs.prod(1, keepdim=True))


class Product(hpctrain.Task):
    def model(self):
        return network((2,), 1)

    def datasets(self):
        return samples(), samples()

    def inputs(self, batch):
        return batch[0]

    def loss(self, outputs, batch):
        return (outputs - batch[1]).square().sum(1)


def loop(num_steps, *settings):
    with hpctrain.Run("loop", "run.curves=false", "run.resume=auto", *settings) as run:
        torch.manual_seed(0)
        model = network((2,), 1).double()
        model, optimizer = hpctrain.distribute(model, torch.optim.SGD(model.parameters(), lr=0.05, momentum=0.9))
        scheduler = torch.optim.lr_scheduler.ExponentialLR(optimizer, 0.9)
        loader = run.loader(samples(), batch_size=6)
        run.track(model=model, optimizer=optimizer, scheduler=scheduler)
        for _ in run.epochs(num_steps // 4):
            for inputs, targets in loader:
                optimizer.zero_grad()
                loss = run.mean((model(inputs) - targets) ** 2)
                loss.backward()
                optimizer.step()
                scheduler.step()
                run.step(loss=loss)
