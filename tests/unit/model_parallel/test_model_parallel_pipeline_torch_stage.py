"""What a stage of somebody's own module refuses to be."""

from __future__ import annotations

from collections.abc import Callable
from contextlib import nullcontext
from copy import deepcopy

import pytest
import torch
from torch.utils.checkpoint import checkpoint, checkpoint_sequential

from hpctrain.assembly.axes import ModelAxes
from hpctrain.assembly.parallelize import split_model
from hpctrain.errors import ModelError
from hpctrain.job.settings import Parallel
from hpctrain.model_parallel.pipeline.torch_other_stages import give_away
from hpctrain.model_parallel.torch_user_module import LoopModule


def stage_of(module, cut, number, example_inputs=()):
    """One of two stages, as `distribute` makes it."""
    model = LoopModule(module, example_inputs, {}, (), Parallel(pipeline=2, cut=cut), seed=0)
    split_model(model, ModelAxes(num_stages=2)).check_blocks(same_bits=False)
    model.build({number: model.choose_cut(2)[number]})
    return model.stage


class Centred(torch.nn.Module):
    """Takes the mean over a batch from what its layers give."""

    def __init__(self) -> None:
        super().__init__()
        self.layers = torch.nn.ModuleList(torch.nn.Linear(4, 4) for _ in range(3))

    def forward(self, x: torch.Tensor) -> torch.Tensor:
        for layer in self.layers:
            x = layer(x)
        return x - x.mean(0)


class Skipping(torch.nn.Module):
    """Also passes the activations of its first layer to the last one, where `also(self, x)` says so."""

    def __init__(self, also: Callable[[torch.nn.Module, torch.Tensor], bool]) -> None:
        super().__init__()
        self.layers, self.also = torch.nn.ModuleList(torch.nn.Linear(4, 4) for _ in range(4)), also

    def forward(self, x: torch.Tensor) -> torch.Tensor:
        first = x = self.layers[0](x)
        for layer in [*self.layers][1:]:
            x = layer(x + first) if layer is self.layers[-1] and self.also(self, x) else layer(x)
        return x


class Keeping(torch.nn.Module):
    """Its last layer uses what the first has kept."""

    def __init__(self) -> None:
        super().__init__()
        self.layers = torch.nn.Sequential(*(torch.nn.Linear(4, 4) for _ in range(3)), torch.nn.Identity())
        self.layers[0].register_forward_hook(lambda layer, _, made: setattr(layer, "kept", made))
        self.layers[3].register_forward_hook(lambda _, __, made: made + self.layers[0].kept)

    def forward(self, x: torch.Tensor) -> torch.Tensor:
        return self.layers(x)


class Collecting(Centred):
    """Its last layer uses what others have put into a list, which belongs to no layer."""

    def forward(self, x: torch.Tensor) -> torch.Tensor:
        for layer in self.layers:
            x = layer(x)
            COLLECTED.append(x)
        return x + COLLECTED[-3][: len(x)]


COLLECTED: list[torch.Tensor] = []


class CentredInTraining(torch.nn.Module):
    def forward(self, x: torch.Tensor) -> torch.Tensor:
        return x - x.mean(0) if self.training else x


def with_layers(*layers: torch.nn.Module) -> torch.nn.Module:
    return torch.nn.Sequential(torch.nn.Linear(4, 4), *layers, torch.nn.Linear(4, 4))


def without_blocks(*layers: torch.nn.Module) -> torch.nn.Module:
    """The same model, which does not say that its layers are its blocks."""
    model = Skipping(lambda *_: False)
    model.layers = torch.nn.ModuleList(with_layers(*layers))
    return model


class Checkpointed(Centred):
    """Computes its layers again in the backward pass, with activations that belong to no graph."""

    def forward(self, x: torch.Tensor) -> torch.Tensor:
        for layer in self.layers:
            x = checkpoint(layer, x, use_reentrant=True)
        return x


