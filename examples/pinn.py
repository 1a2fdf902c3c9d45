"""A physics-informed network solves the heat equation: a task whose loss has derivatives of the model.

mpirun -n 2 python pinn.py training.epochs=100

u_t = 0.1 u_xx for x and t in [0, 1], with u = sin(pi x) at t = 0, and u = 0 at both ends.
"""

import sys

import torch
from torch import nn, pi

import hpctrain

DIFFUSIVITY = 0.1


def derivatives(values: torch.Tensor, points: torch.Tensor) -> tuple[torch.Tensor, ...]:
    """By x and by t, at each point."""
    return torch.autograd.grad(values.sum(), points, create_graph=True)[0].unbind(1)


class Heat(hpctrain.Task):
    """A sample is a point (x, t). There are no targets."""

    def model(self):
        return nn.Sequential(nn.Linear(2, 32), nn.Tanh(), nn.Linear(32, 32), nn.Tanh(), nn.Linear(32, 1))

    def datasets(self):
        points = torch.quasirandom.SobolEngine(2).draw(1200)
        return points[:1000], points[1000:]

    def step(self, model, batch):
        """Three terms, each with a value for each point."""
        points = batch.clone().requires_grad_()
        u_x, u_t = derivatives(model(points), points)
        u_xx, _ = derivatives(u_x, points)
        x, t = batch.unbind(1)
        at_start = model(torch.stack([x, 0 * t], 1))[:, 0]
        at_nearest_end = model(torch.stack([x.round(), t], 1))[:, 0]
        return {
            "equation": (u_t - DIFFUSIVITY * u_xx).square(),
            "initial": (at_start - torch.sin(pi * x)).square(),
            "boundary": at_nearest_end.square(),
        }

    def callbacks(self):
        return [ExactError()]


class ExactError(hpctrain.Callback):
    """Logs the largest difference from the exact solution, on a grid."""

    def on_evaluate(self, run, model, metrics):
        grid = torch.cartesian_prod(*[torch.linspace(0, 1, 21, device=run.device)] * 2)
        exact = torch.sin(pi * grid[:, 0]) * torch.exp(-DIFFUSIVITY * pi**2 * grid[:, 1])
        run.log(max_error=(hpctrain.predict(model, grid)[:, 0] - exact).abs().max())


if __name__ == "__main__":
    training = "training.epochs=30", "training.batch_size=100", "optimizer.name=adam", "optimizer.lr=0.01"
    hpctrain.fit(Heat(), "run.dir=runs/heat", "run.resume=auto", *training, "schedule.name=cosine", *sys.argv[1:])
