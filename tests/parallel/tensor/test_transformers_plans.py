"""Models of transformers are divided by their own plans, and have the gradients of one process."""

from __future__ import annotations

import gc
from copy import deepcopy

import pytest
import torch

import hpctrain
from hpctrain.parallel.registry import distributed_in
from hpctrain.parallel.torch_activation_checkpointing import recompute_activations
from hpctrain.train.engines import torch_compile

pytestmark = [pytest.mark.slow, pytest.mark.mpi(min_size=2)]
TEXT = {"input_ids": torch.randint(3, 64, (2, 8), generator=torch.Generator().manual_seed(0))}


def make(name, lora=None, **options):
    from support.tiny_transformers import tiny_model

    model = tiny_model(name, **options)
    if lora is None:
        return model
    from peft import LoraConfig, get_peft_model

    return get_peft_model(model, LoraConfig(r=2, target_modules="all-linear", init_lora_weights=False, **lora))


def distribute(model, group, inputs=TEXT, **settings):
    optimizer = torch.optim.SGD([p for p in model.parameters() if p.requires_grad], 0.1)
    hpctrain.distribute(model, optimizer, group=group, tensor=2 - group.size % 2, example_inputs=inputs, **settings)


def gradients(model, inputs=TEXT, *, bf16=False):
    torch.manual_seed(0)
    model.zero_grad()
    with torch.autocast("cpu", enabled=bf16):
        output = model(**inputs)[0].float()
    (output * torch.arange(output.numel()).view(output.shape).cos()).mean().backward()
    if distributed_in(model):
        hpctrain.gradient_norm(model)  # until replicas have averaged, they do not know which gradients are None
    return {name: p.grad.clone() for name, p in model.named_parameters() if p.grad is not None}


def assert_same(actual, expected, tolerance=1e-4):
    assert actual.keys() == expected.keys()
    smallest = 0.01 * max(gradient.norm() for gradient in expected.values())
    for name, gradient in expected.items():
        assert (actual[name] - gradient).norm() <= tolerance * max(gradient.norm(), smallest), name


def compare(model, group, inputs=TEXT):
    """Returns the names of the parameters that stay whole."""
    expected = gradients(deepcopy(model), inputs)
    distribute(model, group, inputs)
    try:
        assert_same(gradients(model, inputs), expected)
        return [name for name, p in model.named_parameters() if not hasattr(p, "_cut") and group.size % 2 == 0]
    finally:
        hpctrain.close(model)


@pytest.mark.parametrize("part", range(8))
def test_all_architectures_with_a_plan(group, request, freezing_ignored, part):
    from support.tiny_transformers import inputs_of, planned_architectures

    problems = []
    freezing_ignored.undo()
    request.addfinalizer(gc.unfreeze)
    for name in planned_architectures()[part::8]:
        gc.freeze()  # close() searches all objects, which takes long after these imports
        try:
            compare(make(name), group, inputs_of(name) or TEXT)
        except Exception as error:
            problems.append(f"{name}: {error!r:.300}")
    assert not problems, "\n".join(problems)


@pytest.mark.parametrize("kernel", ["eager", "grouped_mm"])
@pytest.mark.parametrize("lora", [None, {}], ids=["full", "lora"])
def test_experts_are_divided_also_if_a_rank_gets_no_token(group, kernel, lora):
    model = make("mixtral", lora, experts_implementation=kernel)
    assert not [name for name in compare(model, group) if ".experts." in name]
    whole = deepcopy(model)
    distribute(model, group)
    for token in range(3, 12):
        inputs = {"input_ids": torch.tensor([[token]])}
        assert_same(gradients(model, inputs), gradients(whole, inputs))
    hpctrain.close(model)


@pytest.mark.parametrize("lora", [None, {}], ids=["full", "lora"])
@pytest.mark.parametrize(
    ("name", "options", "layer"),
    [("gpt2", {"attn_pdrop": 0.0}, "c_fc"), ("bert", {"attention_probs_dropout_prob": 0.0}, "query")],
)
def test_loops_get_the_placements_of_models_without_a_plan(group, name, options, layer, lora):
    whole = compare(make(name, lora, **options), group)
    assert not [name for name in whole if layer in name and "lora_A" not in name]


@pytest.mark.parametrize(
    ("name", "features"),
    [
        ("llama", ""),
        ("llama", "bf16 recompute lora"),
        ("llama", "lora dropout"),
        ("qwen3", "recompute"),
        ("phi3", ""),
        ("mixtral", ""),
    ],
)
def test_compiled_blocks_share_one_graph_without_breaks(group, monkeypatch, name, features):
    graphs = []

    def backend(_, graph, inputs):
        graphs.append(graph)
        return torch._dynamo.lookup_backend("aot_eager")(graph, inputs)

    lora = {"lora_dropout": 0.2 * ("dropout" in features)} if "lora" in features else None
    model = make(name, lora, num_hidden_layers=3)
    model.get_input_embeddings().requires_grad_()  # or the first block would differ, without a gradient of its input
    bf16 = "bf16" in features
    expected = gradients(deepcopy(model))
    with torch.autocast("cpu", enabled=bf16):
        distribute(model, group)
    if bf16:  # one process rounds at other places
        expected = gradients(model, bf16=True)
    if "recompute" in features:
        recompute_activations(model)
    torch.compiler.reset()
    torch._dynamo.utils.counters.clear()
    monkeypatch.setattr(torch_compile, "_compile_once", backend)
    torch_compile.compile_in_place([model])
    for _ in range(2):
        assert_same(gradients(model, bf16=bf16), expected, 0.05 if bf16 else 1e-4)
    hpctrain.close(model)
    assert not torch._dynamo.utils.counters["graph_break"]
    assert len(graphs) == 1
