"""Uses of weights and hidden activations that depend on all their elements, which the tensor axis divides."""

from __future__ import annotations

from functools import partial

import torch
from torch import Tensor, nn
from torch.nn.functional import mse_loss

from habits.habit import habit
from habits.meshes import Mesh, with_calls
from habits.networks import FEATURES, POSITIONS, Block, Net, cnn, images, squares
from hpctrain import column, divided, replicated, row, split


def without_stages(mesh: Mesh) -> bool:
    return not mesh.has("pipeline")


def train_with(model, optimizer, loop, penalty):
    for x, y in map(loop.mine, loop.batches()):
        optimizer.zero_grad()
        loss = mse_loss(model(x), y) + 0.1 * penalty()
        loss.backward()
        loop.note(loop.mean(loss), "loss")
        optimizer.step()


@habit(works=with_calls)
def distance_to_reference(model, optimizer, loop):
    """Penalties on the distance to the weights of a whole model, with a learned factor."""
    reference = [*loop.create(seed=5)[0].requires_grad_(False).parameters()]

    def penalty():
        pairs = [*zip(model.parameters(), reference, strict=True)]
        squares = sum((q.abs() * (p - q) ** 2).sum() + (q - p).abs().mean() + torch.dist(p, q) for p, q in pairs)
        return 0.01 * (squares + (model.blocks[2].gain * model.blocks[0].down.weight).norm(p=1))

    train_with(model, optimizer, loop, penalty)


@habit(works=with_calls)
def group_lasso(model, optimizer, loop):
    """Penalties on norms of rows and columns, and on a slice of a matrix."""
    up, down = model.blocks[0].up.weight, model.blocks[0].down.weight
    transposed = down.T  # a view, which follows the steps

    def penalty():
        return up.norm(dim=0).mean() + transposed.norm(dim=0).max() + up[1::3].square().mean() + (up * down).sum()

    train_with(model, optimizer, loop, penalty)


@habit(works=without_stages)
def change_through_views(model, optimizer, loop):
    """Change rows, diagonals and masked elements of weights, through indices, views and `.data`."""
    loop.train(1)
    for layer in (model.blocks[0].up, model.blocks[1].down):
        layer.weight.data[-1].zero_()
        layer.weight.data[:, 1] *= 2
        layer.weight.detach().diagonal().add_(0.5)
        with torch.no_grad():
            layer.weight[layer.weight.abs() < 0.01] = 0
            layer.weight.view(-1)[::5].data.mul_(0.5)
            layer.weight.masked_fill_(torch.ones(layer.weight.shape, device=loop.device).tril(-3).bool(), 0.0)
            layer.bias.chunk(4)[2].fill_(1.0)
            torch.mul(layer.bias, torch.linspace(0, 1, len(layer.bias), device=loop.device), out=layer.bias)
        with torch.inference_mode():
            layer.weight.renorm_(2, 0, 0.5)
    loop.train(1)


@habit(works=without_stages)
def initialise_again(model, optimizer, loop):
    """Functions of `torch.nn.init` after `distribute`, with a common seed."""
    loop.train(1)
    torch.manual_seed(3)
    nn.init.orthogonal_(model.blocks[0].up.weight)
    nn.init.xavier_normal_(model.blocks[0].down.weight)
    nn.init.trunc_normal_(model.blocks[1].up.weight, std=0.02)
    nn.init.eye_(model.blocks[1].down.weight)
    nn.init.constant_(model.blocks[1].up.bias, 0.1)
    loop.train(1)


@habit(works=without_stages)
def swap_in_average(model, optimizer, loop):
    """Keep averages in a dict, put them into the model for an evaluation, and restore the weights."""
    averages = {name: p.detach().clone() for name, p in model.named_parameters()}
    loop.train(1)
    backup = {}
    for name, p in model.named_parameters():
        averages[name] = 0.5 * averages[name] + 0.5 * p.data
        backup[name] = p.data.clone()
        p.data.copy_(averages[name])
    with torch.no_grad():
        loop.backward(lambda outputs, targets: (outputs - targets).abs().sum(), *loop.batch())
    for name, p in model.named_parameters():
        p.data = backup[name]
    loop.train(1)