class Counting(Centred):
    """Counts its passes."""

    def __init__(self) -> None:
        super().__init__()
        self.register_buffer("passes", torch.zeros(()))

    def forward(self, x: torch.Tensor) -> torch.Tensor:
        self.passes += 1
        for layer in self.layers:
            x = layer(x)
        return x


class Deciding(Centred):
    """Gives probabilities in evaluation mode."""

    def forward(self, x: torch.Tensor) -> torch.Tensor:
        for layer in self.pipeline_blocks():
            x = layer.forward(x)  # so stages call the blocks, and not this method
        return x if self.training else x.softmax(1)

    def pipeline_blocks(self) -> list[torch.nn.Module]:
        return [*self.layers]


class Listing(Centred):
    """Says what its blocks are, and forgets what it does itself."""

    def pipeline_blocks(self) -> list[torch.nn.Module]:
        return [*self.layers]


class Reversed(torch.nn.Sequential):
    """Its blocks do not fit together in the order in which it lists them."""

    def pipeline_blocks(self) -> list[torch.nn.Module]:
        return [*self][::-1]


@pytest.mark.parametrize(
    ("kind", "text"),
    [
        (Centred, "for a sample depends on other samples"),
        (lambda: with_layers(CentredInTraining()), "for a sample depends on other samples"),
        (lambda: without_blocks(CentredInTraining()), "for a sample depends on other samples"),
        (Listing, "do not compute the same as its forward"),
        (lambda: Reversed(torch.nn.Linear(4, 3), torch.nn.Linear(3, 4)), "do not compute the same as its forward"),
        (Deciding, "do not compute the same as its forward.. in evaluation mode"),
        (lambda: Skipping(lambda its, _: its.training), "more than one tensor from those before it in train"),
        (lambda: Skipping(lambda its, _: not its.training), "more than one tensor from those before it. Def"),
        (Counting, 'changes its buffer "passes" in each forward pass'),
        (Checkpointed, 'layer 1 of "layers" returns no gradient .* use_reentrant=False'),
        (Keeping, 'layer 3 of "layers" needs more than one tensor'),
        (Collecting, 'layer 2 of "layers" needs more than one tensor'),
        (lambda: Keeping().layers, 'block "3" of the Sequential uses activations that another block has kept'),
    ],
)
def test_example_inputs_show_what_would_train_otherwise_in_stages(
    kind: Callable[[], torch.nn.Module], text: str
) -> None:
    with pytest.raises(ModelError, match=text):
        stage_of(kind(), "auto", 0, (torch.randn(3, 4),))


def test_what_the_example_inputs_did_not_show_is_refused_in_the_pass_that_does_it() -> None:
    stage = stage_of(Skipping(lambda _, x: len(x) > 2), "auto", 1, (torch.randn(2, 4),))
    for number in (2, 3):
        stage.begin(1, torch.randn(number, 4))
        with pytest.raises(ModelError, match="the example inputs did not show") if number > 2 else nullcontext():
            assert stage.chunks[1](torch.randn(number, 4)).isfinite().all()


class Encoder(torch.nn.Module):
    """In evaluation mode, torch would leave out masked positions by nested tensors."""

    def __init__(self) -> None:
        super().__init__()
        layer = torch.nn.TransformerEncoderLayer(8, 2, 16, 0.0, batch_first=True)
        self.encoder, self.head = torch.nn.TransformerEncoder(layer, 3), torch.nn.Linear(8, 4)

    def forward(self, x: torch.Tensor, is_padding: torch.Tensor) -> torch.Tensor:
        return self.head(self.encoder(x, src_key_padding_mask=is_padding))


@pytest.mark.parametrize("is_training", [True, False])
def test_an_encoder_of_torch_with_padded_texts_is_cut(is_training: bool) -> None:
    texts = torch.randn(3, 5, 8), torch.arange(5) >= torch.tensor([[5], [3], [2]])
    whole = Encoder().train(is_training)
    expected = whole(*texts)[~texts[1]].detach()
    x: torch.Tensor = texts  # type: ignore[assignment]
    with torch.set_grad_enabled(is_training):
        for number in (0, 1):
            stage = stage_of(deepcopy(whole), "auto", number, texts)
            stage.begin(number, texts)
            x = stage.chunks[number](x)
    torch.testing.assert_close(x.detach()[~texts[1]], expected)


