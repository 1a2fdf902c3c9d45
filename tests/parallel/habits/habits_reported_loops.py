"""Loops that have failed in other libraries. Each docstring names the report on GitHub that gave the idea."""

from __future__ import annotations

from functools import partial

import torch
from torch import nn
from torch.nn.functional import mse_loss
from torch.nn.utils import prune
from torch.optim.swa_utils import AveragedModel

from habits.habit import habit
from habits.habits_gradients import steps
from habits.meshes import everywhere, with_calls
from habits.networks import TOKENS, Net, cross_entropy, language_model, squares, tokens


def decay_of_matrices(model):
    named = [*model.named_parameters()]
    matrices, others = ([(name, p) for name, p in named if (p.dim() > 1) == wanted] for wanted in (True, False))
    groups = [{"params": matrices, "weight_decay": 0.5}, {"params": others, "weight_decay": 0.0, "lr": 3e-3}]
    return torch.optim.AdamW(groups, lr=1e-3, eps=1e-3)


@habit(optimizer=decay_of_matrices, works=everywhere)
def parameter_groups(model, optimizer, loop):
    """Named groups of parameters with a scheduler, and their state.

    pytorch/pytorch#101343
    """
    scheduler = torch.optim.lr_scheduler.LambdaLR(optimizer, [lambda step: 0.5**step, lambda step: 1 + step])
    for _ in range(2):
        loop.train(1)
        scheduler.step()
    loop.note(loop.from_first_rank(loop.state_dict())["optimizer"], "state")


def optimizer_of(kind, model, **options):
    return kind(model.parameters(), lr=1e-3, eps=1e-3, **options)


@habit("foreach_optimizer", optimizer=partial(optimizer_of, torch.optim.Adamax, foreach=True), works=everywhere)
@habit("fused_optimizer", optimizer=partial(optimizer_of, torch.optim.AdamW, fused=True), works=everywhere)
def fast_optimizer(model, optimizer, loop):
    """An optimizer with `foreach` or `fused`.

    pytorch/pytorch#119850 and #112108
    """
    loop.train()


class Lars(torch.optim.Optimizer):
    def __init__(self, model):
        super().__init__(model.parameters(), {"lr": 0.01})

    @torch.no_grad()
    def step(self):
        for group in self.param_groups:
            for p in group["params"]:
                if p.grad is not None:
                    p.sub_(p.grad * (group["lr"] * p.norm() / (p.grad.norm() + 0.1)))


@habit(optimizer=Lars)
def optimizer_with_norms(model, optimizer, loop):
    """An optimizer of one's own that needs the norm of each weight (LARS).

    Lightning-AI/pytorch-lightning#4974
    """
    loop.train()


def two_optimizers(model):
    first = [*model.stem.parameters(), *model.blocks[0].parameters()]
    rest = [p for p in model.parameters() if not any(p is other for other in first)]
    return [torch.optim.SGD(first, lr=0.01, momentum=0.5), torch.optim.Adam(rest, lr=1e-3, eps=1e-3)]


@habit(optimizer=two_optimizers)
def alternating_optimizers(model, optimizers, loop):
    """Two optimizers that take turns, each with its own loss, as in a GAN.

    Lightning-AI/pytorch-lightning#19773
    """
    for turn, (x, y) in enumerate(loop.batches(3)):
        optimizers[turn % 2].zero_grad()
        loop.backward(squares, x, y if turn % 2 else -y)
        optimizers[turn % 2].step()


@habit(optimizer=lambda model: torch.optim.SGD(model.head.parameters(), lr=0.01, momentum=0.5))
def add_param_group(model, optimizer, loop):
    """`add_param_group` for the trunk, after steps of the head.

    Lightning-AI/pytorch-lightning#20340
    """
    loop.train(1)
    model.zero_grad()
    optimizer.add_param_group({"params": model.blocks.parameters(), "lr": 0.005})
    loop.train()


@habit()
def averaged_model(model, optimizer, loop):
    """`torch.optim.swa_utils.AveragedModel`.

    Lightning-AI/pytorch-lightning#9938
    """
    average = AveragedModel(model)
    for _ in range(2):
        loop.train(1)
        average.update_parameters(model)
    with torch.no_grad():
        loop.note(average(loop.batch()[0]), "outputs")


@habit()
def prune_later(model, optimizer, loop):
    """`prune.l1_unstructured` between steps.

    Lightning-AI/pytorch-lightning#7505
    """
    loop.train(1)
    prune.l1_unstructured(model.blocks[0].up, "weight", 0.5)
    loop.train()


def pruned(width):
    model = Net(width)
    prune.l1_unstructured(model.blocks[1].up, "weight", 0.5)
    return model


@habit(model=pruned)
def pruned_model(model, optimizer, loop):
    """A model that was pruned before `distribute`.

    Lightning-AI/pytorch-lightning#7505
    """
    loop.train()


