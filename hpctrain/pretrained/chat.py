"""Renders a chat with the template of a tokenizer, and finds the answers in the text."""

from __future__ import annotations

from typing import Any

from hpctrain.errors import DataError
from hpctrain.pretrained.records import CorpusRecord

Spans = list[tuple[int, int]]

_ROLES = {"human": "user", "gpt": "assistant"}  # of ShareGPT


def render_prompt(tokenizer: Any, record: CorpusRecord, chat: list[Any], tools: Any = None) -> str:
    """The text before the next answer, or before the one with which the chat ends. Raises DataError."""
    messages = [_message(record, message) for message in chat]
    if messages and messages[-1]["role"] == "assistant":
        messages.pop()
    return _rendered(tokenizer, record, messages, tools, prompt=True)


def _rendered(tokenizer: Any, record: CorpusRecord, messages: list[Any], tools: Any, *, prompt: bool) -> str:
    if not tokenizer.chat_template:
        raise DataError(
            f"{record.place} is a chat, but the tokenizer has no chat template: use a model for chats, set "
            'data.chat_template, or use the fields "prompt" and "completion"'
        )
    try:
        text = tokenizer.apply_chat_template(messages, tools, tokenize=False, add_generation_prompt=prompt)
    except Exception as error:  # a template may raise anything
        raise DataError(f"{record.place}: the chat template refuses this chat: {error}") from None
    return record.text(text, "messages")


def render_chat(tokenizer: Any, record: CorpusRecord, chat: list[Any], tools: Any = None) -> tuple[str, Spans]:
    """The text, and the characters of each message of the assistant, with its end. Raises DataError."""
    messages = [_message(record, message) for message in chat]

    def rendered(end: int, *, prompt: bool = False) -> str:
        return _rendered(tokenizer, record, messages[:end], tools, prompt=prompt)

    if not (answers := [number for number, message in enumerate(messages) if message["role"] == "assistant"]):
        raise DataError(f'{record.place} has no message with the role "assistant", so there is nothing to learn')
    text, spans, position = rendered(len(messages)), [], 0
    for number, message in enumerate(messages):
        content = message["content"].strip()
        if number in answers and number:
            before, after = rendered(number, prompt=True), rendered(number + 1)
            if text.startswith(after) and after.startswith(before):
                spans.append((len(before), position := len(after)))
                continue
        # Some templates show earlier turns otherwise than the last one, e.g. without their reasoning.
        content = content.rpartition("</think>")[2].strip() if content not in text else content
        start = text.find(content, position)
        position = start + len(content) if start >= 0 else position
        if number in answers:
            if start < 0 or not content:
                raise DataError(f"{record.place}: message {number + 1} is not in the text of the chat template")
            ends = [token for token in tokenizer.added_tokens_encoder if text.startswith(token, position)]
            spans.append((start, position := position + max(map(len, ends), default=0)))
    return text, spans


def role_of(message: dict[str, Any]) -> Any:
    """By the names that chat templates use."""
    role = message.get("role") or message.get("from")
    return _ROLES.get(role, role) if isinstance(role, str) else role


def _message(record: CorpusRecord, message: Any) -> dict[str, Any]:
    given = {key: value for key, value in message.items() if value is not None} if isinstance(message, dict) else {}
    role = role_of(given)
    content = given.get("content", given.get("value", "" if "tool_calls" in given else None))
    if not isinstance(role, str) or not isinstance(content, str):
        raise DataError(f'{record.place}: a message needs the texts "role" and "content", but one is {message!r:.80}')
    return {**given, "role": role, "content": content}
