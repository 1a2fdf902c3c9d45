"""`hpctrain.nn.tree` in torch. Imported only if torch is used."""

from __future__ import annotations

import torch


class TreeLSTM(torch.nn.Module):
    """Long short-term memory over trees; see `hpctrain.nn.tree`. The weights are not initialised."""

    def __init__(self, num_kinds: int, width: int, dtype: torch.dtype) -> None:
        super().__init__()
        self.weight_ih_l0 = torch.nn.Parameter(torch.empty(4 * width, num_kinds, dtype=dtype))
        self.weight_hh_l0 = torch.nn.Parameter(torch.empty(4 * width, width, dtype=dtype))

    def forward(self, x: torch.Tensor) -> torch.Tensor:
        """From trees (n, size, 2) int64 to the outputs of their roots, (n, width)."""
        width = self.weight_hh_l0.shape[1]
        inner, of_keep = self.weight_hh_l0[: 3 * width], self.weight_hh_l0[3 * width :]
        levels = _levels(x)
        hidden = state = self.weight_hh_l0.new_zeros(0, width)
        parents = torch.empty(0, dtype=torch.int64, device=x.device)
        for kinds, own_parents in reversed(levels):
            of_kind = self.weight_ih_l0.T[kinds]
            nothing = hidden.new_zeros(len(kinds), width)
            keep = torch.sigmoid(of_kind[parents, 3 * width :] + hidden @ of_keep.T)
            sums = of_kind[:, : 3 * width] + nothing.index_add(0, parents, hidden) @ inner.T
            enter, leave, candidate = sums.view(-1, 3, width).unbind(1)
            state = torch.sigmoid(enter) * torch.tanh(candidate) + nothing.index_add(0, parents, keep * state)
            hidden, parents = torch.sigmoid(leave) * torch.tanh(state), own_parents
        return hidden


def _levels(trees: torch.Tensor) -> list[tuple[torch.Tensor, torch.Tensor]]:
    """From the roots down, the kinds of the nodes of each level and the positions of their parents in the level
    above.
    """
    samples, size, _ = trees.shape
    rows = torch.arange(samples * size, device=trees.device)
    kinds, parents = trees[:, :, 0].reshape(-1), trees[:, :, 1].reshape(-1) + rows // size * size
    is_below = (kinds > 0) & (parents != rows)
    nodes, place, found = rows[rows % size == 0], torch.zeros_like(rows), []
    while len(nodes):
        found.append((kinds[nodes], place[parents[nodes]]))
        place[nodes] = torch.arange(len(nodes), device=trees.device)
        is_here = torch.zeros_like(is_below)
        is_here[nodes] = True
        nodes = rows[is_below & is_here[parents]]
    return found
