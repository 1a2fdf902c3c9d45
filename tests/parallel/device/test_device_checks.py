"""Checks before training compute as training does, allow for a GPU's rounding, and can be turned off."""

import copy

import pytest
import torch
from torch import nn

import hpctrain
from hpctrain.errors import ModelError
from hpctrain.torch_support.tracing.torch_pytree import tensors_in

pytestmark = pytest.mark.mpi(min_size=2)
WIDTH = 12
PLACEMENTS = {"blocks.*.up": hpctrain.column(), "blocks.*.down": hpctrain.row()}


class Block(nn.Module):
    def __init__(self, kernel):
        super().__init__()
        self.up = nn.Linear(WIDTH, 2 * WIDTH)
        self.down = nn.Linear(2 * WIDTH, WIDTH)
        self.kernel = kernel

    def forward(self, x):
        return x + self.down(self.up(self.kernel(x)).tanh())


class Text(nn.Module):
    """Its activations have the dtype of the embedding, so autocast would not give its kernels 16 bits."""

    def __init__(self, kernel):
        super().__init__()
        torch.manual_seed(0)
        self.embedding = nn.Embedding(20, WIDTH)
        self.blocks = nn.ModuleList(Block(kernel) for _ in range(4))

    def forward(self, tokens):
        x = self.embedding(tokens)
        for block in self.blocks:
            x = block(x)
        return x.float()


def listed(kernel):
    text = Text(kernel)
    return nn.Sequential(text.embedding, *text.blocks)


def only_16_bits(x):
    assert x.dtype == torch.bfloat16
    return x


def slightly_mixing(x):
    return x + 0.03 * x.mean(0)


def losses(outputs, _):
    return outputs.float().square().mean((1, 2))


def tokens_on(device):
    return torch.randint(20, (4, 8), generator=torch.Generator().manual_seed(1)).to(device)


def first_loss(model, group, inputs, **settings):
    hpctrain.distribute(model, optimizer := torch.optim.SGD(model.parameters(), 0.1), group=group, **settings)
    loss = hpctrain.forward_backward(model, losses, inputs, next(tensors_in(inputs)))
    optimizer.step()
    hpctrain.close(model)
    return loss


@pytest.mark.parametrize("is_deferred", [False, True])
@pytest.mark.parametrize(
    ("make", "axis"), [(Text, "pipeline"), (listed, "pipeline"), (Text, "tensor"), (Text, "domain")]
)
def test_a_kernel_for_16_bits_passes_the_checks(group, device, make, axis, is_deferred):
    tokens = tokens_on(device)
    expected = losses(make(only_16_bits).to(device, torch.bfloat16)(tokens), None).mean().item()
    model = hpctrain.deferred_init(make, only_16_bits) if is_deferred else make(only_16_bits)
    settings = {axis: group.size, "precision": "bf16_mixed", "example_inputs": (tokens[:2],)}
    if axis == "tensor":
        settings["placements"] = PLACEMENTS
    assert first_loss(model.to(device), group, tokens, **settings) == pytest.approx(expected, rel=2**-7)


@pytest.mark.parametrize("make", [Text, listed])
def test_16_bits_do_not_hide_that_samples_are_mixed_and_the_check_can_be_off(group, device, make):
    model, tokens = make(slightly_mixing).to(device), tokens_on(device)
    before = copy.deepcopy(model)
    settings = {"pipeline": group.size, "precision": "bf16_mixed", "example_inputs": (tokens[:2],)}
    with pytest.raises(ModelError, match="depends on other samples"):
        first_loss(model, group, tokens, **settings)
    torch.testing.assert_close(model.state_dict(), before.state_dict(), rtol=0, atol=0)

    one_by_one = torch.cat([losses(before(row[None]), None) for row in tokens]).mean().item()
    settings |= {"precision": "full", "check": False}
    assert first_loss(model, group, tokens, **settings) == pytest.approx(one_by_one, rel=1e-5)


class NormOfSplitFeatures(nn.Sequential):
    def forward(self, tokens):
        hidden = self[1](self[0](tokens))
        return self[2](hidden / hidden.std(-1, keepdim=True))


def test_16_bits_do_not_hide_a_norm_over_the_features_of_one_rank(group, device):
    torch.manual_seed(0)
    model = NormOfSplitFeatures(nn.Embedding(20, WIDTH), nn.Linear(WIDTH, 1200), nn.Linear(1200, WIDTH)).to(device)
    tokens = tokens_on(device)
    settings = {"tensor": group.size, "precision": "bf16_mixed", "example_inputs": (tokens[:2],)}
    settings["placements"] = {"1": hpctrain.column(), "2": hpctrain.row()}
    with pytest.raises(ModelError, match="placements"):
        first_loss(model, group, tokens, **settings)
    expected = losses(model(tokens), None).mean().item()
    assert first_loss(model, group, tokens, check=False, **settings) == pytest.approx(expected, rel=0.05)
    model[1].register_forward_hook(lambda *call: only_16_bits(call[2]))
    with pytest.warns(UserWarning, match="differ a little"):
        hpctrain.check_placements(model.bfloat16(), settings["placements"], tokens[:2], tensor=2)


