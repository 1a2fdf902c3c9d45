"""Renders a chat with the template of a tokenizer, and finds the answers in the text, and what it leaves out."""

from __future__ import annotations

import json
from contextlib import suppress
from copy import deepcopy
from typing import Any

from hpctrain.errors import DataError
from hpctrain.pretrained.messages import Message, as_message, as_objects
from hpctrain.pretrained.records import CorpusRecord

Spans = list[tuple[int, int]]

_REASONING = ("reasoning_content", "reasoning", "thinking")
_KNOWN_KEYS = {"role", "from", "content", "value", "weight", "tool_calls", "tool_call_id", *_REASONING}
_KNOWN_ROLES = ("system", "developer", "user", "assistant", "tool", "function", "ipython")
_ANY_ANSWER = {"role": "assistant", "from": "gpt", **dict.fromkeys(("content", "value"), "Answer 73059146082")}


class Chat:
    """The messages and tools of a record. All methods raise DataError."""

    def __init__(
        self,
        tokenizer: Any,
        record: CorpusRecord,
        messages: list[Any],
        fields: dict[str, Any],
        *,
        legacy: bool,
        skips_headers: bool = True,
    ) -> None:
        """`fields` may have "system" and "tools". `legacy` is `Data.legacy_records`.

        `skips_headers`: false for runs that began without `_after_header`, and must keep their tokens.
        """
        if not tokenizer.chat_template:
            raise DataError(
                f"{record.place} is a chat, but the tokenizer has no chat template: use a model for chats, set "
                'data.chat_template, or use the fields "prompt" and "completion"'
            )
        self._tokenizer = tokenizer
        self._record = record
        self._legacy = legacy
        self._skips_headers = skips_headers
        self._first_number = 1  # errors count the messages as the file has them
        self._messages = [as_message(record, message, legacy=legacy) for message in deepcopy(messages)]
        self._tools = fields["tools"] if isinstance(fields.get("tools"), list) else None
        if legacy:
            return
        self._tools = as_objects(record, fields.get("tools"), "tools") or None
        system = fields.get("system")
        if system and system not in (message["content"] for message in self._messages[:1]):
            self._messages.insert(0, {"role": "system", "content": record.text(system, "system")})
            self._first_number = 0
        self._parse_arguments()

    def has_generation_prompt(self) -> bool:
        """Return whether the template's generation prompt, such as one with <think>, precedes the last answer."""
        answers = [number for number, message in enumerate(self._messages) if message["role"] == "assistant"]
        if not answers or not answers[-1]:
            return True
        prompt = self._render(self._messages[: answers[-1]], self._tools, prompt=True)
        return self._render(self._messages[: answers[-1] + 1], self._tools).startswith(prompt)

    def prompt(self, *, has_generation_prompt: bool) -> tuple[str, list[int]]:
        """Return the text before the next answer, or before a final one, and the starts of earlier answers."""
        if self._messages and self._messages[-1]["role"] == "assistant":
            del self._messages[-1]
        self.unused_parts()
        if has_generation_prompt:
            text = self._render(self._messages, self._tools, prompt=True)
            with suppress(DataError):  # earlier answers may be empty, or shown in another form
                return text, [start for start, _ in self._answers(text).values()]
            return text, []
        self._messages.append(_ANY_ANSWER)
        text, _, starts = self.text_and_answers()
        return text[: starts[-1]], starts[:-1]

    def text_and_answers(self, num_last: int = 0) -> tuple[str, Spans, list[int]]:
        """Return the text, the spans to learn among all messages or the `num_last` ones, and each answer's start."""
        if not any(message["role"] == "assistant" for message in self._messages):
            place = self._record.place
            raise DataError(f'{place} has no message with the role "assistant", so there is nothing to learn')
        text = self._render(self._messages, self._tools)
        first = len(self._messages) - num_last if num_last else 0
        answers = self._answers(text)
        spans = [
            span
            for number, span in answers.items()
            if number >= first and (self._legacy or self._messages[number].get("weight", 1))
        ]
        return text, spans, [start for start, _ in answers.values()]

    def _answers(self, text: str) -> dict[int, tuple[int, int]]:
        """Return the characters of each answer, by the number of its message."""
        spans = {}
        position = 0
        for number, message in enumerate(self._messages):
            if message["role"] != "assistant":
                _, position = _find_content(text, message, position)
                continue
            start, position = self._find_answer(text, number, position)
            spans[number] = start, position
        return spans

    def _find_answer(self, text: str, number: int, position: int) -> tuple[int, int]:
        message = self._messages[number]
        has_calls = "tool_calls" in message and not self._legacy
        if number:
            before = self._render(self._messages[:number], self._tools, prompt=True)
            after = self._render(self._messages[: number + 1], self._tools)
            if text.startswith(after) and after.startswith(before):
                return len(before), len(after)
            # Some templates show earlier turns otherwise than the last one, e.g. without their reasoning.
            if text.startswith(before) and not self._legacy:
                position = len(before)
                end = max(filter(after.rstrip().endswith, self._tokenizer.added_tokens_encoder), key=len, default="")
                if has_calls and end and end in text[position:]:
                    return position, text.index(end, position) + len(end)
        if self._skips_headers:
            position = max(position, self._after_header(text, number))
        start, stop = _find_content(text, message, position)
        if start == stop or has_calls:
            number += self._first_number
            raise DataError(f"{self._record.place}: message {number} is not in the text of the chat template")
        ends = [token for token in self._tokenizer.added_tokens_encoder if text.startswith(token, stop)]
        return start, stop + max(map(len, ends), default=0)

    def _after_header(self, text: str, number: int) -> int:
        """Return where an answer starts, or 0: a short one, such as "A", also occurs in "Assistant:"."""
        messages = [*self._messages]
        messages[number] = {**messages[number], **dict.fromkeys(("content", "value"), "Answer 8206419503")}
        before, found, _ = self._render(messages, self._tools).partition(messages[number]["content"])
        return len(before) if found and text.startswith(before) else 0

    def unused_parts(self) -> set[str]:
        """Name what the template leaves out, but refuse the loss of a message or of a tool call.

        A copy is rendered with a mark in each part: its own words may be escaped, or also occur elsewhere.
        """
        if self._legacy:
            return set()
        parts: list[tuple[str, str, bool]] = []

        def mark(name: str, *, is_needed: bool = False) -> str:
            word = f"7305{len(parts)}9146082"
            parts.append((word, name, is_needed))
            return word

        messages, tools = deepcopy((self._messages, self._tools))
        unused = set()
        for number, message in enumerate(messages, self._first_number):
            role = message["role"]
            if role not in _KNOWN_ROLES:
                unused.add(f'the role "{role:.40}" as an answer')
            for key in message.keys() - _KNOWN_KEYS:
                if key not in str(self._tokenizer.chat_template):
                    unused.add(f'"{key:.40}" of messages')
            if message["content"].strip():
                message["content"] += mark(f"message {number} ({role:.40})", is_needed=True)
                message["value"] = message["content"]  # for templates that take ShareGPT
            reasoning = "reasoning that the chat template leaves out"
            if "</think>" in message["content"]:
                message["content"] = message["content"].replace("</think>", f"{mark(reasoning)}</think>", 1)
            for key in filter(message.get, _REASONING):
                message[key] = mark(reasoning)
            for call in message.get("tool_calls", ()):
                call["name"] = call["function"]["name"] = mark(f"a tool call of message {number}", is_needed=True)
        for tool in tools or ():
            function = tool["function"] if isinstance(tool.get("function"), dict) else tool
            function["name"] = mark("tools that the chat template leaves out")
        text = self._render(messages, tools)
        for word, name, is_needed in parts:
            if word in text:
                continue
            if is_needed:
                raise DataError(
                    f"{self._record.place}: the chat template leaves out {name}: set data.chat_template to one that "
                    "shows it, or remove it from the record"
                )
            unused.add(name)
        return unused

    def _parse_arguments(self) -> None:
        """OpenAI stores a call's arguments as a text. Most templates expect an object, and would quote the text."""
        functions = [call["function"] for message in self._messages for call in message.get("tool_calls", ())]
        functions = [function for function in functions if isinstance(function.get("arguments"), str)]
        if not functions:
            return
        text = ""
        with suppress(DataError):
            text = self._render(self._messages, self._tools)
        for function in functions:
            arguments = function["arguments"]
            if arguments not in text or json.dumps(arguments) in text:
                with suppress(ValueError, RecursionError):  # some tools take free text
                    function["arguments"] = json.loads(arguments)

    def _render(self, messages: list[Message], tools: Any, *, prompt: bool = False) -> str:
        try:
            text = self._tokenizer.apply_chat_template(messages, tools, tokenize=False, add_generation_prompt=prompt)
        except Exception as error:  # a template may raise anything
            raise DataError(f"{self._record.place}: the chat template refuses this chat: {error}") from None
        return self._record.text(text, "messages")


def _find_content(text: str, message: Message, position: int) -> tuple[int, int]:
    """Return the characters of a message's content after `position`; an empty span if it is not there."""
    content = message["content"].strip()
    if content not in text:
        content = content.rpartition("</think>")[2].strip()
    start = text.find(content, position)
    return (start, start + len(content)) if start >= 0 else (position, position)
