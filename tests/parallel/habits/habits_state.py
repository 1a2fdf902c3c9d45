"""Habits that save and load weights and the state of optimizers."""

from __future__ import annotations

import io

import torch

from habits.habit import habit
from habits.meshes import everywhere
from habits.networks import Net, adamw, sequential, sgd

MIXED = {"precision": "bf16_mixed"}


@habit(optimizer=adamw, works=everywhere)
@habit("whole_state_sequential", model=sequential, works=everywhere)
def whole_state(model, optimizer, loop):
    """`hpctrain.state_dict`, and `hpctrain.load_state_dict` for a new model."""
    loop.train(1)
    state = loop.from_first_rank(loop.state_dict())
    loop.note({"model": dict(state["model"]), "optimizer": state["optimizer"]}, "state")
    loop.distribute(*loop.create(seed=1))
    loop.load_state_dict(state)
    loop.train(1)


@habit(optimizer=adamw, works=everywhere)
def roll_back(model, optimizer, loop):
    """Keep `hpctrain.state_dict` in memory, and go back to it after a step."""
    loop.train(1)
    state = loop.state_dict()
    loop.train(1)
    loop.load_state_dict(loop.from_first_rank(state))
    loop.train(1)


@habit(optimizer=adamw, works=everywhere)
def resume_from_one_process(model, optimizer, loop):
    """Distribute a model and an optimizer that have made a step."""
    model, optimizer = loop.create(seed=1)
    model(loop.batch()[0]).square().mean().backward()
    optimizer.step()
    loop.distribute(model, optimizer)
    loop.train()


@habit(optimizer=adamw)
@habit("save_in_consensus_sequential", model=sequential)
def save_in_consensus(model, optimizer, loop):
    """Rank 0 saves both `state_dict()` inside `consensus`; the next job loads them before `distribute`."""
    loop.train(1)
    with loop.consensus():
        weights, state = loop.from_first_rank((model.state_dict(), optimizer.state_dict()))
    model, optimizer = loop.create(seed=1)
    model.load_state_dict(weights)
    optimizer.load_state_dict(state)
    loop.distribute(model, optimizer)
    loop.train(1)


@habit(optimizer=adamw)
def save_without_consensus(model, optimizer, loop):
    """Rank 0 saves both `state_dict()` outside `consensus`; the next job loads them after `distribute`."""
    loop.train(1)
    file = io.BytesIO()
    torch.save((model.state_dict(), optimizer.state_dict()), file)
    weights, state = torch.load(io.BytesIO(loop.from_first_rank(file.getvalue())), loop.device)
    model, optimizer = loop.distribute(*loop.create(seed=1))
    model.load_state_dict(weights)
    optimizer.load_state_dict(state)
    loop.train(1)


@habit()
def load_whole_weights(model, optimizer, loop):
    """`model.load_state_dict` of whole weights, between steps."""
    loop.train(1)
    model.load_state_dict(loop.create(seed=1)[0].state_dict())
    loop.train(1)


@habit(model=sequential, works=everywhere)
def load_in_consensus(model, optimizer, loop):
    """`model.load_state_dict` of whole weights inside `consensus`."""
    loop.train(1)
    with loop.consensus():
        model.load_state_dict(loop.create(seed=1)[0].state_dict())
    loop.train(1)


class Pretrained(Net):
    def save_pretrained(self):
        return {name: value.clone() for name, value in self.state_dict().items()}


@habit(model=Pretrained, works=everywhere)
def own_method_saves(model, optimizer, loop):
    """A method of the module saves it on rank 0, inside `consensus`."""
    loop.train(1)
    with loop.consensus():
        loop.note(loop.from_first_rank(model.save_pretrained() if loop.rank == 0 else None), "saved")
    loop.train(1)


@habit(model=sequential, works=everywhere)
def original_module(model, optimizer, loop):
    """Use the module that was passed to `distribute`, not the one that it returns."""
    original, optimizer = loop.create(seed=1)
    loop.note(loop.distribute(original, optimizer)[0] is original, "is the same")
    loop.train(1)
    with loop.consensus():
        loop.note(loop.from_first_rank(dict(original.state_dict())), "saved")


@habit()
def pickle_the_model(model, optimizer, loop):
    """`torch.save(model)`."""
    loop.train(1)
    file = io.BytesIO()
    torch.save(model, file)
    copy = torch.load(io.BytesIO(loop.from_first_rank(file.getvalue())), loop.device, weights_only=False)
    loop.note(copy(loop.batch()[0]), "outputs")


@habit(optimizer=adamw)
def read_moments(model, optimizer, loop):
    """Log the norm of the moments in `optimizer.state`."""
    loop.train(1)
    loop.note(sum(state["exp_avg"].square().sum().item() for state in optimizer.state.values()))
    loop.train(1)


@habit(optimizer=adamw)
def reset_moments(model, optimizer, loop):
    """`optimizer.state.clear()` between steps."""
    loop.train(1)
    optimizer.state.clear()
    loop.train(1)


@habit(optimizer=adamw)
def second_phase(model, optimizer, loop):
    """`close`, and `distribute` again with another optimizer."""
    loop.train(1)
    loop.close()
    loop.distribute(model, sgd(model))
    loop.train(1)


@habit(settings=MIXED, works=everywhere)
@habit("mixed_precision_sequential", model=sequential, settings=MIXED, works=everywhere)
def mixed_precision(model, optimizer, loop):
    """`bf16_mixed` with inputs in float32, and a pass in `no_grad()` before the step."""
    for x, y in loop.batches(3):
        optimizer.zero_grad()
        loop.backward(lambda outputs, targets: (outputs.to(targets) - targets).square().sum() / 4, x, y)
        with torch.no_grad():
            loop.backward(lambda outputs, _: outputs.float().square().sum(), x, y)
        optimizer.step()


@habit(settings=MIXED, works=everywhere)
def mixed_precision_resume(model, optimizer, loop):
    """`bf16_mixed` continues bit for bit from `hpctrain.state_dict`."""
    loop.train(1)
    state, (x, y), ends = loop.from_first_rank(loop.state_dict()), loop.batch(), []
    for is_resumed in (False, True):
        if is_resumed:
            loop.distribute(*loop.create(seed=1))
            loop.load_state_dict(state)
        loop.optimizer.zero_grad()
        loop.backward(lambda outputs, targets: (outputs.to(targets) - targets).square().sum() / 4, x, y)
        loop.optimizer.step()
        ends.append(loop.from_first_rank(loop.state_dict())["model"])
    loop.note([name for name in ends[0] if not torch.equal(ends[0][name], ends[1][name])], "weights that differ")
