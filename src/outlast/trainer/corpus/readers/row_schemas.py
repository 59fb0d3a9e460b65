"""Parsing of dataset rows into plain text or fine-tuning examples, for the schemas that public datasets use."""

import contextlib
import re
from collections.abc import Iterable, Sequence
from dataclasses import dataclass, replace
from typing import Any, NoReturn

from outlast.errors import DataError
from outlast.trainer.corpus import chat_messages

Row = dict[str, Any]

CHAT_COLUMNS = ("messages", "conversations", "conversation")
PROMPT_COLUMNS = ("instruction", "question", "query", "problem", "input", "prompt")
"""Names of dataset columns that hold a prompt, most likely first. Beside "instruction", "input" is its context."""
ANSWER_COLUMNS = ("output", "response", "answer", "completion", "solution")
CONTEXT_COLUMNS = ("input", "context")
SYSTEM_COLUMNS = ("system", "system_prompt")
LABEL_COLUMNS = ("label", "kto_tag")
"""Columns that mark an answer as desirable or not, in unpaired preference data."""
TOOL_COLUMNS = ("tools", "functions")
KNOWN_COLUMNS = {
    "text",
    "chosen",
    "rejected",
    "history",
    *CHAT_COLUMNS,
    *PROMPT_COLUMNS,
    *ANSWER_COLUMNS,
    *CONTEXT_COLUMNS,
    *SYSTEM_COLUMNS,
    *TOOL_COLUMNS,
    *LABEL_COLUMNS,
}
"""Columns that `parse_row` uses when no column is specified."""
MEDIA_COLUMN = re.compile(r"(image|video|audio)s?(_(path|file)s?)?")
"""Matches columns of unsupported modalities."""
_MEDIA_PLACEHOLDER = re.compile(r"<\|?(image|video|audio)(_?\d+)?\|?>")
"""Matches placeholders that mark the position of media in a text."""
SUBJECT_COLUMN = re.compile(
    r"(article|passage|paragraph|document|context|story|excerpt|abstract|dialogue|transcript|background|scenario"
    r"|premise|hypothesis|body|table|schema|code|snippet|option|choice|candidate|ending|distractor)s?|stories|[a-e]"
    r"|(option|choice|opt?|ending|distractor|sentence)[ _]?([a-j]|\d)"
)
"""Matches the names of dataset columns that hold a question's reading passage or answer choices."""
_VALIDATE_CHARS = 1 << 20
"""Number of characters validated at a time, to avoid copying a long text."""
EXPECTED_COLUMNS = (
    '"text", "prompt" and "completion", "messages", "conversations" or "instruction" and "output"; use --column to '
    "select another text column"
)


@dataclass(frozen=True)
class Example:
    """A fine-tuning example: a prompt and its completion, or a chat.

    An instruction has both forms. The chat is used if the tokenizer has a chat template, otherwise the prompt and
    completion.
    """

    where: str
    """Source location, for error messages."""
    prompt: str = ""
    completion: str = ""
    messages: Sequence[Row] = ()
    """Messages with "role" and a string "content". Those with "weight" 0 aren't trained on."""
    tools: Sequence[Row] = ()
    """The tools that the chat may call."""


@dataclass(frozen=True)
class SkippedRow:
    """A valid row that must not be trained on."""

    reason: str
    """Why the row is skipped, worded to follow a count in the log: "with an empty answer"."""


def piece_texts(piece: str | Example | None) -> list[str]:
    """Return the raw strings in a text fragment or a fine-tuning example, without any chat formatting."""
    if isinstance(piece, Example):
        if piece.prompt or piece.completion:
            return [piece.prompt, piece.completion]
        return [str(m.get("content") or "") for m in piece.messages]
    return [piece] if piece else []


def normalize_column(name: str) -> str:
    """Lower-case a column name and strip its whitespace."""
    return name.strip().lower()


def split_column_option(column: str) -> list[str]:
    """Parse `--column`, which names a text column, or a prompt and an answer column separated by a comma."""
    return [normalize_column(name) for name in column.split(",")] if column else []


def wanted_columns(names: Iterable[str], column: str) -> list[str]:
    """Return the columns of a table that `parse_row` reads.

    Args:
        names: All column names of the table.
        column: See `parse_row`.
    """
    by_name = {normalize_column(name): name for name in names} | {name: name for name in names}
    media = [name for name in names if MEDIA_COLUMN.fullmatch(normalize_column(name))]
    text_column = column if column in by_name else normalize_column(column or "text")
    if text_column in by_name:
        companions = (
            {*TOOL_COLUMNS, *SYSTEM_COLUMNS, *map(normalize_column, media)}
            if normalize_column(text_column) in CHAT_COLUMNS
            else {}
        )
        return [name for name in names if name == by_name[text_column] or normalize_column(name) in companions]
    wanted = [*split_column_option(column), *CONTEXT_COLUMNS, *SYSTEM_COLUMNS] if column else KNOWN_COLUMNS
    found = {name for name in names if normalize_column(name) in wanted}
    if not has_known_schema(found, column):
        return []
    return [
        n for n in names if n in found or (not column and (n in media or SUBJECT_COLUMN.fullmatch(normalize_column(n))))
    ]