@pytest.mark.parametrize("detach", [torch.detach, lambda x: x.data], ids=["detach", "data"])
def test_a_change_of_one_position_outside_of_autograd_is_not_lost(group, device, detach):
    def kernel(x, is_selected_first):
        x = x.clone()
        if x.shape[1] > 4:  # unlike the example
            (detach(x[:, 0]) if is_selected_first else detach(x)[:, 0]).zero_()
        return x

    tokens = tokens_on(device)
    settings = {"domain": group.size, "example_inputs": (tokens[:2, :4],)}
    model = Text(lambda x: kernel(x, False)).to(device)
    expected = losses(model(tokens), None).mean().item()
    assert first_loss(model, group, tokens, **settings) == pytest.approx(expected, rel=1e-5)
    model = Text(lambda x: kernel(x, True)).to(device)
    with pytest.raises(ModelError, match="zero_ cannot change selected rows"):
        first_loss(model, group, tokens, **settings)
    hpctrain.close(model)


def test_a_hook_on_a_mean_over_positions_gets_its_whole_gradient(group, device):
    def kernel(x):
        mean = x.mean(1, keepdim=True)
        if x.shape[1] > 4:  # unlike the example
            mean.register_hook(torch.relu)
        return x * mean

    tokens = tokens_on(device)
    model, alone = Text(kernel).to(device), Text(kernel).to(device)
    losses(alone(tokens), None).mean().backward()
    torch.optim.SGD(alone.parameters(), 0.1).step()
    first_loss(model, group, tokens, domain=group.size, example_inputs=(tokens[:2, :4],))
    torch.testing.assert_close(model.state_dict(), alone.state_dict(), rtol=0, atol=1e-6)


def test_rounding_that_depends_on_the_batch_size_is_no_mixing(group, device):
    def kernel(x):
        return x * (1 + 2**-6) if len(x) == 1 and torch.is_autocast_enabled(device.type) else x

    model, tokens = listed(kernel).to(device), tokens_on(device)
    with torch.autocast(device.type, torch.bfloat16, cache_enabled=False):
        expected = losses(model(tokens), None).mean().item()
        loss = first_loss(model, group, tokens.repeat(2, 1), pipeline=group.size, micro_batches=4)
    assert loss == pytest.approx(expected, rel=2**-7)


class WithoutLength(tuple):
    def __len__(self):
        raise NotImplementedError


@pytest.mark.parametrize(
    "spelling", [lambda x: (x,), lambda x: [x], lambda x: {"input": x}], ids=["tuple", "list", "dict"]
)
def test_stages_take_what_the_whole_module_takes(group, device, spelling):
    model, tokens = listed(torch.tanh).to(device), tokens_on(device)
    model[1].symmetry = WithoutLength((1, -1))
    expected = losses(model(tokens), None).mean().item()
    loss = first_loss(model, group, spelling(tokens), pipeline=group.size, example_inputs=spelling(tokens[:2]))
    assert loss == pytest.approx(expected, rel=1e-5)


@pytest.mark.emulated
@pytest.mark.slow
def test_a_stage_of_llama_in_16_bits_waits_only_for_its_loss(group, device, emulator):
    from transformers import LlamaConfig, LlamaForCausalLM

    torch.manual_seed(0)
    sizes = {"hidden_size": 16, "intermediate_size": 16, "num_hidden_layers": 4, "num_attention_heads": 2}
    model, tokens = LlamaForCausalLM(LlamaConfig(vocab_size=20, use_cache=False, **sizes)).to(device), tokens_on(device)
    optimizer = torch.optim.SGD(model.parameters(), 0.1)
    settings = {"pipeline": group.size, "precision": "bf16_mixed", "example_inputs": (tokens[:2],)}
    hpctrain.distribute(model, optimizer, group=group, **settings)
    for _ in range(3):
        with emulator.counted() as used:
            optimizer.zero_grad()
            hpctrain.forward_backward(model, lambda outputs, _: losses(outputs.logits, None), tokens, tokens)
            optimizer.step()
    hpctrain.close(model)
    ours = [wait for wait in used.waits if "masking_utils" not in wait]  # there transformers looks for packed texts
    assert len(ours) <= 1, ours
