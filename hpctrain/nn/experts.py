"""A mixture of experts: several perceptrons, one of which is selected for each token.

Fedus et al. 2022, "Switch transformers: scaling to trillion parameter models with simple and efficient sparsity". A
router computes a score for each expert, and the best one computes the token; its output is scaled by its probability,
which gives the router a gradient.

An expert has a fixed number of places for the tokens of *one sample*, filled in order of position: later tokens find no
place, and skip the layer. So a sample gives the same result in any batch and on any number of ranks, and no token
depends on later ones.

Ranks may divide the experts, each with its own samples: tokens are then sent to the rank of their expert, and the
results are sent back. Shazeer et al. 2017, "Outrageously large neural networks: the sparsely-gated mixture-of-experts
layer", section 3.1; Lepikhin et al. 2021, "GShard".

    rank 0   tokens for experts  0 1 | 2 3   ──all-to-all──>   those of all ranks for 0 1   ──all-to-all──>   its own
    rank 1   tokens for experts  0 1 | 2 3                     those of all ranks for 2 3                     its own
"""

from __future__ import annotations

from collections.abc import Callable, Mapping, Sequence
from dataclasses import dataclass
from itertools import accumulate, pairwise
from math import ceil, prod
from typing import Any

from hpctrain.arrays.host_transfers import as_scalar
from hpctrain.arrays.long_sums import sum_over
from hpctrain.arrays.parts import new_array
from hpctrain.layout.blocks import block, blocks
from hpctrain.nn.activation import GELU
from hpctrain.nn.module import Array, ArrayModule, Module, Parameter, Saved
from hpctrain.nn.tensor_axis import Operator, keep_each

BALANCE = 0.01
"""Weight of the load-balancing loss of a sample, which is the number of experts times the sum over experts of (fraction
of tokens) x (mean probability): 1 if all experts get the same number of tokens (Fedus et al., section 2.2).
"""


def num_places(positions: int, num_experts: int, capacity: float) -> int:
    """Maximum number of a sample's tokens for one expert: `capacity` times an equal share."""
    return min(positions, ceil(capacity * positions / num_experts))


def shapes_of_perceptrons(width: int, num_experts: int) -> Mapping[str, tuple[int, ...]]:
    """The parameter shapes of this number of experts, by name; experts are the first axis of each."""
    return {
        "expansion_weight": (num_experts, 4 * width, width),
        "expansion_bias": (num_experts, 4 * width),
        "projection_weight": (num_experts, width, 4 * width),
        "projection_bias": (num_experts, width),
    }


@dataclass(frozen=True)
class ExpertAxis:
    """The ranks that divide the experts, at least one expert each; by default this rank has all.

    Attributes:
        rank: of this process on the axis.
        size: number of ranks.
        all_to_all: sends `arrays[q]` to every rank q, and returns the arrays received from each, flattened. All ranks.
            Its second argument has the lengths of the received arrays, if they are known.
    """

    rank: int = 0
    size: int = 1
    all_to_all: Callable[..., list[Any]] = keep_each

    def num_own(self, num_experts: int) -> int:
        """Number of experts of this rank."""
        return len(range(num_experts)[block(num_experts, self.size, self.rank)])

    def exchange(self, num_experts: int) -> tuple[Operator, Operator]:
        """The functions that send the tokens of one pass to their experts, and that return the results.

        From (experts, own tokens of each, width) to (own experts, tokens of all ranks for each, width).
        """
        if self.size == 1:
            return Operator(), Operator()
        its = _TokenExchange(self, num_experts)
        return Operator(its.to_experts, its.from_experts), Operator(its.from_experts, its.to_experts)


