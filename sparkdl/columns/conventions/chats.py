"""Conversion of the OpenAI, ShareGPT and Alpaca chat formats to lists of messages with "role" and "content"."""

from __future__ import annotations

import re
from collections.abc import Mapping, Sequence
from typing import Any

from sparkdl.columns.conventions.written import parse_written
from sparkdl.errors import DataError

Message = dict[str, Any]

ROLES = ("system", "developer", "user", "assistant", "tool")
SPEAKERS = {"human": "user"} | dict.fromkeys(("gpt", "chatgpt", "bing", "bard", "bot", "model", "ai"), "assistant")
ROLE_KEYS = ("role", "from")
CONTENT_KEYS = ("content", "value", "parts")
TOOL_ROLES = ("function", "function_call", "observation")
# The usual names of columns, in order of precedence.
CHAT_NAMES = ("messages", "conversations", "conversation")
PROMPT_NAMES = ("instruction", "question", "query", "prompt", "problem", "input")
CONTEXT_NAMES = ("input", "context", "passage")
SYSTEM_NAMES = ("system", "system_prompt", "system_message")
HISTORY = "history"


def is_message(value: object) -> bool:
    """Return whether a value is a chat message: a dict with one of `ROLE_KEYS` and one of `CONTENT_KEYS`."""
    return isinstance(value, Mapping) and all(value.keys() & set(keys) for keys in (ROLE_KEYS, CONTENT_KEYS))


def has_known_role(message: Message) -> bool:
    """Return whether a message is from the system, a user, an assistant or a tool."""
    return _read_role(message) in ROLES


def parse_chat(text: str) -> list[Message] | None:
    """Parse a JSON or Python literal of a list of chat messages. Return None for any other text."""
    value = parse_written(text) if re.match(r"\s*\[\s*\{", text) else None
    if not isinstance(value, list) or not all(map(is_message, value)):
        return None
    return value if any(map(has_known_role, value)) else None


def awaits_answer(chat: list[Message]) -> bool:
    """Return whether a chat has only known roles and does not end with an assistant message.

    Such a chat is a request to answer. Any other chat may be a transcript that a prompt quotes.
    """
    roles = list(map(_read_role, chat))
    return roles[-1] != "assistant" and all(role in (*ROLES, *TOOL_ROLES) for role in roles)


def advise_on_preference_pairs(names: Sequence[str]) -> str:
    """Return advice on which `label` and `features` train on the "chosen" answers of a preference dataset."""
    answers = (name for name in names if re.split("[._]", name.lower())[0] == "chosen")
    chosen = min(answers, key=lambda name: (not re.search("(?i)(chosen|value|content|response|messages)$", name), name))
    prompts = [name for usual in (*PROMPT_NAMES, *CHAT_NAMES) for name in names if name.lower() == usual]
    if features := prompts[:1]:
        features += [name for name in names if name.lower() in (*SYSTEM_NAMES, *CONTEXT_NAMES) and name != prompts[0]]
        return f"To learn the chosen answers alone, pass label={chosen!r} and features={features}."
    return (
        f"To learn the chosen answers alone, pass label={chosen!r} and name the prompts in features=. If {chosen!r} "
        f"holds whole lists of messages, pass features={chosen!r} and no label. No call reads dialogues in plain text."
    )


def read_prompt(value: Any, *, is_verbatim: bool = False) -> list[Message]:
    """Convert one row's prompt to chat messages.

    Args:
        value: A text, a list of messages, or a dict of the row's feature columns. The dict's first column holds the
            text or the messages. A further column is a system prompt, a history of (question, answer) pairs, or
            context, which is appended to the first user message after a blank line.
        is_verbatim: Whether a string is always text. Otherwise it may be a literal of messages or of text parts.

    Returns:
        The messages, each with "role" and "content".

    Raises:
        DataError: If the prompt is missing, or a message is invalid.
    """
    (_, main), *others = value.items() if isinstance(value, dict) else [("", value)]
    if isinstance(main, str) and not is_verbatim:
        main = parse_chat(main) or main
    messages = _read_messages(main, "user", is_verbatim)
    question = next((message for message in messages if message["role"] == "user"), messages[0])
    for name, part in others:
        if name.lower() == HISTORY:
            start = messages.index(question)
            messages[start:start] = _read_history(part)
        elif part is None or not str(part).strip():
            continue
        elif name.lower() not in SYSTEM_NAMES:
            texts = [question["content"], *(part if isinstance(part, list) else [str(part)])]
            question["content"] = "\n\n".join(map(str, filter(None, texts)))
        elif messages[0]["role"] != "system":
            messages.insert(0, {"role": "system", "content": str(part)})
    return messages