def has_known_schema(names: Iterable[str], column: str) -> bool:
    """Return whether rows with these columns can be parsed."""
    found = set(map(normalize_column, names))
    if column:
        return found.issuperset(split_column_option(column)) or normalize_column(column) in found
    return bool(found & {"text", *CHAT_COLUMNS, "chosen"} or (found & {*PROMPT_COLUMNS} and found & {*ANSWER_COLUMNS}))


def parse_row(row: Row, where: str, column: str) -> str | Example | SkippedRow:
    """Parse a row into a text or a fine-tuning example, or return the reason to skip it.

    Args:
        row: Values by column name.
        where: Source location, for error messages.
        column: The text column, "PROMPT,ANSWER" for a pair of columns, or "" to detect standard columns.

    Raises:
        DataError: The row has nothing to train on, or is ambiguous.
    """
    plain_text = isinstance(row.get(column or "text"), str)
    parsed = _require_text(row, column or "text", where) if plain_text else _parse_fields(row, where, column)
    _check_media(row, parsed, where, column)
    if isinstance(parsed, str):
        return parsed
    label = next((value for name, value in row.items() if normalize_column(name) in LABEL_COLUMNS), None)
    if not column and (label is False or str(label).lower() == "false"):  # CSV stores booleans as text.
        return SkippedRow("whose answer is marked as bad; to train on them anyway, select their columns with --column")
    answers = [message for message in parsed.messages if message["role"] == "assistant"]
    if answers and all(message.get("weight") == 0 for message in answers):
        return SkippedRow("whose answers are all excluded from training")
    is_empty = (
        any(map(chat_messages.is_empty_answer, parsed.messages)) if parsed.messages else not parsed.completion.strip()
    )
    return SkippedRow("with an empty answer") if is_empty else parsed


def _parse_fields(row: Row, where: str, column: str) -> str | Example:
    fields = {normalize_column(name): value for name, value in row.items() if value is not None}
    _check_row_oriented(fields, where)
    name = normalize_column(column or "text")
    if "," in column and has_known_schema(row, column) and name not in map(normalize_column, row):
        return _instruction_example(fields, where, *split_column_option(column)[:2])
    if name not in fields and not column:
        return _parse_example(fields, where) or _raise_unknown_schema(row, where)
    if name not in map(normalize_column, row):
        _raise_unknown_schema(row, where, column)
    if chat_messages.is_chat(fields.get(name)):
        return _chat_example(fields, fields[name], where)
    return _require_text(fields, name, where)


def _check_row_oriented(fields: Row, where: str) -> None:
    """Reject a column-oriented table, pandas' default JSON format: `{"text": {"0": …, "1": …}}`."""
    keys = [value.keys() if isinstance(value, dict) else () for value in fields.values()]
    if keys and keys[0] and all(other == keys[0] for other in keys) and all(str(key).isdecimal() for key in keys[0]):
        raise DataError(
            f"{where}: found column-oriented JSON (the pandas default), expected rows; write it with "
            'to_json(…, orient="records")'
        )


def _check_media(row: Row, parsed: str | Example, where: str, column: str) -> None:
    """Raise `DataError` if a dataset row seems to depend on an image, audio or video column."""
    media = [
        name for name, value in row.items() if MEDIA_COLUMN.fullmatch(normalize_column(name)) and _is_nonempty(value)
    ]
    media = [
        name for name in media if normalize_column(name) not in (normalize_column(column), *split_column_option(column))
    ]
    if not media:
        return
    if placeholder := next(filter(None, map(_MEDIA_PLACEHOLDER.search, piece_texts(parsed))), None):
        raise DataError(
            f"{where} has placeholder {placeholder[0]} in its text, for {media[0]}: only text is supported; remove "
            "such rows"
        )
    if isinstance(parsed, Example) and not column:
        raise DataError(
            f"{where} has {' and '.join(media)} in addition to its text: only text is supported; remove such rows, or "
            "select the text columns with --column if they are self-contained"
        )