class Noisy(torch.nn.Module):
    """Has a layer for training only, and notes that it was trained."""

    def __init__(self) -> None:
        super().__init__()
        self.layers = torch.nn.ModuleList(torch.nn.Linear(4, 4) for _ in range(4))
        self.only_in_training = torch.nn.Linear(4, 4)
        self.register_buffer("was_trained", torch.zeros(()))

    def forward(self, x: torch.Tensor) -> torch.Tensor:
        if self.training:
            x = x + self.only_in_training(x)
            self.was_trained.fill_(1)
        for layer in self.layers:
            x = layer(x)
        return x


def test_stages_have_what_they_need_in_training_only() -> None:
    model, x = Noisy(), torch.randn(3, 4)
    expected = deepcopy(model)(x)
    first, last = (stage_of(model, "auto", its, (x[:2],)) for its in (0, 1))
    assert not model.was_trained  # by the passes before training
    assert model.only_in_training in {*first.model.modules()} - {*last.model.modules()}
    last.begin(1, x)
    torch.testing.assert_close(last.chunks[1](first.chunks[0](x)), expected)


class InPlace(torch.nn.Module):
    """Changes its inputs, and each of its layers what it is given."""

    def __init__(self) -> None:
        super().__init__()
        layers = (torch.nn.Sequential(torch.nn.ReLU(inplace=True), torch.nn.Linear(4, 4)) for _ in range(4))
        self.layers = torch.nn.ModuleList(layers)

    def forward(self, x: torch.Tensor) -> torch.Tensor:
        x += 1
        for layer in self.layers:
            x = layer(x)
        return x


class OfItsInputs(Centred):
    """Asks for the gradient of its inputs, as speech models do for activation checkpoints."""

    def forward(self, x: torch.Tensor) -> torch.Tensor:
        x = x[:, :]
        x.requires_grad = self.training
        for layer in self.layers:
            x = layer(x)
        return x


class Masked(Centred):
    """Also returns which of its results are positive, and a number. Its layers have samples on the second axis."""

    def forward(self, x: torch.Tensor) -> tuple[torch.Tensor, ...]:
        x = x.transpose(0, 1)
        for layer in self.layers:
            x = layer(x)
        return x.transpose(0, 1), x.transpose(0, 1) > 0, x.new_ones(())


def test_outputs_may_be_no_numbers_and_activations_have_samples_on_another_axis() -> None:
    model, x = Masked(), torch.randn(3, 5, 4)
    expected = model(x)
    first, last = (stage_of(model, [1], its, (x[:2],)) for its in (0, 1))
    last.begin(1, x)
    torch.testing.assert_close(last.chunks[1](first.chunks[0](x)), expected)


class Category(torch.nn.Module):
    """Of the first number of a sample, of which there are 3."""

    def __init__(self) -> None:
        super().__init__()
        self.table = torch.nn.Embedding(3, 4)

    def forward(self, x: torch.Tensor) -> torch.Tensor:
        return self.table(x[:, 0].long()) + x


@pytest.mark.parametrize(
    "make",
    [InPlace, OfItsInputs, lambda: torch.nn.Sequential(Category(), torch.nn.Linear(4, 4), torch.nn.Linear(4, 4))],
    ids=["in place", "gradient", "of categories"],
)
def test_stages_of_modules_that_change_their_inputs_or_take_few(make: Callable[[], torch.nn.Module]) -> None:
    """In the checks of such a module, too, its layers get valid inputs."""
    model, x = make(), torch.tensor([[1.0, 20, -30, 40], [2, -30, 20, 50]])
    given, expected = x.clone(), deepcopy(model)(x.clone())
    first, last = (stage_of(model, "auto", its, (given,)) for its in (0, 1))
    last.begin(1, given)
    torch.testing.assert_close(last.chunks[1](first.chunks[0](given)), expected)
    torch.testing.assert_close(given, x, rtol=0, atol=0)