@habit()
def share_data_with_target(model, optimizer, loop):
    """`target.data = p.data` for the parameters of a whole model, as for a target network."""
    target = loop.create(seed=5)[0]
    loop.train(1)
    for q, p in zip(target.parameters(), model.parameters(), strict=True):
        q.data = p.data
    loop.note(target(loop.batch()[0]), "outputs")


@habit(model=cnn, data=images, works=with_calls)
def average_of_convolutions(model, optimizer, loop):
    """`AveragedModel` with `get_ema_multi_avg_fn`, and its `state_dict()` in a whole model."""
    utils = torch.optim.swa_utils
    averaged = utils.AveragedModel(model, multi_avg_fn=utils.get_ema_multi_avg_fn(0.5))
    for _ in range(2):
        loop.train(1)
        averaged.update_parameters(model)
    whole, (x, _) = loop.create(seed=5)[0], loop.batch()
    whole.load_state_dict(averaged.module.state_dict())
    with torch.no_grad():
        loop.note([averaged(x), whole(x)], "outputs")


@habit(works=with_calls)
def inner_step(model, optimizer, loop):
    """Differentiate through a step of `functional_call`, as in MAML."""
    for x, y in map(loop.mine, map(loop.on_every_replica, loop.batches())):
        optimizer.zero_grad()
        named = dict(model.named_parameters())
        gradients = torch.autograd.grad(mse_loss(model(x), y), [*named.values()], create_graph=True)
        fast = {name: p - 0.002 * g for (name, p), g in zip(named.items(), gradients, strict=True)}
        mse_loss(torch.func.functional_call(model, fast, (x,)), y).backward()
        optimizer.step()


@habit(works=with_calls)
def class_activation_map(model, optimizer, loop):
    """`retain_grad()` and `register_hook()` on a hooked hidden activation."""
    kept, gradients = [], []

    def keep(_, __, output):
        output.retain_grad()
        output.register_hook(gradients.append)
        kept.append(output)

    model.blocks[1].up.register_forward_hook(keep)
    model.blocks[1].down.register_full_backward_hook(lambda _, of_inputs, __: gradients.append(of_inputs[0]))
    x, y = loop.mine(loop.on_every_replica(loop.batch()))
    mse_loss(model(x), y).backward()
    loop.note([kept[0], kept[0].grad, *gradients], "activation and gradients")
    optimizer.step()


def in_place(width):
    return Net(width, lambda width: Block(width, lambda: nn.ReLU(inplace=True)))


@habit(model=in_place, works=without_stages)
def hook_before_in_place(model, optimizer, loop):
    """Keep activations that the next layer changes in place, and hook that layer too."""
    kept = []
    model.blocks[0].up.register_forward_hook(lambda _, __, output: kept.append(output))
    model.blocks[0].activation.register_forward_pre_hook(lambda _, inputs: kept.append(inputs[0]))
    x, y = loop.on_every_replica(loop.batch())
    loop.backward(lambda outputs, targets: (outputs - targets).square().sum(), x, y)
    sizes = [activation.detach().norm(dim=-1).mean().item() for activation in kept]
    sizes = [size for each in loop.from_all_ranks(sizes) for size in each]  # one stage has them, for each micro-batch
    loop.note(torch.tensor(sizes).view(-1, 2).mean(0), "sizes")
    optimizer.step()


@habit(works=without_stages)
def hooks_on_first_rank(model, optimizer, loop):
    """Only rank 0 logs activations, with a hook on each module, and sees the same as if all ranks did."""
    logged, batch = [], loop.batch()

    def hook_all():
        for layer in model.modules():
            layer.register_forward_hook(lambda _, __, output: logged.append(output.detach().abs().amax().item()))

    if loop.rank == 0:
        hook_all()
    loop.backward(squares, *batch)
    alone, logged[:] = [*logged], []
    if loop.rank != 0:
        hook_all()
    loop.backward(squares, *batch)
    loop.note(loop.from_first_rank(float(bool(alone) and alone == logged)), "is the same")
    optimizer.step()


