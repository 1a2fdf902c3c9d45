"""Generates text for prompts with `generate` of transformers, always with the most probable token."""

from __future__ import annotations

from collections.abc import Sequence
from pathlib import Path
from typing import Any

import torch
from torch.nn.utils.rnn import pad_sequence

from hpctrain.base.whole_file import read_json_object
from hpctrain.pretrained.hub import quiet

MAX_NEW_TOKENS = 128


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


def generate(
    model: Any, tokenizer: Any, prompts: Sequence[torch.Tensor], ends: Sequence[int], max_new_tokens: int
) -> dict[str, list[Any]]:
    """Return the columns "prediction", and "finished" for whether the model has ended the text itself."""
    groups = [prompts]
    if max(map(len, prompts)) + max_new_tokens > num_positions(model.config):
        groups = [[prompt] for prompt in prompts]  # a long prompt must not shorten the answers to the others
    answers = [tokens for group in groups for tokens in _new_tokens(model, group, ends, max_new_tokens)]
    texts, finished = [], []
    for tokens in answers:
        end = next((position for position, token in enumerate(tokens) if token in ends), None)
        texts.append(tokenizer.decode(tokens[:end], clean_up_tokenization_spaces=False))
        finished.append(end is not None)
    return {"prediction": texts, "finished": finished}


def _new_tokens(model: Any, prompts: Sequence[torch.Tensor], ends: Sequence[int], most: int) -> list[list[int]]:
    tokens = pad_sequence([*prompts], batch_first=True, padding_side="left")
    mask = pad_sequence([torch.ones_like(prompt) for prompt in prompts], batch_first=True, padding_side="left")
    options = {}
    if getattr(model.config, "output_router_logits", False):  # the router's loss fails with a cache
        options["output_router_logits"] = False
    with quiet():
        generated = model.generate(
            **options,
            input_ids=tokens,
            attention_mask=mask,
            max_new_tokens=min(most, num_positions(model.config) - tokens.shape[1]),
            eos_token_id=[*ends] or None,
            pad_token_id=0,
            do_sample=False,
            use_cache=True,
        )
    return list(generated[:, tokens.shape[1] :].tolist())


def generate_with_decoder(
    model: Any, tokenizer: Any, inputs: dict[str, torch.Tensor], ends: Sequence[int], max_new_tokens: int
) -> dict[str, list[Any]]:
    """Return the columns of `generate` for a model whose encoder gets `inputs`."""
    with quiet():
        generated = model.generate(
            **inputs,
            max_new_tokens=min(max_new_tokens, num_positions(model.config) - 1),
            eos_token_id=[*ends] or None,
            forced_eos_token_id=None,  # BART would seem to have ended every answer itself
            do_sample=False,
            num_beams=1,
            use_cache=True,
        )
    answers = generated[:, 1:].tolist()  # BART's decoder starts with the end token
    frame = {*ends, tokenizer.bos_token_id, tokenizer.pad_token_id}
    texts = [[token for token in answer if token not in frame] for answer in answers]
    return {
        "prediction": [tokenizer.decode(text, clean_up_tokenization_spaces=False) for text in texts],
        "finished": [any(token in ends for token in answer) for answer in answers],
    }
