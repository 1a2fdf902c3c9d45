"""Converts records in the formats of OpenAI, ShareGPT and Alpaca to the messages that chat templates take."""

from __future__ import annotations

import json
from typing import Any

from hpctrain.errors import DataError
from hpctrain.pretrained.records import CorpusRecord

Message = dict[str, Any]

RESPONSE_HEADING = "### Response:"

_ROLES = {"human": "user", "gpt": "assistant"}  # of ShareGPT


def as_message(record: CorpusRecord, stored: Any, *, legacy: bool) -> Message:
    """Return a message with the texts "role" and "content". Raises DataError."""
    message = {key: value for key, value in stored.items() if value is not None} if isinstance(stored, dict) else {}
    role = message.get("role") or message.get("from")
    content = message.get("content", message.get("value"))
    if isinstance(content, list):
        content = "".join(_text_of_part(record, part) for part in content)
    if not legacy:
        if role == "observation":
            role = "tool"
        if role == "function_call":
            message["function_call"] = content
            role = "assistant"
            content = ""
        for key in ("tool_calls", "function_call"):
            if calls := as_objects(record, message.pop(key, None), key):
                message["tool_calls"] = [_as_call(call) for call in calls]
        if message.get("weight", 1) not in (0, 1):
            raise DataError(f'{record.place}: a message has the "weight" {message["weight"]!r:.20}: use 0 or 1')
    if content is None and "tool_calls" in message:
        content = ""
    if not isinstance(role, str) or not isinstance(content, str):
        raise DataError(f'{record.place}: a message needs the texts "role" and "content", but one is {stored!r:.80}')
    return {**message, "role": _ROLES.get(role, role), "content": content}


def as_objects(record: CorpusRecord, value: Any, name: str) -> list[dict[str, Any]]:
    """Return a list of objects, which may be stored as a text with JSON, or as a single one. Raises DataError."""
    if value and isinstance(value, str):
        try:
            value = json.loads(value)
        except (ValueError, RecursionError):
            raise DataError(f'{record.place}: "{name}" is {value!r:.60}, but must be JSON') from None
    objects = [value] if isinstance(value, dict) else value or []
    if not isinstance(objects, list) or not all(isinstance(entry, dict) for entry in objects):
        raise DataError(f'{record.place}: "{name}" is {value!r:.60}, but must be an object or a list of objects')
    return objects


def _as_call(call: dict[str, Any]) -> dict[str, Any]:
    if isinstance(call.get("function"), dict):
        return call
    return {**call, "type": "function", "function": call}


def _text_of_part(record: CorpusRecord, part: Any) -> str:
    if not isinstance(part, dict) or part.get("type", "text") not in ("text", "input_text", "output_text"):
        raise DataError(f"{record.place}: a message has the part {part!r:.60}, but only texts are read: remove it")
    return record.text(part.get("text"), "text")


def without_nulls(value: Any) -> Any:
    """Parquet gives each object the keys of all others in its column, so a tool would get the arguments of all."""
    if isinstance(value, list):
        return [without_nulls(entry) for entry in value]
    if isinstance(value, dict):
        return {key: without_nulls(entry) for key, entry in value.items() if entry is not None}
    return value


def alpaca_prompt(record: CorpusRecord, fields: dict[str, Any], *, as_chat: bool) -> str | list[Message]:
    """Return the instruction and its input as a user's message, or else as a text with headings."""
    system, instruction, context = (
        "" if fields.get(name) is None else record.text(fields[name], name)
        for name in ("system", "instruction", "input")
    )
    if as_chat:
        return [{"role": "user", "content": "\n\n".join(filter(None, (instruction, context)))}]
    sections = [
        system,
        f"### Instruction:\n{instruction}",
        context and f"### Input:\n{context}",
        f"{RESPONSE_HEADING}\n",
    ]
    return "\n\n".join(filter(None, sections))