def _is_nonempty(value: Any) -> bool:
    """Return whether a value is non-empty, ignoring whitespace."""
    if isinstance(value, list):
        return any(map(_is_nonempty, value))
    return bool(value.strip() if isinstance(value, str) else value)


def _check_subject(fields: Row, where: str, prompt_key: str, answer_key: str) -> None:
    """Raise `DataError` if a row's question seems to depend on a column that isn't read, such as a passage."""
    others = {
        name: value
        for name, value in fields.items()
        if name not in (prompt_key, answer_key, *CONTEXT_COLUMNS) and _is_nonempty(value)
    }
    lost = [name for name in others if SUBJECT_COLUMN.fullmatch(name)]
    if prompt_key == "instruction":
        lost += [
            name
            for name in ("question", "query", "problem")
            if others.get(name, fields[prompt_key]) != fields[prompt_key]
        ]
    if lost:
        raise DataError(
            f"{where}: {prompt_key} may refer to {', '.join(lost)}, which would be dropped; merge those columns into "
            f"{prompt_key}, or pass --column {prompt_key},{answer_key} if the prompt is self-contained"
        )


def _parse_example(fields: Row, where: str) -> Example | None:
    prompt = fields.get("prompt")
    completion = fields.get("completion")
    if isinstance(prompt, str) and isinstance(completion, str):
        return Example(where, _require_text(fields, "prompt", where), _require_text(fields, "completion", where))
    for name in CHAT_COLUMNS:
        if name in fields:
            return _chat_example(fields, _message_list(fields[name], name, where), where)
    answer = next((name for name in ("completion", "chosen") if name in fields), None)
    if answer and (prompt is not None or isinstance(fields[answer], list)):
        return _prompt_answer_example(
            fields, _separate_prompt(fields, answer, where) if prompt is None else prompt, answer, where
        )
    pair = _find_column_pair(fields, where)
    if pair is None:
        return None
    _check_subject(fields, where, *pair)
    example = _instruction_example(fields, where, *pair)
    tools = _parse_tools(fields, where)
    return replace(example, prompt="", completion="", tools=tools) if tools else example  # Only chats support tools.


def _separate_prompt(fields: Row, answer_key: str, where: str) -> str | None:
    """Return the text of a row's prompt column if its chat starts with the assistant's answer, else None."""
    prompt_key = next((name for name in PROMPT_COLUMNS if name in fields), None)
    answer = fields[answer_key]
    if prompt_key is None or not chat_messages.is_chat(answer) or not chat_messages.is_answer(answer[0]):
        return None
    _check_subject(fields, where, prompt_key, answer_key)
    return "\n".join(
        filter(None, [_require_text(fields, prompt_key, where), _context_text(fields, where, prompt_key, answer_key)])
    )


def _prompt_answer_example(fields: Row, prompt: Any, name: str, where: str) -> Example:
    """Build an example from a prompt and an answer, each text or messages. Preference data uses the chosen answer."""
    if isinstance(prompt, str | None) and isinstance(fields[name], str):
        if name == "chosen" and any(fields.get(system) for system in SYSTEM_COLUMNS):
            return _instruction_example(fields, where, "prompt", name)
        return Example(where, _require_text(fields, "prompt", where), _require_text(fields, name, where))
    answer = [{"role": "assistant", "content": fields[name]}] if isinstance(fields[name], str) else fields[name]
    prompt_messages = [{"role": "user", "content": prompt}] if isinstance(prompt, str) else prompt or []
    answer = _message_list(answer, name, where)
    prompt_messages = _message_list(prompt_messages, "prompt", where)
    # The answer column holds the entire chat, including the prompt.
    if not answer or not chat_messages.is_answer(answer[0]):
        return _chat_example(fields, answer, where)
    context = [m | {"weight": 0} if chat_messages.is_answer(m) else m for m in prompt_messages]
    return _chat_example(fields, [*context, *answer], where)


def _message_list(value: Any, name: str, where: str) -> list[Row]:
    """Return a list of messages, decoding it if it is stored as a JSON string, as in CSV files."""
    found = value
    if isinstance(value, str):
        with contextlib.suppress(ValueError):
            found = chat_messages.parse_json_string(value, where)
    if chat_messages.is_chat(found) or (found == [] and name == "prompt"):
        return found
    raise DataError(f'{where}: {name} is {value!r:.60}; expected a list of {{"role": …, "content": …}}')


def _chat_example(fields: Row, value: Sequence[Row], where: str) -> Example:
    messages = chat_messages.normalize_messages(value, where)
    system = _first_text(fields, SYSTEM_COLUMNS, where)
    if system and messages[0]["role"] not in ("system", "developer"):
        messages = [{"role": "system", "content": system}, *messages]
    return Example(where, messages=messages, tools=_parse_tools(fields, where))


