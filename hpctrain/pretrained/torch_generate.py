"""Generates text for prompts with `generate` of transformers, always with the most probable token."""

from __future__ import annotations

from collections.abc import Sequence
from math import inf
from pathlib import Path
from typing import Any

import torch
from torch.nn.utils.rnn import pad_sequence

from hpctrain.base.formatting import listed
from hpctrain.base.signatures import signature_of
from hpctrain.base.whole_file import read_json_object
from hpctrain.pretrained.hub import quiet
from hpctrain.pretrained.torch_finished_rows import dropping_finished_rows
from hpctrain.pretrained.torch_prompt_batches import PromptBatches
from hpctrain.torch_support.torch_attention_backends import without_attention_plans

MAX_NEW_TOKENS = 128
_NEED_NO_POSITIONS = ("bloom", "mpt", "mamba", "mamba2", "falcon_mamba")  # for them the mask is enough
_MISREAD_PADDING = ("git", "dory")  # although they take positions
# Settings that change a text even without sampling, each with the value that has no effect.
_NEUTRAL = {
    "repetition_penalty": 1, "encoder_repetition_penalty": 1, "no_repeat_ngram_size": 0,
    "encoder_no_repeat_ngram_size": 0, "num_beams": 1, "min_length": 0, "min_new_tokens": 0, "guidance_scale": 1,
    "bad_words_ids": [], "suppress_tokens": [], "begin_suppress_tokens": [], "sequence_bias": [], "stop_strings": [],
    "forced_bos_token_id": None, "exponential_decay_length_penalty": None,
}  # fmt: skip


def num_positions(config: Any) -> int:
    """Return the most tokens that a model takes."""
    return getattr(config.get_text_config(), "max_position_embeddings", None) or 10**8


def end_of_turn(tokenizer: Any) -> int | None:
    """Return the token with which the chat template ends an answer, if it has one."""
    chat = [{"role": "user", "content": "Question"}, {"role": "assistant", "content": "The answer"}]
    try:
        ending = tokenizer.apply_chat_template(chat, tokenize=False).partition("The answer")[2].strip()
    except Exception:  # there is no template, or it refuses this chat
        return None
    tokens: list[int] = tokenizer(ending, add_special_tokens=False)["input_ids"]
    for token in tokens:
        text = tokenizer.decode([token]).strip()
        # An ordinary token that is only a part of the marker, or one character, also occurs inside answers.
        if len(text) > 1 and (text == ending or (text in ending and token in tokenizer.added_tokens_decoder)):
            return token
    return None


def end_tokens(tokenizer: Any, folder: Path) -> list[int]:
    """Return the tokens that end a text or an answer, by the tokenizer, its template and the model in `folder`."""
    config = read_json_object(folder / "generation_config.json") or read_json_object(folder / "config.json") or {}
    stated = config.get("eos_token_id")
    tokens = [tokenizer.eos_token_id, *(stated if isinstance(stated, list) else [stated]), end_of_turn(tokenizer)]
    return [token for token in dict.fromkeys(tokens) if token is not None]


def notes_on_unused_settings(model: torch.nn.Module, folder: Path) -> list[str]:
    """Return a note if the base in `folder`, and so an export, has settings for generation that this model lacks."""
    stated = read_json_object(folder / "generation_config.json") or {}
    used = next(filter(None, (getattr(layer, "generation_config", None) for layer in model.modules())), None)
    unused = [
        f"{name}={stated[name]}"
        for name, neutral in _NEUTRAL.items()
        if stated.get(name) not in (None, neutral, getattr(used, name, None))
    ]
    if not unused:
        return []
    return [
        f"predict does not use {listed(unused):.200} of the base's generation_config.json, so an export may generate "
        "other texts"
    ]


def fixed_positions(config: Any) -> float:
    """LongRoPE changes the frequencies of a whole batch if one text is longer than this."""
    entries = {**vars(config), **(getattr(config, "rope_scaling", None) or {})}
    return float(entries.get("original_max_position_embeddings", 0)) if "long_factor" in entries else inf