class Mean(torch.nn.Module):
    """Over the samples of a batch."""

    def forward(self, x: torch.Tensor) -> torch.Tensor:
        return x - x.mean(0)


@pytest.mark.parametrize("mean", [Mean(), CentredInTraining()])
def test_without_example_inputs_the_first_pass_shows_it(mean: torch.nn.Module) -> None:
    model = torch.nn.Sequential(torch.nn.Linear(4, 4), torch.nn.Tanh(), torch.nn.Linear(4, 4), mean)
    first, last = (stage_of(model, [2], its).chunks for its in (0, 1))
    x = torch.randn(3, 4)
    first[0](x).sum().backward()
    last[1](torch.ones(2, 4))  # such as stand-ins of zeros: they say nothing
    with pytest.raises(ModelError, match="the output of the Sequential for a sample depends on other"):
        last[1](x)


def test_models_of_bfloat16_can_be_cut_into_stages() -> None:
    """NumPy has no such numbers."""
    model = torch.nn.Sequential(*(torch.nn.Linear(4, 4, dtype=torch.bfloat16) for _ in range(2)))
    inputs = (torch.ones(2, 4, dtype=torch.bfloat16),)
    assert len([*stage_of(model, "auto", 0, inputs).model.parameters()]) == 2


class Hooking(torch.nn.Module):
    def __init__(self, hook, clones):
        super().__init__()
        self.linear, self.hook, self.clones = torch.nn.Linear(3, 3), hook, clones

    def forward(self, x):
        x = x.clone() if self.clones else x
        if x.requires_grad:
            x.register_hook(self.hook)
        return self.linear(x)


class SharedStem(torch.nn.Module):
    """Its end uses the activations of the stem, or only its weights."""

    def __init__(self, hook=torch.neg, clones=False, skips=True):
        super().__init__()
        self.stem, self.skips = torch.nn.Linear(3, 3), skips
        self.layers = torch.nn.Sequential(Hooking(hook, clones), Hooking(hook, clones))

    def forward(self, x):
        first = self.stem(x)
        last = self.layers(first)
        return last * first if self.skips else self.stem(last)


class HookedStem(SharedStem):
    def __init__(self, hook, skips):
        super().__init__(lambda _: None, skips=skips)
        self.hook = hook

    def forward(self, x):
        first = self.stem(x)
        if first.requires_grad:
            first.register_hook(self.hook)
        last = self.layers(first)
        return last * first.tanh() if self.skips else self.stem(last)


CLAMPS = [lambda gradient: gradient.clamp(min=-1), lambda gradient: gradient.clamp(max=1)]


@pytest.mark.parametrize("hook", [*CLAMPS, lambda gradient: gradient / gradient.norm()])
def test_forward_may_clamp_only_a_gradient_that_one_stage_has_whole(hook):
    inputs = (torch.randn(2, 3),)
    with pytest.raises(ModelError, match=r"HookedStem\.forward clamps .* skips to layer 1"):
        stage_of(HookedStem(hook, skips=True), [1], 0, inputs)
    for accepted in HookedStem(hook, skips=False), HookedStem(lambda gradient: -0.3 * gradient, skips=True):
        assert len([*stage_of(accepted, [1], 0, inputs).model.parameters()]) == 4


@pytest.mark.parametrize("hook", [torch.neg, *CLAMPS])
def test_a_hook_on_activations_that_skip_stages_is_refused(hook):
    with pytest.raises(ModelError, match='layer 0 of "layers" changes the gradient of an input'):
        stage_of(SharedStem(hook), [1], 0, (torch.randn(2, 3),))


@pytest.mark.parametrize("change", [{"hook": lambda _: None}, {"clones": True}, {"skips": False}])
def test_hooks_that_change_no_gradient_of_other_stages_are_allowed(change):
    assert [*stage_of(SharedStem(**change), [1], 0, (torch.randn(2, 3),)).chunks] == [0]