def with_mask(width):
    model = Net(width)
    model.blocks[0].activation.register_forward_hook(
        lambda _, __, out: out.softmax(-1) * torch.arange(width, device=out.device)
    )
    return model


@habit(model=with_mask, works=with_calls)
def masking_hook_before_distribute(model, optimizer, loop):
    """A hook from before `distribute` that combines all hidden features."""
    loop.train()


@habit(works=with_calls)
def replace_by_softmax(model, optimizer, loop):
    """After `distribute`, replace an activation function by one of all features, and wrap a layer."""
    model.blocks[0].activation = nn.Softmax(-1)
    loop.train(1)
    up = model.blocks[1].up
    model.blocks[1].up = nn.Sequential(up, nn.LogSoftmax(-1))
    with torch.no_grad():
        loop.note(model(loop.batch()[0]), "outputs")
    model.blocks[1].up = up


class Keeping(Block):
    """One activation function for hidden and for complete features; keeps the hidden ones."""

    def forward(self, x: Tensor) -> Tensor:
        return self.activation(self.down(self.hidden_of(x)))

    def hidden_of(self, x: Tensor) -> Tensor:
        self.hidden = self.activation(self.up(x))
        return self.hidden


@habit(model=lambda width: Net(width, Keeping), works=with_calls)
def penalty_on_attribute(model, optimizer, loop):
    """Penalties on activations in an attribute of a block, from one of its methods, and of a shared layer."""
    kept, x = [], torch.linspace(-1, 1, 2 * loop.width, device=loop.device).view(2, -1)
    model.blocks[0].activation.register_forward_hook(lambda _, __, output: kept.append(output))

    def penalty():
        of_layers = model.blocks[1].hidden.norm(dim=-1).mean() + kept[-1].std(-1).mean() + kept[-2].std(-1).mean()
        return of_layers + model.blocks[1].hidden_of(x).logsumexp(-1).mean()

    train_with(model, optimizer, loop, penalty)


class Collecting(Block):
    """Adds its hidden activations to a list, and has some in a dict."""

    def __init__(self, width: int) -> None:
        super().__init__(width)
        self.hidden, self.last = [], {}

    def forward(self, x: Tensor) -> Tensor:
        self.hidden.append(self.activation(self.up(x)))
        self.last["pair"] = x.detach(), self.hidden[-1].detach()
        return x + self.down(self.hidden[-1])


@habit(model=partial(Net, block=Collecting), works=with_calls)
def penalty_on_list(model, optimizer, loop):
    """Penalties on activations that a block adds to a list, also on those of an earlier pass."""
    block = model.blocks[1]
    with torch.no_grad():
        model(torch.ones(2, POSITIONS, FEATURES, device=loop.device))

    def penalty():
        return block.hidden[-1].std(-1).mean() + block.hidden[0].std() * block.last["pair"][1].std(-1).mean()

    train_with(model, optimizer, loop, penalty)
    loop.note(len(block.hidden), "length")


COLLECTED: list[Tensor] = []


class Logging(Block):
    """Keeps activations only if it is told to, so not for the example inputs."""

    where = ""

    def forward(self, x: Tensor) -> Tensor:
        hidden = self.activation(self.up(x))
        if self.where == "attribute":
            self.kept = hidden.detach()
        elif self.where == "global":
            COLLECTED[:] = [hidden.detach()]
        elif self.where == "whole":
            self.kept = x.detach()
        return x + self.down(hidden)


def log_kept(model, loop, where):
    model.blocks[0].where = where
    model(loop.batch()[0])
    loop.note((COLLECTED.pop() if where == "global" else model.blocks[0].kept).std(), "deviation")