@habit()
def post_accumulate_hook(model, optimizer, loop):
    """`register_post_accumulate_grad_hook` that normalises each gradient.

    pytorch/pytorch#129450
    """

    def normalise(p):
        p.grad /= p.grad.norm() + 0.1

    for p in model.parameters():
        p.register_post_accumulate_grad_hook(normalise)
    loop.train()


@habit(optimizer=lambda model: [torch.optim.SGD([p], lr=0.01) for p in model.parameters()])
def step_in_backward(model, optimizers, loop):
    """An optimizer for each parameter, which steps in a hook of the backward pass.

    pytorch/pytorch#98419
    """

    def step(optimizer, _):
        optimizer.step()
        optimizer.zero_grad()

    for p, optimizer in zip(model.parameters(), optimizers, strict=True):
        p.register_post_accumulate_grad_hook(partial(step, optimizer))
    for x, y in loop.batches():
        loop.backward(squares, x, y)


@habit()
def largest_gradient(model, optimizer, loop):
    """`clip_grad_norm_` with the maximum norm and `foreach`, and the norm afterwards.

    pytorch/pytorch#88621
    """
    for _ in steps(optimizer, loop):
        loop.note(nn.utils.clip_grad_norm_(model.parameters(), 0.05, torch.inf, foreach=True), "norm")
        loop.note(loop.gradient_norm(), "norm after clipping")


@habit(works=with_calls)
def accumulate_backward(model, optimizer, loop):
    """Accumulate gradients of several `backward()`, with fewer at the end of an epoch.

    huggingface/transformers#34645
    """
    for passes in (3, 1):
        for x, y in map(loop.mine, loop.batches(passes)):
            (mse_loss(model(x), y) / passes).backward()
        optimizer.step()
        model.zero_grad()


@habit(model=language_model, data=tokens)
def resize_embedding(model, optimizer, loop):
    """Copy the rows of an embedding into a larger one.

    huggingface/transformers#26259
    """
    loop.train(1, cross_entropy)
    larger = torch.zeros(TOKENS + 2, model.stem.weight.shape[1], device=loop.device)
    larger[:TOKENS] = model.stem.weight.data
    loop.note(larger, "rows")


@habit()
def initialise_by_index(model, optimizer, loop):
    """Set rows and columns of a weight through indices.

    huggingface/transformers#43783
    """
    model.blocks[0].up.weight.data[-1].zero_()
    with torch.no_grad():
        model.blocks[1].down.weight[:, 1] = 0.1
    loop.train()


@habit()
def initialise_after_distribute(model, optimizer, loop):
    """`nn.init` after `distribute`, with a common seed.

    deepspeedai/DeepSpeed#846
    """
    torch.manual_seed(4)
    nn.init.orthogonal_(model.blocks[0].up.weight)
    nn.init.xavier_uniform_(model.blocks[1].down.weight)
    loop.train()


@habit()
def load_some_weights(model, optimizer, loop):
    """`load_state_dict(strict=False)` with the weights of one block.

    deepspeedai/DeepSpeed#4534
    """
    other = loop.create(seed=1)[0].state_dict()
    model.load_state_dict({name: other[name] for name in other if name.startswith("blocks.1.")}, strict=False)
    loop.train()


@habit(model=language_model, data=tokens, settings={"bucket_bytes": 256})
def generate_between_steps(model, optimizer, loop):
    """Generate tokens between steps, for longer on one replica.

    deepspeedai/DeepSpeed#1888
    """
    loop.train(1, cross_entropy)
    prompts, outputs = loop.batch()[0][:2], {}
    for number in loop.mine(torch.arange(2)).tolist():
        text = prompts[number : number + 1]
        with torch.no_grad():
            for _ in range(1 + number):
                logits = model(text)[:, -1]
                text = torch.cat([text, logits.argmax(-1, keepdim=True)], 1)
        outputs[number] = logits
    loop.note({key: value for each in loop.from_all_ranks(outputs) for key, value in each.items()}, "logits")
    loop.train(1, cross_entropy)


@habit(works=with_calls)
def rollouts_then_epochs(model, optimizer, loop):
    """Several passes in evaluation mode, then several steps on their results (PPO).

    deepspeedai/DeepSpeed#1903
    """
    x, _ = loop.batch()
    model.eval()
    with torch.no_grad():
        old = model(model(x))
    model.train()
    for _ in range(2):
        optimizer.zero_grad()
        mse_loss(model(loop.mine(x)), loop.mine(old)).backward()
        optimizer.step()


@habit()
def same_dtype_again(model, optimizer, loop):
    """`model.to(device)` and `model.double()` that change nothing, between steps.

    pytorch/pytorch#114733
    """
    loop.train(1)
    model.to(loop.device).double()
    loop.train(1)
