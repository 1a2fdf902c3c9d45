"""The model of a rank on the meta device, and its pass over a micro-batch of samples with the greatest length."""

from __future__ import annotations

from collections.abc import Sequence
from dataclasses import dataclass
from typing import Any

import torch

from hpctrain.collectives.group import Group
from hpctrain.comm.solo import Solo
from hpctrain.errors import ModelError
from hpctrain.model_parallel.tensor.torch_placed import PlacedLayers, copy_structure
from hpctrain.model_parallel.torch_user_module import required_placements
from hpctrain.nn.domain_axis import DomainAxis
from hpctrain.nn.experts import ExpertAxis
from hpctrain.nn.tensor_axis import TensorAxis
from hpctrain.nn.torch_operator import torch_axis
from hpctrain.nn.without_communication import without_communication
from hpctrain.parallel.adapters.torch_precision import in_precision
from hpctrain.parallel.torch_activation_checkpointing import recompute_activations
from hpctrain.parallel.torch_split_block_inputs import SplitBlockInputs
from hpctrain.pretrained.hub import quiet
from hpctrain.pretrained.memory.torch_shape_trace import PassMoment, ShapeTensor, ShapeTrace
from hpctrain.pretrained.torch_causal_lm import CausalLM
from hpctrain.pretrained.torch_lever_pass import accept_layouts
from hpctrain.pretrained.torch_lever_trials import attend_by_record
from hpctrain.pretrained.torch_seq2seq import Seq2Seq
from hpctrain.pretrained.torch_task import PretrainedTask
from hpctrain.pretrained.torch_token_loss import token_losses
from hpctrain.train.tasks.torch_task_engine import upcast


@dataclass(frozen=True)
class PassShape:
    """All that decides the activations of a model. `length`: the tokens of a sample, or the side of an image."""

    num_samples: int
    length: int
    precision: str
    recomputes: bool
    splits_inputs: bool
    tensor: int
    levers: Sequence[str]


class _SplitShapes(SplitBlockInputs):
    """Stands for the first of `degree` ranks, which all have the same inputs."""

    tensor_type = ShapeTensor

    def __init__(self, degree: int) -> None:
        super().__init__(Group(Solo()))
        self._degree = degree

    def _own(self, memory: torch.Tensor) -> torch.Tensor:
        return memory[: -(-len(memory) // (8 * self._degree)) * 8]  # whole numbers of any dtype

    def _gather(self, own: torch.Tensor) -> torch.Tensor:
        return own.new_empty(self._degree * len(own))

    def _is_restored_everywhere(self, memory: torch.Tensor, own: torch.Tensor) -> bool:
        return len(memory) > 0


def part_of_rank(whole: torch.nn.Module, degree: int) -> torch.nn.Module:
    """Return a copy of the model with the layers that the first of `degree` ranks of `tensor` has."""
    model = copy_structure(whole)
    if degree > 1:
        _, axis, _ = without_communication(DomainAxis(), TensorAxis(0, degree), ExpertAxis(), lambda _: None)
        PlacedLayers(model, required_placements(model, degree), torch_axis(axis)).place()
    return model


def trace_pass(
    task: PretrainedTask, whole: torch.nn.Module, shape: PassShape, needed_names: Sequence[str]
) -> list[PassMoment]:
    """Return the moments of a forward and a backward pass, at least of those parameters. Raises ModelError."""
    model = part_of_rank(whole, shape.tensor)
    if shape.recomputes:
        recompute_activations(model, _SplitShapes(shape.tensor) if shape.splits_inputs else None)
    trace = ShapeTrace()
    try:
        with quiet(), in_precision(model, shape.precision):
            trace.watch(model, needed_names)
            with trace:
                if isinstance(task, CausalLM):
                    _choose_levers(task, model, shape.levers)
                    trace.moments.clear()
                _losses(task, model, shape).sum().backward()
    except Exception as error:  # a model may raise anything
        text = task.config.get_text_config()
        for key in ("num_attention_heads", "num_key_value_heads"):
            heads = getattr(text, key, None)
            if isinstance(heads, int) and heads % shape.tensor:
                raise ModelError(f"parallel.tensor={shape.tensor} must divide the model's {key}, {heads}") from error
        reason = str(error).partition("\n")[0]
        raise ModelError(
            f"the activations of a {task.config.model_type} cannot be counted from its config ({reason:.200}): check "
            "model.options, or omit --gpu-memory to plan with its weights"
        ) from error
    return trace.moments


def _choose_levers(task: CausalLM, model: Any, wanted: Sequence[str]) -> None:
    """Training compares values to choose them. Shapes show whether the model changes the logits of its head."""
    levers = {*wanted}
    of_head = []
    with torch.no_grad(), model.get_output_embeddings().register_forward_hook(lambda *call: of_head.append(call[2])):
        if model(input_ids=torch.ones(1, 2, dtype=torch.int64))["logits"] is not of_head[0]:
            levers.discard("chunked")
    if model.config.get_text_config()._attn_implementation != "sdpa":
        levers.discard("unpadded")
    if "unpadded" in levers:
        attend_by_record(model)
    accept_layouts(model)
    task.levers = tuple(levers)


def _losses(task: PretrainedTask, model: Any, shape: PassShape) -> Any:
    tokens = torch.ones(shape.num_samples, shape.length, dtype=torch.int64)
    if isinstance(task, CausalLM):
        batch = task.collate([*tokens])
        losses = task.loss(upcast(model(**task.inputs(batch))), batch)
        return sum(losses.values()) if isinstance(losses, dict) else losses
    inputs = {"input_ids": tokens, "attention_mask": torch.ones_like(tokens)}
    inputs["attention_mask"][1:, -1] = 0  # padding needs a mask in each layer
    if isinstance(task, Seq2Seq):
        inputs["decoder_input_ids"] = tokens
    if task.reads_images:
        sizes = shape.num_samples, getattr(task.config, "num_channels", 3), shape.length, shape.length
        inputs = {"pixel_values": torch.empty(sizes)}
    logits = upcast(model(**inputs))["logits"]
    return token_losses(logits, torch.zeros(logits.shape[:-1], dtype=torch.int64))