@habit(model=partial(Net, block=Logging))
def log_attribute(model, optimizer, loop):
    """Log hidden activations that a block keeps in an attribute, but not for `example_inputs`."""
    log_kept(model, loop, "attribute")


@habit(model=partial(Net, block=Logging))
def log_global_list(model, optimizer, loop):
    """Log hidden activations that a block puts into a global list."""
    log_kept(model, loop, "global")


@habit(model=partial(Net, block=Logging), works=with_calls)
def log_whole_attribute(model, optimizer, loop):
    """Log the inputs that a block keeps in an attribute, but not for `example_inputs`."""
    log_kept(model, loop, "whole")


@habit()
def copy_by_constructor(model, optimizer, loop):
    """`torch.tensor`, `as_tensor` and `asarray` of weights and gradients."""
    loop.backward(squares, *loop.batch())
    for p in model.parameters():
        for x in (p, p.data, p.grad):
            copies = torch.tensor(x), torch.as_tensor(x, dtype=torch.complex128).real, torch.asarray(x, copy=True)
            loop.note(copies, "copies")
    optimizer.step()


class MultiQuery(nn.Module):
    """Two heads with one key, and a norm of their features."""

    def __init__(self, width: int) -> None:
        super().__init__()
        self.num_heads = 2
        self.up, self.down = nn.Linear(width, 2 * width), nn.Linear(width, width)
        self.key, self.squash, self.norm = nn.Linear(width, width // 2), nn.Tanh(), nn.LayerNorm(width)
        self.softmax = nn.Softmax(-1)

    def forward(self, x: Tensor) -> Tensor:
        query, value = self.up(x).unflatten(-1, (2, self.num_heads, -1)).permute(2, 0, 3, 1, 4)
        weights = self.softmax(query @ self.squash(self.key(x)).mT.unsqueeze(1))
        return x + self.down(self.norm((weights @ value).transpose(1, 2).flatten(2)))


_MULTI_QUERY = {
    **dict.fromkeys(("blocks.0", "blocks.1"), divided("num_heads")),
    "*.up": column(2),
    "*.key": replicated(),
    "*.norm": split(),
    "*.down": row(),
}


@habit(model=lambda width: Net(width, MultiQuery), placements=_MULTI_QUERY, works=with_calls)
def penalty_inside_attention(model, optimizer, loop):
    """Penalties on hooked activations of every layer of an attention with one key for all heads."""
    kept = []
    for layer in model.blocks[0].children():
        layer.register_forward_hook(lambda _, inputs, output: kept.extend((inputs[0], output)))

    def penalty():
        terms = [activation.cumsum(-1).cumsum(1).square().mean() for activation in kept]
        kept.clear()
        return 0.001 * sum(terms)

    train_with(model, optimizer, loop, penalty)


@habit(works=with_calls)
def compile_step_with_penalty(model, optimizer, loop):
    """`torch.compile` of a function with the model, a hook and a penalty on weights."""
    torch.compiler.reset()  # or it would use the graph of one process, whose model has no hooks of hpctrain
    kept = []
    model.blocks[0].activation.register_forward_hook(lambda _, __, output: kept.append(output))

    @torch.compile(backend="aot_eager")
    def loss_of(x, y):
        return mse_loss(model(x), y) + 0.1 * (model.blocks[0].up.weight.norm(dim=0).sum() + kept.pop().std(-1).mean())

    for x, y in map(loop.mine, loop.batches()):
        optimizer.zero_grad()
        loss_of(x, y).backward()
        optimizer.step()


@habit(works=with_calls)
def weights_and_hooks_in_transform(model, optimizer, loop):
    """`vmap(grad(...))` by the inputs, of a loss with a hidden weight and a hooked activation."""
    kept = []
    model.blocks[0].up.register_forward_hook(lambda _, __, output: kept.append(output))

    def loss_of(x):
        return model(x).square().sum() + (kept.pop() @ model.blocks[0].down.weight.T).logsumexp(-1).sum()

    loop.note(torch.func.vmap(torch.func.grad(loss_of))(loop.batch()[0][:2]), "gradients")
