"""What ranks would compute of a model by its placements is compared with one process, in one process."""

from __future__ import annotations

from collections import OrderedDict
from collections.abc import Callable
from typing import Any

import numpy as np
import pytest
import torch
from support.lora import PeftModel
from support.user_modules import ModuleAlone
from torch.nn.functional import scaled_dot_product_attention

from hpctrain import check_placements, classes, column, cross_entropy, deferred_init, divided, replicated, row, split
from hpctrain.assembly.axes import ModelAxes
from hpctrain.assembly.parallelize import split_model
from hpctrain.errors import ModelError, SettingsError
from hpctrain.layout.blocks import block
from hpctrain.model_parallel.tensor.torch_placed import PlacedLayers
from hpctrain.model_parallel.tensor.torch_placement_check import copy_structure
from hpctrain.model_parallel.tensor.torch_simulated_ranks import SimulatedRanks
from hpctrain.model_parallel.tensor.torch_split_classes import SplitLogits
from hpctrain.model_parallel.tensor.torch_split_linear import SplitLinear
from hpctrain.nn.loss import SplitClasses
from hpctrain.nn.tensor_axis import Operator, TensorAxis
from hpctrain.nn.torch_operator import apply_operator
from hpctrain.torch_support.tracing.torch_deferred_init import materialize

HEADS, HEAD = 6, 4
WIDTH = HEADS * HEAD


class Block(torch.nn.Module):
    """Attention with norms of queries and keys, and a perceptron, whose share in the outputs is as small as `scale`."""

    def __init__(self, scale: float = 1.0, between: Callable[[torch.Tensor], torch.Tensor] = torch.relu) -> None:
        super().__init__()
        self.heads, self.scale, self.between = HEADS, scale, between
        self.norm = torch.nn.LayerNorm(WIDTH)
        self.query, self.projection = torch.nn.Linear(WIDTH, WIDTH), torch.nn.Linear(WIDTH, WIDTH)
        self.key, self.value = torch.nn.Linear(WIDTH, HEAD), torch.nn.Linear(WIDTH, HEAD)
        self.query_norm, self.key_norm = torch.nn.RMSNorm(HEAD), torch.nn.RMSNorm(HEAD)
        self.expansion, self.contraction = torch.nn.Linear(WIDTH, 3 * WIDTH), torch.nn.Linear(3 * WIDTH, WIDTH)
        self.dropout = torch.nn.Dropout(0.1)

    def forward(self, x: torch.Tensor) -> torch.Tensor:
        inputs = self.norm(x)
        query = self.query_norm(self.query(inputs).unflatten(-1, (self.heads, HEAD))).transpose(1, 2)
        key = self.key_norm(self.key(inputs)).unsqueeze(1).expand(-1, self.heads, -1, -1)
        value = self.value(inputs).unsqueeze(1).expand(-1, self.heads, -1, -1)
        mixed = scaled_dot_product_attention(query, key, value).transpose(1, 2).flatten(2)
        x = x + self.scale * self.projection(mixed)
        return x + self.scale * self.contraction(self.dropout(self.between(self.expansion(x))))


class Model(torch.nn.Module):
    def __init__(self, **options: Any) -> None:
        super().__init__()
        torch.manual_seed(0)
        self.blocks = torch.nn.ModuleList(Block(**options) for _ in range(2))
        self.head = torch.nn.Linear(WIDTH, 5)

    def forward(self, x: torch.Tensor) -> torch.Tensor:
        for its in self.blocks:
            x = its(x)
        return self.head(x)


PLACEMENTS: dict[str, Any] = {
    "blocks.*": divided("heads"),
    "blocks.*.query": column(),
    "blocks.*.key": replicated(),
    "blocks.*.value": replicated(),
    "blocks.*.projection": row(),
    "blocks.*.expansion": column(),
    "blocks.*.contraction": row(),
}