def join_chat(value: Any, answers: list[Any], *, is_verbatim: bool = False) -> list[Message]:
    """Concatenate a prompt and its answers into one list of chat messages.

    If the answers begin by repeating the prompt, the repetition is dropped unless `is_verbatim` is set.
    """
    prompt = read_prompt(value, is_verbatim=is_verbatim)
    if is_verbatim:
        return prompt + [message for each in answers for message in _read_messages(each, "assistant", is_verbatim)]
    replies = [message for each in answers for message in _read_messages(_parse_answer(each, prompt), "assistant")]
    asked, repeated = ([each for each in chat if each["role"] != "system"] for chat in (prompt, replies))
    if not asked or list(map(_identify, repeated[: len(asked)])) != list(map(_identify, asked)):
        return prompt + replies
    return replies if replies[0]["role"] == "system" else prompt + repeated[len(asked) :]


def _parse_answer(answer: Any, prompt: list[Message]) -> Any:
    """Parse a string answer as chat messages if they continue or repeat the prompt. Keep other answers unchanged."""
    chat = (parse_chat(answer) if isinstance(answer, str) else None) or []
    asked = [_read_message(each) for each in chat if _read_role(each) == "user"]
    return chat if chat and (not asked or _identify(asked[0]) in map(_identify, prompt)) else answer


def _identify(message: Message) -> tuple[str, str]:
    return message["role"], message["content"].strip()


def _read_history(value: Any) -> list[Message]:
    pairs = parse_written(value or "[]") if isinstance(value, str) else value or []
    if not isinstance(pairs, list) or not all(isinstance(pair, list | tuple) and len(pair) == 2 for pair in pairs):
        raise DataError(f"a history must be a list of [question, answer] pairs; got {value!r:.80}")
    return [each for asked, answer in pairs for each in join_chat(asked, [answer])]


def _read_messages(value: Any, role: str, is_verbatim: bool = False) -> list[Message]:
    """Normalize a list of messages to the keys "role" and "content", or wrap a text in one message of `role`."""
    if isinstance(value, str):
        return [{"role": role, "content": value}]
    if not isinstance(value, list) or not value:
        raise DataError(f"the {'prompt' if role == 'user' else 'answer'} is missing")
    messages = ({key: item for key, item in dict(each or {}).items() if item is not None} for each in value)
    return [_read_message(message, is_verbatim) for message in messages]


def _read_role(message: Message) -> str:
    speaker = str(next((message[key] for key in ROLE_KEYS if key in message), ""))
    return SPEAKERS.get(speaker.lower(), speaker)


def _read_message(given: Message, is_verbatim: bool = False) -> Message:
    role = _read_role(given)
    content = next((given[key] for key in CONTENT_KEYS if key in given), None)
    content = content if is_verbatim and isinstance(content, str) else _join_parts(content)
    has_calls = given.get("tool_calls") or given.get("function_call") or role in TOOL_ROLES
    if has_calls or given.get("weight") not in (None, 1):
        raise DataError(f"a message cannot have tool calls or its own weight; got {given}")
    if role not in ROLES or not isinstance(content, str):
        raise DataError(f'a message needs a "role" among {", ".join(ROLES)}, and a string "content"; got {given}')
    others = {key: item for key, item in given.items() if key not in (*ROLE_KEYS, *CONTENT_KEYS)}
    return {"role": role, "content": content, **others}


def _read_text(part: Mapping[str, Any]) -> Any:
    return part.get("value") if part.get("type") == "text" and part.get("text") is None else part.get("text")


def _join_parts(content: Any) -> Any:
    """Concatenate a message's list of text parts, which Spark may have read as JSON. Keep other content unchanged."""
    if isinstance(content, str) and re.match(r'\[\{"(type":"text","text|text":".*","type":"text)"', content):
        content = parse_written(content) or content
    if not isinstance(content, list):
        return content
    texts: list[Any] = [_read_text(part) if isinstance(part, Mapping) else part for part in content]
    if not all(isinstance(text, str) for text in texts):
        raise DataError("the parts of a message must be text; images, audio and tool calls are not supported")
    return "".join(texts)
