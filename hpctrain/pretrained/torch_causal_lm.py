"""The task `causal_lm`: a language model learns the next token of texts, or of the answers in chats."""

from __future__ import annotations

from collections.abc import Callable, Mapping
from functools import partial
from math import exp, inf
from typing import Any

import torch
from torch.nn.functional import pad

from hpctrain.errors import SettingsError
from hpctrain.job.levers import chosen_levers, excluded_levers
from hpctrain.job.settings import Job
from hpctrain.pretrained.torch_causal_records import CausalRecords, text_costs
from hpctrain.pretrained.torch_generate import end_tokens, fixed_positions, generate
from hpctrain.pretrained.torch_lever_pass import LOSSES, accept_layouts
from hpctrain.pretrained.torch_lever_trials import attend_by_record, failing_levers
from hpctrain.pretrained.torch_own_loss import loss_difference
from hpctrain.pretrained.torch_token_layout import lay_out
from hpctrain.pretrained.torch_token_loss import plain_token_losses, token_losses
from hpctrain.train.engines.torch_compile import compile_function
from hpctrain.train.tasks.torch_task_engine import on_device


class CausalLM(CausalRecords):
    """Its batches are the model's arguments, the next tokens (negative where none is learned), and a `TokenLayout`.

    Attributes:
        levers: those of `training.levers` that are on, from `prepare_model` on.
    """

    levers: tuple[str, ...] = ()
    _label_cost = 0.0  # of the logits of a token, in units of the rest of its pass

    @property
    def _router_factor(self) -> float:
        """The weight of the loss that balances the load of experts; 0 if the model does not compute it."""
        config = self.config.get_text_config()
        factor: float = getattr(config, "router_aux_loss_coef", 0.0) or getattr(config, "aux_loss_coef", 0.0)
        return factor if getattr(config, "output_router_logits", False) else 0.0

    def _try_model(self, model: Any, example: Any, job: Job) -> str:
        """Also chooses the levers. Two made-up records stand for the example, which may be long."""
        if self._router_factor and (job.parallel.pipeline != 1 or job.parallel.domain != 1 or job.privacy.is_on):
            raise SettingsError(
                "the router's loss needs all layers and tokens of a batch, which parallel.pipeline, parallel.domain "
                "and privacy keep apart: omit them, or set model.options.output_router_logits=false"
            )
        tokens = self.shortened({"input_ids": torch.zeros(2, self.max_tokens)})["input_ids"]
        records = [tokens[0, : max(2, len(tokens[0]) - 2)], tokens[1]]
        move = partial(on_device, device=example[1].device, in_float64=False)
        self._ranks.once(lambda: self._check_loss(model, move(self._collate(records, feeds_last=True))))

        reasons = excluded_levers(job)
        if self.max_tokens > (length := fixed_positions(self.config.get_text_config())):
            self.model_notes.append(
                f"a text of more than {length:,.0f} tokens changes the positions of its micro-batch (LongRoPE), so "
                "results depend on how batches are divided"
            )
            reasons.setdefault("balanced", "the model's positions depend on the longest text of a batch")
        wanted = [lever for lever in job.training.levers if lever not in reasons]
        if wanted:
            trials = partial(failing_levers, model, move(self.collate(records)), wanted, job.training.precision)
            reasons |= self._ranks.once(lambda: trials(has_stages=job.parallel.pipeline != 1))
        self.levers, header = chosen_levers(job.training.levers, reasons)
        self.pads = "unpadded" not in self.levers
        if self.pads and self._data.packing == "apart":
            raise SettingsError(f'data.packing=apart needs the lever "unpadded", but the levers are {header}: omit it')
        if not self.pads:
            attend_by_record(model)
        if self.levers:
            compiles_loss = job.training.compile and example[1].is_cuda
            accept_layouts(model, compile_function(plain_token_losses) if compiles_loss else token_losses)
        if "labelled" in self.levers:
            layers = model.num_parameters(exclude_embeddings=True)
            head = model.get_output_embeddings().weight
            is_tied = head is model.get_input_embeddings().weight
            self._label_cost = head.numel() / max(layers if is_tied else layers - head.numel(), 1)
        return header

    def _check_loss(self, model: Any, batch: Any) -> None:
        """Most models shift the labels themselves, but the decoders of the BART family take the next tokens."""
        targets = batch[1].masked_fill(batch[1] < 0, -100)
        compare = partial(loss_difference, self, model, batch, name=self._name)
        error = compare({**batch[0], "labels": targets.roll(1, dims=1)})
        if error and compare({**batch[0], "labels": targets}):
            raise error

    def num_tokens(self, sample: Any) -> int:
        """See `TextTask`."""
        return sum(map(len, _records_of(sample)))

    def short_batch(self, num_samples: int) -> Any:
        """The whole model may have no room for a long text."""
        return self.collate([self.example()] * num_samples)

    def sample_cost(self) -> Callable[[Any, Any], Any] | None:
        """For the lever "balanced"."""
        return partial(text_costs, label_cost=self._label_cost) if "balanced" in self.levers else None

    def collate(self, samples: list[Any]) -> Any:
        """Padded on the right, which no real token of a causal model sees: so only the router's loss needs a mask."""
        return self._collate(samples, feeds_last=bool(self._router_factor))

    def _collate(self, samples: list[Any], *, feeds_last: bool) -> Any:
        """The last token of a record predicts nothing, but counts in the router's loss."""
        packed = [*map(_records_of, samples)]
        if feeds_last:
            packed = [tuple(pad(record, (0, 1), value=~0) for record in records) for records in packed]
        tokens, targets, layout = lay_out(packed)
        arguments = {"input_ids": tokens}
        if feeds_last:
            lengths = torch.tensor(layout.sample_lengths)
            arguments["attention_mask"] = (torch.arange(tokens.shape[1]) < lengths[:, None]).long()
        return arguments, targets, layout

    def inputs(self, batch: Any) -> Any:
        """With levers, the model computes the losses itself: see `sample_losses`."""
        return {**batch[0], "layout": batch[2], "levers": self.levers} if self.levers else batch[0]

    def loss(self, outputs: Any, batch: Any) -> Any:
        """The sum over the tokens of each sample. Each gets the router's loss of its micro-batch."""
        losses = outputs[LOSSES] if outputs[LOSSES].dim() == 1 else token_losses(outputs["logits"], batch[1]).sum(1)
        if not self._router_factor or outputs.get("aux_loss") is None:
            return losses
        return {"loss": losses, "router_loss": self._router_factor * outputs["aux_loss"] * self.weights(batch)}

    def canary_samples(self) -> list[Any]:
        """Of each only the last token is learned: in the sum over a text, changes would cancel."""
        tokens = self.shortened({"input_ids": torch.zeros(4, self.max_tokens)})["input_ids"]
        return [torch.cat([~row[:-1], row[-1:]]) for row in tokens]

    def canary_outputs(self, outputs: Any, batch: Any) -> Any:
        """The losses, because levers return no logits."""
        losses = self.loss(outputs, batch)
        return losses["loss"] if isinstance(losses, Mapping) else losses

    def weights(self, batch: Any) -> torch.Tensor:
        """The number of these tokens."""
        counts: torch.Tensor = (batch[1] >= 0).sum(1)
        return counts

    def derived_metrics(self, means: Mapping[str, float]) -> dict[str, float]:
        """Perplexity."""
        loss = means.get("main_loss", means["loss"])
        return {"perplexity": inf if loss > 700 else exp(loss)}

    def prediction_step(self, model: torch.nn.Module, batch: Any) -> Any:
        """The most probable continuation of each prompt."""
        ends = end_tokens(self.preprocessor, self.folder)
        return generate(model, self.preprocessor, batch, ends, self.max_new_tokens, self.prompt_batches)


def _records_of(sample: Any) -> tuple[torch.Tensor, ...]:
    return sample if isinstance(sample, tuple) else (sample,)