def _parse_tools(fields: Row, where: str) -> list[Row]:
    return chat_messages.normalize_tools(next(filter(None, map(fields.get, TOOL_COLUMNS)), None), where)


def _find_column_pair(fields: Row, where: str) -> tuple[str, str] | None:
    """Return the names of the prompt and answer columns, or None if either is missing."""
    prompt_key = next((name for name in PROMPT_COLUMNS if name in fields), None)
    answers = [name for name in ANSWER_COLUMNS if name in fields]
    if not answers and isinstance(fields.get("chosen"), str):
        answers = ["chosen"]
    if prompt_key is None or not answers:
        return None
    if len(answers) > 1 and (prompt_key, answers[0]) != ("instruction", "output"):
        raise DataError(
            f"{where}: {' and '.join(answers)} could each be the answer to {prompt_key}; choose one, for example "
            f"--column {prompt_key},{answers[0]}"
        )
    return prompt_key, answers[0]


def _instruction_example(fields: Row, where: str, prompt_key: str, answer_key: str) -> Example:
    """Build an example from an Alpaca-style instruction, its optional input, and its answer."""
    task = _require_text(fields, prompt_key, where)
    answer = _require_text(fields, answer_key, where)
    system = _first_text(fields, SYSTEM_COLUMNS, where)
    context = _context_text(fields, where, prompt_key, answer_key)
    history = _history_messages(fields.get("history"), where)
    question = f"{task}\n{context}" if context else task
    messages = [{"role": "user", "content": question}, {"role": "assistant", "content": answer}]
    preamble = [{"role": "system", "content": system}] if system else []
    messages = preamble + history + messages
    if history:
        return Example(where, messages=messages)
    return Example(where, alpaca_prompt(task, context, system), answer, messages)


def _context_text(fields: Row, where: str, prompt_key: str, answer_key: str) -> str:
    """Return the context of an instruction, joined from up to two columns, or "" if there is none."""
    names = [name for name in CONTEXT_COLUMNS if name not in (prompt_key, answer_key) and fields.get(name)]
    return "\n".join(dict.fromkeys(_require_text(fields, name, where) for name in names))


def alpaca_prompt(instruction: str, context: str = "", system: str = "") -> str:
    """Format an instruction with the prompt template of Stanford Alpaca."""
    first = "Below is an instruction that describes a task"
    if context:
        first += ", paired with an input that provides further context"
    first += ". Write a response that appropriately completes the request."
    middle = f"### Input:\n{context}\n\n" if context else ""
    return f"{system or first}\n\n### Instruction:\n{instruction}\n\n{middle}### Response:\n"


def _history_messages(history: Any, where: str) -> list[Row]:
    """Convert a history of [prompt, answer] pairs to messages."""
    pairs = history or []
    if not isinstance(pairs, list) or not all(
        isinstance(pair, list) and len(pair) == 2 and all(isinstance(text, str) for text in pair) for pair in pairs
    ):
        raise DataError(f"{where}: history is {history!r:.60}; expected a list of [prompt, answer] string pairs")
    return [
        {"role": role, "content": text}
        for pair in pairs
        for role, text in zip(("user", "assistant"), pair, strict=True)
    ]


def _first_text(fields: Row, names: Iterable[str], where: str) -> str:
    """Return the text of the first non-empty column among `names`, or ""."""
    name = next((name for name in names if fields.get(name)), None)
    return _require_text(fields, name, where) if name else ""


def _raise_unknown_schema(row: Row, where: str, column: str = "") -> NoReturn:
    names = set(map(normalize_column, row))
    if not column and names & {"text", "prompt"}:  # The column exists but is null.
        _require_text({}, "text" if "text" in names else "completion", where)
    raise DataError(
        f"{where}: found {', '.join(sorted(row)[:8]) or 'no fields'}; expected {column or EXPECTED_COLUMNS}"
    )


def _require_text(row: Row, name: str, where: str) -> str:
    value = row.get(name)
    try:
        if isinstance(value, bytes):
            value = value.decode()
        if isinstance(value, str):
            for first in range(0, len(value), _VALIDATE_CHARS):
                value[first : first + _VALIDATE_CHARS].encode()
            return value
    except UnicodeDecodeError:
        raise DataError(f"{where}: {name} isn't UTF-8 text; convert or remove this row") from None
    except UnicodeEncodeError:
        raise DataError(
            f"{where}: {name} contains an unpaired surrogate, which is invalid Unicode; repair or remove this row"
        ) from None
    found = "null" if value is None else type(value).__name__
    raise DataError(f"{where}: {name} is {found}; expected a string: remove such rows")