def generate(
    model: Any,
    tokenizer: Any,
    prompts: Sequence[torch.Tensor],
    ends: Sequence[int],
    max_new_tokens: int,
    batches: PromptBatches,
) -> dict[str, list[Any]]:
    """Return the columns "prediction", and "finished" for whether the model has ended the text itself."""
    base = _without_adapter(model)
    answers: dict[int, list[int]] = {}
    for rows in batches.split(base, [*map(len, prompts)], max_new_tokens, _longest_padded(base, max_new_tokens)):
        batch = [prompts[row] for row in rows]
        answers.update(zip(rows, _continuations(model, batch, ends, max_new_tokens), strict=True))
    texts, finished = [], []
    for _, tokens in sorted(answers.items()):
        end = next((position for position, token in enumerate(tokens) if token in ends), None)
        texts.append(tokenizer.decode(tokens[:end], clean_up_tokenization_spaces=False))
        finished.append(end is not None)
    return {"prediction": texts, "finished": finished}


def _longest_padded(model: Any, max_new_tokens: int) -> float:
    """Return the length up to which padding on the left leaves the continuation of a prompt as it is."""
    takes_positions = "position_ids" in signature_of(model.forward).parameters
    kind = model.config.model_type
    skips_padding = kind in _NEED_NO_POSITIONS or (takes_positions and kind not in _MISREAD_PADDING)
    if not skips_padding or model.generation_config.min_length:
        return 0
    # A long prompt must neither shorten the answers to the others, nor change their positions.
    return min(num_positions(model.config), fixed_positions(model.config.get_text_config())) - max_new_tokens


def _continuations(model: Any, prompts: Sequence[torch.Tensor], ends: Sequence[int], most: int) -> list[list[int]]:
    tokens = pad_sequence([*prompts], batch_first=True, padding_side="left")
    mask = pad_sequence([torch.ones_like(prompt) for prompt in prompts], batch_first=True, padding_side="left")
    options = {}
    if getattr(model.config, "output_router_logits", False):  # the router's loss fails with a cache
        options["output_router_logits"] = False
    most = min(most, num_positions(model.config) - tokens.shape[1])
    generated = _greedy(
        model, ends, **options, input_ids=tokens, attention_mask=mask, max_new_tokens=most, pad_token_id=0
    )
    return list(generated[:, tokens.shape[1] :].tolist())


def generate_with_decoder(
    model: Any,
    tokenizer: Any,
    inputs: dict[str, torch.Tensor],
    ends: Sequence[int],
    max_new_tokens: int,
    batches: PromptBatches,
) -> dict[str, list[Any]]:
    """Return the columns of `generate` for a model whose encoder gets `inputs`."""
    mask = inputs.get("attention_mask", torch.ones_like(inputs["input_ids"])).bool()
    most = min(max_new_tokens, num_positions(model.config) - 1)
    answers: list[list[int]] = [[] for _ in mask]
    for rows in batches.split(_without_adapter(model), mask.sum(1).tolist(), most, inf):
        columns = mask[rows].any(0)
        generated = _greedy(
            model,
            ends,
            **{name: values[rows][:, columns] for name, values in inputs.items()},
            max_new_tokens=most,
            forced_eos_token_id=None,  # BART would seem to have ended every answer itself
            num_beams=1,
        )
        for row, answer in zip(rows, generated[:, 1:].tolist(), strict=True):  # BART's decoder starts with the end
            answers[row] = answer
    frame = {*ends, tokenizer.bos_token_id, tokenizer.pad_token_id}
    texts = [[token for token in answer if token not in frame] for answer in answers]
    return {
        "prediction": [tokenizer.decode(text, clean_up_tokenization_spaces=False) for text in texts],
        "finished": [any(token in ends for token in answer) for answer in answers],
    }


def _greedy(model: Any, ends: Sequence[int], **options: Any) -> Any:
    base = _without_adapter(model)
    beams = options.get("num_beams", base.generation_config.num_beams) or 1
    # Each new token gives attention a new size.
    with quiet(), without_attention_plans(), dropping_finished_rows(base, ends, beams) as criteria:
        return model.generate(
            **options, eos_token_id=[*ends] or None, do_sample=False, use_cache=True, stopping_criteria=criteria
        )


def _without_adapter(model: Any) -> Any:
    """Return the model of transformers inside that of peft. Its layers still have their adapters."""
    return model.get_base_model() if hasattr(model, "get_base_model") else model