class HookedLate(HookedStem):
    def forward(self, x):
        first = self.stem(x)
        last = self.layers(first)
        hooked = first if self.skips else first.clone()
        if hooked.requires_grad:
            hooked.register_hook(self.hook)
        return last + hooked


def test_a_late_hook_may_not_change_the_gradients_of_earlier_layers():
    inputs = (torch.randn(2, 3),)
    with pytest.raises(ModelError, match="call it before the layers"):
        stage_of(HookedLate(torch.neg, skips=True), [1], 0, inputs)
    for accepted in HookedLate(torch.neg, skips=False), HookedLate(lambda _: None, skips=True):
        assert len([*stage_of(accepted, [1], 0, inputs).model.parameters()]) == 4


class Conditioned(torch.nn.Linear):
    def forward(self, x, time=0):
        return x + super().forward(x + time).tanh()


class Recomputed(torch.nn.Module):
    def __init__(self, how, has_time):
        super().__init__()
        self.how = how
        self.time = torch.nn.Linear(3, 3) if has_time else torch.zeros_like
        self.layers = torch.nn.Sequential(*(Conditioned(3, 3) for _ in range(4)))

    def by_number(self, number, *args):
        return self.layers[number](*args)

    def forward(self, x):
        if self.how == "segments":
            return checkpoint_sequential(self.layers, 2, x, use_reentrant=False)
        time = self.time(x)
        for number, layer in enumerate(self.layers):
            call = (layer,) if self.how == "layers" else (self.by_number, number)
            x = checkpoint(*call, x, time, use_reentrant=False)
        return x


@pytest.mark.parametrize("cut", [1, 2])
@pytest.mark.parametrize(("how", "has_time"), [("layers", False), ("layers", True), ("segments", False)])
def test_layers_in_checkpoints_have_the_gradients_of_one_process(how, has_time, cut):
    whole = Recomputed(how, has_time).double()
    inputs = torch.randn(4, 3).double()
    parts = [deepcopy(whole), deepcopy(whole)]
    chunks = [stage_of(part, [cut], number, (inputs,)).chunks[number] for number, part in enumerate(parts)]
    loss = 0
    for micro_batch in inputs.split(2):
        chunks[1].begin_pass((micro_batch,))
        loss = loss + chunks[1](chunks[0]((micro_batch,))).square().sum()
    loss.backward()
    whole(inputs).square().sum().backward()
    for number, layer in enumerate(whole.layers):
        torch.testing.assert_close(parts[number >= cut].layers[number].weight.grad, layer.weight.grad)


@pytest.mark.parametrize("has_time", [False, True])
def test_a_checkpoint_that_looks_its_layer_up_is_refused(has_time):
    with pytest.raises(ModelError, match="pass each layer itself"):
        stage_of(Recomputed("numbers", has_time), [2], 0, (torch.randn(2, 3),))


@pytest.mark.parametrize("check", [True, False])
def test_a_reproducible_job_refuses_weights_of_three_blocks_also_without_the_check(check: bool) -> None:
    def check_blocks(num_uses: int, *, same_bits: bool) -> None:
        module = torch.nn.Sequential(*[torch.nn.Linear(4, 4)] * num_uses)
        model = LoopModule(module, (torch.randn(2, 4),), {}, (), Parallel(pipeline=2, check=check), seed=0)
        split_model(model, ModelAxes(num_stages=2)).check_blocks(same_bits=same_bits)

    check_blocks(2, same_bits=True)
    check_blocks(3, same_bits=False)
    with pytest.raises(ModelError, match=r'3 blocks share "0\.weight"'):
        check_blocks(3, same_bits=True)


def test_a_function_of_lists_takes_a_tensor_of_factors_beside_weights_of_other_stages() -> None:
    absent, own = torch.zeros(3), torch.zeros(3)
    give_away(absent, "absent")
    ones = [torch.ones(3)] * 2
    torch._foreach_addcmul_([absent, own], ones, ones, torch.tensor([2.0, 5.0]))
    assert own.tolist() == [5.0] * 3
