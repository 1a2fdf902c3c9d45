"""Which weights of a torch module are gathered together: those of a module, and on a transport those of a block."""

from __future__ import annotations

from collections import Counter, defaultdict
from collections.abc import Iterator, Mapping, Sequence

import torch

from hpctrain.parallel.adapters.torch_parameters import ParameterPlace
from hpctrain.torch_support.torch_model_blocks import blocks_of
from hpctrain.torch_support.torch_part import on_plain_tensors

_MOST_WEIGHTS = 2**30  # of a block that is gathered at once; one of Llama 3 70B has a little fewer
_SECTION_SHARE = 1 / 4  # of all weights


@on_plain_tensors
def block_numbers(model: torch.nn.Module) -> dict[torch.Tensor, int]:
    """For each parameter of a block that is gathered and reduced at once, the number of the first such block."""
    numbers: dict[torch.Tensor, int] = {}
    for number, block in enumerate(_whole_blocks(model, _num_weights(model))):
        for parameter in block.parameters():
            numbers.setdefault(parameter, number)
    return numbers


def _whole_blocks(module: torch.nn.Module, num_in_model: int) -> Iterator[torch.nn.Module]:
    """Large sections, as in `Sequential(encoder, decoder)`, give way to their blocks: whole, they undo the sharding."""
    blocks = blocks_of(module)
    num_of_class = Counter(map(type, blocks))
    for block in blocks:
        num_weights = _num_weights(block)
        has_chain = isinstance(block, torch.nn.Sequential) or bool(blocks_of(block))
        is_section = has_chain or num_of_class[type(block)] == 1
        if num_weights > _MOST_WEIGHTS or (is_section and num_weights > _SECTION_SHARE * num_in_model):
            yield from _whole_blocks(block, num_in_model)
        else:
            yield block


def _num_weights(module: torch.nn.Module) -> int:
    return sum(parameter.numel() for parameter in module.parameters())


def buckets_of_modules(
    model: torch.nn.Module, places: Sequence[ParameterPlace], blocks: Mapping[torch.Tensor, int]
) -> tuple[list[list[int]], list[set[int]]]:
    """For each parameter: the buckets of its block or module, in order; and also those of enclosing modules.

    A module may use its weights any number of times, as a recurrent layer does, also another number on each rank.
    """
    index_of = {place.parameter: index for index, place in enumerate(places)}
    needed = _buckets_of_blocks(places, blocks)
    kept = [set(numbers) for numbers in needed]
    around: dict[str, set[int]] = {}
    for name, module in model.named_modules(remove_duplicate=False):
        indices = [index_of[parameter] for parameter in module.parameters(recurse=False) if parameter in index_of]
        numbers = {places[index].bucket for index in indices}
        around[name] = numbers | around.get(name.rpartition(".")[0], set())
        for index in indices:
            needed[index] = needed[index] or sorted(numbers, reverse=True)
            kept[index] |= around[name]
    return needed, kept


def _buckets_of_blocks(places: Sequence[ParameterPlace], blocks: Mapping[torch.Tensor, int]) -> list[list[int]]:
    """For each parameter the buckets of its block. The largest is first, since only the first is gathered early."""
    sizes: defaultdict[int | None, Counter[int]] = defaultdict(Counter)
    for place in places:
        if place.parameter in blocks:
            sizes[blocks[place.parameter]][place.bucket] += place.stop - place.start
    return [[number for number, _ in sizes[blocks.get(place.parameter)].most_common()] for place in places]