def check(model: torch.nn.Module, placements: dict[str, Any], tensor: int = 2, **inputs: Any) -> dict[str, Any]:
    samples = torch.randn(2, 7, WIDTH, generator=torch.Generator().manual_seed(1))
    return check_placements(model, placements, inputs.get("inputs", samples), tensor=tensor)


def test_too_little_memory_is_not_taken_for_wrong_placements() -> None:
    def compute(x: torch.Tensor) -> torch.Tensor:
        return x if x.shape[-1] == 3 * WIDTH else torch.empty(2**50)  # on simulated ranks only

    with pytest.raises(RuntimeError, match="can't allocate memory"):
        check(Model(between=compute), PLACEMENTS)


def test_a_layer_may_be_used_twice() -> None:
    model = Model()
    model.blocks.append(model.blocks[0])
    assert check(model, PLACEMENTS)["blocks.0.query.weight"] == (WIDTH // 2, WIDTH)


@pytest.mark.parametrize("tensor", [2, 3])
@pytest.mark.parametrize("dtype", [torch.float32, torch.bfloat16], ids=str)
def test_a_plan_that_fits_leaves_everything_as_it_was(tensor: int, dtype: torch.dtype) -> None:
    """Weights and their memory, modes, and random numbers."""
    model = Model().to(dtype).eval()
    before = {name: (its.data_ptr(), its.clone()) for name, its in model.state_dict().items()}
    random = torch.get_rng_state()
    shapes = check(model, PLACEMENTS, tensor)
    assert shapes["blocks.1.expansion.weight"] == (3 * WIDTH // tensor, WIDTH)
    assert torch.equal(torch.get_rng_state(), random)
    assert torch.get_default_dtype() == torch.float32
    assert not any(its.training for its in model.modules())
    for name, its in model.state_dict().items():
        assert its.data_ptr() == before[name][0]
        assert torch.equal(its, before[name][1])


@pytest.mark.quick_cases(3)
@pytest.mark.parametrize("scale", [1.0, 1e-7])
@pytest.mark.parametrize(
    ("without", "message"),
    [
        ("blocks.*.key", r'the gradient of "blocks.1.norm.\w+" .* Place "blocks.\*.key" by replicated'),
        ("blocks.*.value", r'the gradient of "blocks.1.norm.\w+" .* Place "blocks.\*.value" by replicated'),
        ("blocks.*.projection", r'"blocks.0.projection" needs complete activations, but gets divided ones'),
        ("blocks.*.contraction", r'"blocks.0.contraction" needs complete activations, but gets divided ones'),
        ("blocks.*.expansion", r'"blocks.0.contraction" is row\(\), which needs divided activations'),
    ],
)
def test_what_a_plan_lacks_is_refused_by_name(scale: float, without: str, message: str) -> None:
    """Also where the outputs hardly depend on it."""
    with pytest.raises(ModelError, match=message):
        check(Model(scale=scale), {name: its for name, its in PLACEMENTS.items() if name != without})


@pytest.mark.parametrize(
    ("changed", "message"),
    [
        ({"head": column()}, r'the loss needs all: .*column\(gather=True\) for "head"'),
        ({"blocks.*.contraction": column()}, r"is column\(\), which needs complete .* use row\(\)"),
        ({"head": column}, r'"head" must be column\(\), row\(\), .*, not column$'),
        ({"blocks.*.norm": column()}, r'column\(\) does not support "blocks.0.norm", a LayerNorm'),
        ({"blocks.*": divided("number")}, 'has no number "number" to divide; it has heads'),
        ({"blocks.*": replicated()}, r'"blocks.0" needs complete .* by "blocks.\*": divided\("heads"\)'),
        ({"*.query": column()}, r'"blocks.\*.query" and "\*.query" both match "blocks.0.query"'),
    ],
)
def test_what_does_not_fit_a_layer_is_refused(changed: dict[str, Any], message: str) -> None:
    with pytest.raises(ModelError, match=message):
        check(Model(), PLACEMENTS | changed)


def _bias_before_sum(self: Any, input: torch.Tensor) -> torch.Tensor:
    return apply_operator(
        self._after, torch.nn.functional.linear(apply_operator(self._before, input), self.weight) + self.bias
    )


@pytest.mark.parametrize(
    ("corrupt", "message"),
    [
        (
            (SplitLinear, "forward", _bias_before_sum),
            r'"blocks.0.projection" is row\(\), and its result differs',
        ),
        (
            (TensorAxis, "made_by_all", Operator()),
            r'"blocks.0.projection" is row\(\), and its result differs',
        ),
        ((TensorAxis, "used_by_all", Operator()), 'the gradient of "blocks.0.value.bias" differs'),
    ],
    ids=["bias added by each rank", "no sum forward", "no sum backward"],
)
def test_sums_that_layers_lack_are_seen(
    monkeypatch: pytest.MonkeyPatch, corrupt: tuple[Any, str, Any], message: str
) -> None:
    monkeypatch.setattr(*corrupt)
    with pytest.raises(ModelError, match=message):
        check(Model(scale=1e-6), PLACEMENTS)


class Tied(torch.nn.Module):
    """With norms of what ranks share out; the head has the weights of the embedding."""

    def __init__(self) -> None:
        super().__init__()
        torch.manual_seed(0)
        self.tokens = torch.nn.Embedding(13, WIDTH)
        self.expansion, self.norm = torch.nn.Linear(WIDTH, 2 * WIDTH), torch.nn.LayerNorm(2 * WIDTH)
        self.groups, self.rms = torch.nn.GroupNorm(1, 2 * WIDTH), torch.nn.RMSNorm(2 * WIDTH)
        self.contraction, self.head = torch.nn.Linear(2 * WIDTH, WIDTH), torch.nn.Linear(WIDTH, 13, bias=False)
        self.head.weight = self.tokens.weight

    def forward(self, tokens: torch.Tensor) -> torch.Tensor:
        x = self.tokens(tokens)
        inner = self.rms(self.norm(self.expansion(x)).relu())
        return self.head(x + self.contraction(self.groups(inner.transpose(1, 2)).sigmoid().transpose(1, 2)))


TIED: dict[str, Any] = {
    "tokens": row(),
    "expansion": column(),
    "norm": split(),
    "rms": split(),
    "groups": split(),
    "contraction": row(),
    "head": classes(),
}


def tokens() -> torch.Tensor:
    return torch.arange(2 * 7).reshape(2, 7) % 13


@pytest.mark.parametrize(
    ("changed", "message"),
    [
        ({}, ""),
        ({"head": column()}, "or with classes"),
        ({"norm": replicated()}, '"norm" needs complete activations'),
        ({"tokens": replicated()}, 'the weights of "head" are also "tokens.weight"'),
        ({"contraction": split()}, r'split\(\) does not support "contraction", Linear'),
    ],
)
def test_norms_classes_and_shared_weights(changed: dict[str, Any], message: str) -> None:
    if not changed:
        assert check_placements(Tied(), TIED, tokens(), tensor=3)["tokens.weight"] == (5, WIDTH)
        return
    with pytest.raises(ModelError, match=message):
        check_placements(Tied(), TIED | changed, tokens(), tensor=3)


def test_a_model_of_transformers_brings_its_placements() -> None:
    """The embedding is shared out with the head that has its weights."""
    model: Any = Tied()
    model.tp_plan = {
        "expansion": "colwise",
        "contraction": "rowwise",
        "head": "colwise_gather_output",
        "norm": "replicate",
    }
    whole = {"groups": split(), "rms": split(), "norm": split()}
    shapes = check_placements(model, model.tp_plan | whole, tokens(), tensor=3)
    assert shapes == check_placements(Tied(), TIED, tokens(), tensor=3)
    with pytest.raises(ModelError, match='"norm" needs complete activations'):
        check_placements(model, None, tokens(), tensor=3)
    with pytest.raises(ModelError, match=r"\"norm\" must be column.*, not 'diagonal'"):
        check_placements(model, {"norm": "diagonal"}, tokens(), tensor=3)


def test_shared_weights_may_lie_in_several_stages() -> None:
    with pytest.raises(ModelError, match=r'"head.weight" is also used by another layer, .* use pipeline=1'):
        PlacedLayers(Tied(), TIED, TensorAxis(0, 2)).check_stages()


@pytest.mark.parametrize("label_smoothing", [0.0, 0.3])
@pytest.mark.parametrize("reduction", ["mean", "sum"])
def test_the_loss_of_some_classes_on_each_rank(label_smoothing: float, reduction: str) -> None:
    """Is that of all, and so are gradients; some positions do not count."""
    logits = torch.randn(2, 7, 13, dtype=torch.float64, requires_grad=True)
    targets = tokens().masked_fill(tokens() == 5, -100)
    options: Any = {"label_smoothing": label_smoothing, "reduction": reduction}
    expected = torch.nn.functional.cross_entropy(logits.flatten(0, 1), targets.flatten(), **options)
    (gradient,) = torch.autograd.grad(expected, logits)
    ranks = SimulatedRanks(3, torch.device("cpu"))

    def compute(rank: int) -> torch.Tensor:
        own = block(13, 3, rank)
        mine = logits.detach()[..., own].requires_grad_()
        given = SplitLogits.of(mine * 1, SplitClasses(ranks.axes[rank], range(own.start, own.stop), 13))
        with pytest.raises(ModelError, match=r"log_softmax.* got the logits of only some classes"):
            given.log_softmax(-1)
        loss = cross_entropy(given, targets, **options)
        torch.testing.assert_close(loss, expected.detach(), rtol=1e-13, atol=0)
        return torch.autograd.grad(loss, mine)[0]

    torch.testing.assert_close(torch.cat(ranks.run(compute), -1), gradient, rtol=1e-12, atol=1e-14)
    torch.testing.assert_close(cross_entropy(logits, targets, **options), expected)


def test_a_model_whose_weights_have_no_memory_yet_needs_none() -> None:
    """Afterwards they can get theirs as ever."""

    def make() -> torch.nn.Module:
        torch.manual_seed(0)
        return torch.nn.Sequential(torch.nn.Linear(8, 4096), torch.nn.ReLU(), torch.nn.Linear(4096, 8))

    model, placements = deferred_init(make), {"0": column(), "2": row()}
    assert check_placements(model, placements, torch.randn(2, 8), tensor=2)["0.weight"] == (2048, 8)
    with pytest.raises(ModelError, match='"2" needs complete activations, but gets divided ones'):
        check_placements(model, {"0": column()}, torch.randn(2, 8), tensor=2)
    assert next(model.parameters()).is_meta
    materialize(model.parameters())
    torch.testing.assert_close(model.state_dict(), make().state_dict(), rtol=0, atol=0)


@pytest.mark.slow
def test_weights_without_memory_show_errors_through_many_layers() -> None:
    layers = (its for _ in range(48) for its in (torch.nn.Linear(200, 200), torch.nn.ReLU()))
    model = deferred_init(lambda: torch.nn.Sequential(*layers))
    placements = {str(2 * its): row() if its % 2 else column() for its in range(48)}
    assert len(check_placements(model, placements, torch.randn(2, 200), tensor=2)) == 48 + 24


class Gain(torch.nn.Module):
    """Has a factor for each of the activations between its layers."""

    def __init__(self) -> None:
        super().__init__()
        self.expansion, self.contraction = torch.nn.Linear(4, 6), torch.nn.Linear(6, 4)
        self.gain = torch.nn.Parameter(torch.ones(6))

    def forward(self, x: torch.Tensor) -> torch.Tensor:
        return self.contraction(self.gain * self.expansion(x))


def test_a_whole_parameter_for_divided_activations_is_named() -> None:
    with pytest.raises(ModelError, match=r'"expansion" with "gain", .* column\(gather=True\) for "expansion"'):
        check_placements(Gain(), {"expansion": column(), "contraction": row()}, torch.randn(2, 4), tensor=2)


class Pairs(torch.nn.Module):
    def __init__(self) -> None:
        super().__init__()
        self.expansion, self.contraction = torch.nn.Linear(4, 6), torch.nn.Linear(6, 4)

    def forward(self, x: torch.Tensor) -> torch.Tensor:
        return self.contraction(self.expansion(x).unflatten(-1, (-1, 2)).flatten(-2))


def test_nobody_waits_for_a_rank_on_which_a_layer_fails() -> None:
    """Of 6 features the first ranks have 2 and go on to a sum, the others 1, which are no pairs."""
    with pytest.raises(ModelError, match=r"the model.* use a tensor=\.\.\. that divides"):
        check_placements(Pairs(), {"expansion": column(), "contraction": row()}, torch.randn(2, 4), tensor=4)


def test_samples_that_would_show_nothing_are_refused() -> None:
    """Attention to positions that are all alike does not depend on queries and keys."""
    with pytest.raises(ModelError, match=r'the gradient of "blocks.0.query.weight" is 0'):
        check(Model(), PLACEMENTS, inputs=torch.ones(2, 7, WIDTH) * torch.arange(WIDTH))
    with pytest.raises(SettingsError, match="the number of ranks"):
        check(Model(), PLACEMENTS, tensor=1)
    with pytest.raises(SettingsError, match="needs a batch of its inputs"):
        check_placements(Model(), PLACEMENTS, tensor=2)


class Replacing(torch.nn.Sequential):
    """Puts another tensor in the place of its buffer, and keeps tables that it makes in its first pass."""

    def forward(self, x: torch.Tensor) -> Any:
        self.seen = self.seen + x.mean()
        self.last = self.tables.setdefault(x.shape[-1], torch.linspace(0, 1, x.shape[-1]))
        return super().forward(x + self.last)


def test_what_layers_keep_stays_as_it_was() -> None:
    """In the check they compute in 64 bits."""
    model = Replacing(torch.nn.Linear(WIDTH, 8), torch.nn.ReLU(), torch.nn.Linear(8, 3))
    model.register_buffer("seen", before := torch.zeros(()))
    model.tables = {}  # type: ignore[assignment]
    check(model, {"0": column(), "2": row()})
    assert not hasattr(model, "last")
    assert not model.tables
    assert model.seen is before
    assert (before.dtype, float(before)) == (torch.float32, 0)


def test_a_job_finds_the_classes_of_a_layer_whose_weights_are_also_an_embedding() -> None:
    model: Any = torch.nn.Sequential(torch.nn.Embedding(9, 4), torch.nn.Linear(4, 9, bias=False))
    model[1].weight = model[0].weight
    model.tensor_placements = lambda: {"0": row(), "1": classes()}
    tokens = np.arange(18).reshape(2, 9) % 9
    found = (
        split_model(ModuleAlone(model, torch.from_numpy(tokens)), ModelAxes(tensor=TensorAxis(1, 2))).build().classes
    )
    assert found is not None
    assert (found.own, found.number) == (range(5, 9), 9)


class Attending(torch.nn.Module):
    def __init__(self, heads: int = HEADS) -> None:
        super().__init__()
        self.attention = torch.nn.MultiheadAttention(WIDTH, heads, batch_first=True)

    def forward(self, x: torch.Tensor) -> torch.Tensor:
        return self.attention(x, x, x)[0]


@pytest.mark.parametrize(
    "placements",
    [{"attention": divided("num_heads")}, {"attention": column(3), "attention.out_proj": row()}],
    ids=["heads", "column and row"],
)
def test_attention_of_torch_is_divided_by_heads(placements: dict[str, Any]) -> None:
    assert check(Attending(), placements) == {
        "attention.in_proj_weight": (3 * WIDTH // 2, WIDTH),
        "attention.in_proj_bias": (3 * WIDTH // 2,),
        "attention.out_proj.weight": (WIDTH, WIDTH // 2),
    }
    with pytest.raises(ModelError, match='"attention" has num_heads=3, which is not a multiple of tensor=2'):
        check(Attending(3), placements)


@pytest.mark.parametrize("placements", [{"attention": row()}, {"attention.out_proj": row()}], ids=str)
def test_other_placements_of_attention_are_refused_with_the_right_one(placements: dict[str, Any]) -> None:
    with pytest.raises(ModelError, match=r'MultiheadAttention.* use \{"attention": divided\("num_heads"\)\}'):
        check(Attending(), placements)


@pytest.mark.parametrize("batch_first", [False, True])
def test_dropout_of_attention_has_the_masks_of_one_process(batch_first: bool) -> None:
    layer = torch.nn.TransformerEncoderLayer(WIDTH, HEADS, dim_feedforward=WIDTH, dropout=0.3, batch_first=batch_first)
    placements = {"self_attn": divided("num_heads"), "linear1": column(), "linear2": row()}
    assert len(check(layer, placements, tensor=3)) == 6
    attending = Attending()
    attending.attention.dropout = 0.3  # with weights
    assert len(check(attending, {"attention": divided("num_heads")})) == 3


def perceptron() -> torch.nn.Module:
    names = "expansion", "contraction", "head"
    return torch.nn.Sequential(OrderedDict((name, torch.nn.Linear(WIDTH, WIDTH)) for name in names))


def test_lora_is_divided_with_its_layer() -> None:
    model = PeftModel(perceptron(), ["expansion", "contraction", "head"], dropout=0.3)
    shapes = check(model, {"expansion": column(), "contraction": row(), "head": classes()})
    assert {name.removeprefix("base_model.model."): shapes[name] for name in shapes if "lora" in name} == {
        "expansion.lora_B.default.weight": (WIDTH // 2, 2),
        "contraction.lora_A.default.weight": (2, WIDTH // 2),
        "head.lora_B.default.weight": (WIDTH // 2, 2),
    }
    inner = {"*.expansion.base_layer": column(), "*.expansion.lora_B.default": column(), "*.contraction": row()}
    assert check(model, inner).items() <= shapes.items()


def test_other_adapters_and_wrong_names_are_refused_without_the_wrappers() -> None:
    model = PeftModel(perceptron(), ["expansion"])
    with pytest.raises(ModelError, match='no layer of the model is called "expansoin"; did you mean "expansion"'):
        check(model, {"expansoin": column()})
    model.get_base_model().expansion.lora_variant["default"] = "dora"
    with pytest.raises(ModelError, match=r"does not support the adapter of .*expansion.* \(without use_dora\)"):
        check(model, {"expansion": column(), "contraction": row()})


@pytest.mark.parametrize("lengths", [[7, 7], [7, 4]], ids=["whole", "padded"])
@pytest.mark.parametrize("divides", ["linear", "self_attn", ""])
def test_ranks_evaluate_an_encoder_of_torch_together(lengths: list[int], divides: str) -> None:
    """Without gradients, torch has faster functions for it, which would see only the weights of this rank."""
    layer = torch.nn.TransformerEncoderLayer(WIDTH, HEADS, 2 * WIDTH, batch_first=True)
    model = torch.nn.TransformerEncoder(layer, 2, torch.nn.LayerNorm(WIDTH)).eval()
    placements = {"layers.*.linear1": column(), "layers.*.linear2": row(), "layers.*.self_attn": divided("num_heads")}
    placements = {pattern: placement for pattern, placement in placements.items() if divides in pattern}
    ranks = SimulatedRanks(2, torch.device("cpu"))
    placed = [PlacedLayers(copy_structure(model), placements, axis) for axis in ranks.axes]
    for its in placed:
        its.place()
    x = torch.randn(2, 7, WIDTH)
    is_padding = torch.arange(7) >= torch.tensor(lengths)[:, None]

    @torch.no_grad()
    def compute(rank: int) -> torch.Tensor:
        return placed[rank].model(x, src_key_padding_mask=is_padding)

    with torch.no_grad():
        expected = model(x, src_key_padding_mask=is_padding)
    for found in ranks.run(compute):
        torch.testing.assert_close(found, expected)
