from torch import nn

from hpctrain.sharding.torch_sharded_blocks import block_numbers


def test_large_sections_give_way_to_their_blocks() -> None:
    def section() -> nn.Module:
        return nn.Sequential(*(nn.TransformerEncoderLayer(4, 1, 4) for _ in range(2)))

    model = nn.Sequential(section(), section(), nn.Linear(4, 4))
    numbers = block_numbers(model)
    layers = [*model[0], *model[1], model[2]]
    assert [{numbers.get(p) for p in layer.parameters()} for layer in layers] == [{0}, {1}, {2}, {3}, {None}]


def test_huge_blocks_are_cut() -> None:
    model = nn.Sequential(*(nn.TransformerEncoderLayer(2**14, 1, device="meta") for _ in range(8)))
    assert block_numbers(model) == {}