class _TokenExchange:
    """The exchanges of one pass. Each direction is the transpose of the other, so gradients use the opposite one."""

    def __init__(self, axis: ExpertAxis, num_experts: int) -> None:
        self._axis, self._experts = axis, blocks(num_experts, axis.size)
        self._rows: Sequence[slice] = ()  # the tokens of each rank, among those received here

    def to_experts(self, tokens: Any) -> Any:
        """The tokens of all ranks for each own expert, in rank order."""
        own, width = self._axis.num_own(len(tokens)), tokens.shape[-1]
        known = [own * width * (rows.stop - rows.start) for rows in self._rows]
        received = self._axis.all_to_all([tokens[cut] for cut in self._experts], known)
        ends = accumulate((len(its) // (own * width) for its in received), initial=0)
        self._rows = [slice(*ends_of) for ends_of in pairwise(ends)]
        together = new_array(tokens, (own, self._rows[-1].stop, width))
        for rows, array in zip(self._rows, received, strict=True):
            together[:, rows] = array.reshape(own, rows.stop - rows.start, width)
        return together

    def from_experts(self, answers: Any) -> Any:
        """Return to each rank the results for its tokens."""
        own, width = self._rows[self._axis.rank], answers.shape[-1]
        shapes = [(cut.stop - cut.start, own.stop - own.start, width) for cut in self._experts]
        received = self._axis.all_to_all([answers[:, rows] for rows in self._rows], [*map(prod, shapes)])
        result = new_array(answers, (self._experts[-1].stop, *shapes[0][1:]))
        for cut, shape, array in zip(self._experts, shapes, received, strict=True):
            result[cut] = array.reshape(shape)
        return result


class Experts(Module):
    """Perceptrons from `width` through 4 * width with GELU to `width`, one for each token. Weights are initially 0.

    Args:
        xp: numpy or cupy.
        width: length of a vector.
        num_experts: number of perceptrons.
        capacity: see `num_places`.
        dtype: of the weights.
        axis: the ranks that divide the experts. All of them must make each pass.

    Attributes:
        dropped: in the last forward pass, the fraction of a sample's tokens without a place, summed over samples.
        loss_scale: factor of the loss in the next backward pass; it also scales the load-balancing loss.
    """

    def __init__(
        self,
        xp: ArrayModule,
        width: int,
        num_experts: int,
        capacity: float,
        dtype: str = "float32",
        axis: ExpertAxis | None = None,
    ) -> None:
        super().__init__()
        self._axis = axis or ExpertAxis()
        self._xp, self._capacity, self._gelu = xp, capacity, GELU(xp)
        self.dropped, self.loss_scale = 0.0, 0.0  # not part of a loss by default
        own = shapes_of_perceptrons(width, self._axis.num_own(num_experts))
        shapes = {"router_weight": (num_experts, width), **own}
        self._parameters = {
            name: Parameter.zeros(xp, shape, dtype, is_table=name.endswith("bias")) for name, shape in shapes.items()
        }

    def named_parameters(self) -> list[tuple[str, Parameter]]:
        """The parameters of the router, (num_experts, width), and of the perceptrons on this rank."""
        return list(self._parameters.items())

    def _forward(self, x: Array) -> tuple[Array, Saved]:
        """(n, positions, width)."""
        xp, (router, *weights) = self._xp, (parameter.value for parameter in self._parameters.values())
        samples, positions, _ = x.shape
        scores = x @ router.T
        probabilities = xp.exp(scores - scores.max(axis=-1, keepdims=True))
        probabilities /= probabilities.sum(axis=-1, keepdims=True)
        num_experts = len(router)
        chosen = (probabilities.argmax(axis=-1)[:, :, None] == xp.arange(num_experts)).astype(x.dtype)
        # Each token's place at its expert, from 0: the number of earlier tokens for the same expert.
        order = xp.arange(positions)
        before = (order < order[:, None]).astype(x.dtype)
        place = ((before @ chosen) * chosen).sum(axis=-1)
        places = num_places(positions, num_experts, self._capacity)
        self.dropped = as_scalar((place >= places).sum()) / positions
        # One-hot: which token is at which place, (n, places of all experts, positions).
        at_place = (place[:, :, None] == xp.arange(places)).astype(x.dtype)
        sent = (chosen[:, :, :, None] * at_place[:, :, None]).reshape(samples, positions, num_experts * places)
        sent = sent.swapaxes(1, 2)

        to_experts, from_experts = ways = self._axis.exchange(num_experts)
        tokens = to_experts.forward(self._by_expert(sent @ x, num_experts))
        expanded, of_gelu = self._gelu.forward_pass(tokens @ weights[0].swapaxes(1, 2) + weights[1][:, None])
        made = from_experts.forward(expanded @ weights[2].swapaxes(1, 2) + weights[3][:, None])
        answers = self._by_sample(made, samples)
        answers = sent.swapaxes(1, 2) @ answers
        best = (probabilities * chosen).sum(axis=-1, keepdims=True)
        return best * answers, (x, probabilities, chosen, best, sent, ways, tokens, expanded, of_gelu, answers)

    def _by_expert(self, x: Array, num_experts: int) -> Array:
        """From (n, places of all experts, width) to (experts, n * places, width)."""
        samples, places, width = x.shape
        by_expert = x.reshape(samples, num_experts, places // num_experts, width).transpose(1, 0, 2, 3)
        return by_expert.reshape(num_experts, samples * places // num_experts, width)

    def _by_sample(self, x: Array, samples: int) -> Array:
        """The reverse of `_by_expert`."""
        num_experts, rows, width = x.shape
        places = rows // max(samples, 1)
        by_sample = x.reshape(num_experts, samples, places, width).transpose(1, 0, 2, 3)
        return by_sample.reshape(samples, num_experts * places, width)

    def _backward_input(self, gradient: Array, saved: Saved) -> tuple[Array, Saved]:
        x, probabilities, chosen, best, sent, (to_experts, from_experts), tokens, expanded, of_gelu, answers = saved
        router, expansion, _, projection, _ = (parameter.value for parameter in self._parameters.values())
        by_answers = from_experts.backward(self._by_expert(sent @ (gradient * best), len(router)))
        by_expansion, _ = self._gelu.backward_input(by_answers @ projection, of_gelu)
        by_tokens = to_experts.backward(by_expansion @ expansion)
        by_input = sent.swapaxes(1, 2) @ self._by_sample(by_tokens, len(x))

        by_probabilities = chosen * (gradient * answers).sum(axis=-1, keepdims=True)
        shares = chosen.mean(axis=1, keepdims=True)
        by_probabilities += shares * (self.loss_scale * BALANCE * len(router) / x.shape[1])
        by_scores = probabilities * (by_probabilities - (by_probabilities * probabilities).sum(axis=-1, keepdims=True))
        kept = x, by_scores, tokens, by_expansion, expanded, by_answers
        return by_input + by_scores @ router, kept

    def _backward_weight(self, kept: Saved) -> None:
        x, by_scores, tokens, by_expansion, expanded, by_answers = kept
        num_experts, width = by_scores.shape[-1], x.shape[-1]
        gradients = (
            by_scores.reshape(-1, num_experts).T @ x.reshape(-1, width),
            by_expansion.swapaxes(1, 2) @ tokens,
            sum_over(by_expansion, (1,)),
            by_answers.swapaxes(1, 2) @ expanded,
            sum_over(by_answers, (1,)),
        )
        for parameter, gradient in zip(self._parameters.values(), gradients, strict=True):
            parameter.gradient += gradient
