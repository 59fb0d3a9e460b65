"""Tests of parsing the row schemas of public datasets, and of rejecting non-text or ambiguous rows."""

import json
from pathlib import Path
from typing import Any

import pyarrow as pa
import pytest
from pyarrow import parquet

from outlast.errors import DataError
from outlast.trainer.corpus import prepare
from outlast.trainer.corpus.readers.arrow import table_rows
from outlast.trainer.corpus.readers.row_schemas import (
    Example,
    Row,
    SkippedRow,
    alpaca_prompt,
    parse_row,
    wanted_columns,
)
from outlast.trainer.corpus.readers.source_file import SourceFile

QUESTION, ANSWER = {"role": "user", "content": "Tea?"}, {"role": "assistant", "content": "Yes."}
CHAT = [QUESTION, ANSWER]
SYSTEM = {"role": "system", "content": "Be brief."}
CALL = {"name": "boil", "arguments": {"water": 1, "milk": None}}
WRITTEN = CALL | {"arguments": json.dumps(CALL["arguments"])}
TOOL = {"name": "boil", "description": "Boils water", "parameters": {"type": "object"}}


def read(row: Row, column: str = "") -> str | Example | SkippedRow:
    """Parse a row."""
    return parse_row(row, "row 7", column)


def chat(row: Row, column: str = "") -> list[Row]:
    """Parse a row and return its messages."""
    found = read(row, column)
    assert isinstance(found, Example)
    return list(found.messages)


@pytest.mark.parametrize(
    "row",
    [
        {"messages": CHAT},
        {"Messages ": CHAT, "prompt": "Tea?", "prompt_id": "x"},  # UltraChat
        {"conversations": [{"from": "human", "value": "Tea?"}, {"from": "gpt", "value": "Yes."}]},
        {"conversation": [{"role": "User", "content": "Tea?"}, {"role": "model", "content": "Yes."}]},
        {"messages": [{"role": m["role"], "content": [{"type": "text", "text": m["content"]}]} for m in CHAT]},
        {"messages": [m | {"tool_calls": None, "name": None} for m in CHAT], "text": None},
        {"messages": json.dumps(CHAT)},  # As stored in a CSV file.
        {"prompt": [QUESTION], "completion": [ANSWER]},
        {"prompt": [QUESTION], "completion": "Yes."},
        {"prompt": [QUESTION], "chosen": [ANSWER], "rejected": [SYSTEM]},
        {"prompt": "Tea?", "chosen": CHAT, "rejected": CHAT},  # UltraFeedback
        {"chosen": CHAT, "rejected": CHAT},
        {"question": "Tea?", "answer": "Yes."},
        {"question": "Tea?", "answer": "Yes.", "id": 1, "source": "x", "options": [], "a": "", "image": None},
        {"question": "Tea?", "chosen": "Yes.", "rejected": "No!"},  # Orca's preferences
        {"question": "Tea?", "chosen": [ANSWER], "rejected": [ANSWER]},
        {"messages": CHAT, "images": []},
        {"query": "Tea?", "response": "Yes.", "type": "x"},
        {"input": "Tea?", "output": "Yes."},
        {"prompt": "Tea?", "response": "Yes."},
    ],
)
def test_all_chat_schemas_are_parsed(row: Row):
    assert chat(row) == CHAT


def test_instruction_has_a_chat_form_and_an_alpaca_form():
    row = {"instruction": "Answer.", "input": "Tea?", "output": "Yes.", "id": 3}
    text = "Below is an instruction that describes a task, paired with an input that provides further context. "
    text += "Write a response that appropriately completes the request."
    task = "### Instruction:\nAnswer.\n\n### Input:\nTea?"
    both = [{"role": "user", "content": "Answer.\nTea?"}, ANSWER]
    assert read(row) == Example("row 7", f"{text}\n\n{task}\n\n### Response:\n", "Yes.", both)
    halves = {"instruction": "Answer.", "input": "Te", "context": "a?", "output": "Yes."}
    assert chat(halves)[0]["content"] == "Answer.\nTe\na?"
    dolly = {"instruction": "Answer.", "context": "Tea?", "response": "Yes.", "category": "qa"}
    assert read(dolly) == read(row)
    orca = read({"system_prompt": "Be brief.", "question": "Tea?", "response": "Yes."})
    assert orca == Example("row 7", alpaca_prompt("Tea?", system="Be brief."), "Yes.", [SYSTEM, *CHAT])
    assert "Be brief." in alpaca_prompt("Tea?", system="Be brief.")
    assert chat({"instruction": "Tea?", "input": "", "output": "Yes.", "history": [["Tea?", "Yes."]]}) == CHAT * 2


def test_prompt_and_completion_are_not_converted_to_a_chat():
    assert read({"prompt": "a", "completion": "b", "messages": CHAT}) == Example("row 7", "a", "b")
    assert read({"prompt": "a", "chosen": "b", "rejected": "c"}) == Example("row 7", "a", "b")
    assert chat({"system": "Be brief.", "prompt": "Tea?", "chosen": "Yes.", "rejected": "c"}) == [SYSTEM, *CHAT]


def test_earlier_answers_in_a_prompt_are_not_targets():
    found = chat({"prompt": [*CHAT, QUESTION], "completion": [ANSWER]})
    assert found == [QUESTION, ANSWER | {"weight": 0}, QUESTION, ANSWER]


@pytest.mark.parametrize("flag", [{"train": False}, {"loss": False}, {"weight": 0}])
def test_answers_can_be_excluded_from_training(flag: Row):
    first, *others = chat({"conversations": [{"from": "gpt", "value": "Yes."} | flag, *CHAT]})
    assert first == ANSWER | flag | {"weight": 0} and others == CHAT


def test_an_instruction_with_tools_is_a_chat():
    found = read({"question": "Tea?", "answer": "Yes.", "tools": json.dumps([TOOL])})
    assert found == read({"messages": CHAT, "tools": [TOOL]})


def test_functions_is_an_alias_for_tools():
    found = read({"messages": CHAT, "functions": [TOOL]})
    assert (
        found
        == read({"messages": CHAT, "tools": [TOOL]})
        == Example("row 7", messages=CHAT, tools=[{"type": "function", "function": TOOL}])
    )


@pytest.mark.parametrize(
    "message",
    [
        {"role": "assistant", "content": None, "tool_calls": [{"type": "function", "function": CALL}]},
        {
            "role": "assistant",
            "tool_calls": [{"type": "function", "function": CALL | {"arguments": json.dumps(CALL["arguments"])}}],
        },
        {"role": "assistant", "content": None, "function_call": CALL},
        {"from": "function_call", "value": json.dumps(CALL)},
    ],
)
def test_tool_calls_are_normalized(message: Row):
    answer = {"from": "observation", "value": "It boils."}
    row = {"messages": [QUESTION, message, answer], "tools": json.dumps([TOOL]), "system": "Be brief."}
    found = read(row)
    assert isinstance(found, Example)
    called = {"role": "assistant", "content": "", "tool_calls": [{"type": "function", "function": CALL}]}
    assert found.messages == [SYSTEM, QUESTION, called, {"role": "tool", "content": "It boils."}]
    assert found.tools == [{"type": "function", "function": TOOL}]


def test_column_option_selects_texts_chats_and_pairs():
    row = {"Body": "a", "talk": CHAT, "question": "Tea?", "solution": "Yes.", "answer": "1"}
    assert read(row, "body") == "a"
    assert chat(row, "talk") == CHAT
    assert chat(row, "question,solution") == CHAT
    assert chat(row | {"options": ["Yes.", "No."], "image": "1.jpg"}, "question,solution") == CHAT
    assert read({"Frage, kurz": "Tee?"}, "frage, Kurz") == "Tee?"
    assert wanted_columns(["id", "Frage, kurz"], "frage, Kurz") == ["Frage, kurz"]
    assert wanted_columns(["id", "Messages", "tools", "image"], "messages") == ["Messages", "tools", "image"]
    assert wanted_columns(["id", "text", "image"], "") == ["text"]
    with pytest.raises(
        DataError, match=r"answer and solution could each be the answer to question; .* question,answer"
    ):
        read(row)


@pytest.mark.parametrize(
    ("row", "expected"),
    [
        (
            {"messages": [{"role": "user", "content": [{"type": "image_url", "image_url": {}}]}]},
            "message 1 has a content part of type image_url",
        ),
        ({"messages": [QUESTION, {"role": "assistant", "content": None}]}, "message 2 has no content"),
        ({"messages": [QUESTION, {"role": "assistant", "content": 4}]}, "message 2 has int as its content"),
        (
            {"conversations": [{"from": "narrator", "value": "a"}]},
            "message 1 has unknown role 'narrator'; expected one",
        ),
        (
            {"messages": [QUESTION | {"tool_calls": ["boil"]}]},
            "message 1 has invalid tool call 'boil'; expected a name",
        ),
        ({"messages": CHAT, "tools": "boil"}, "'boil' isn't JSON"),
        ({"messages": "[{'role': 'user'}]"}, "messages is \"[{'role': 'user'}]\"; expected a list"),
        ({"context": "a", "question": "b", "answers": {"text": ["c"]}}, "found answers, context, question; expected"),
        ({"question": "2 + 2?", "answer": 4}, "answer is int; expected a string"),
        ({"prompt": "a"}, "completion is null"),
        ({"conversations": CHAT, "image": "1.jpg"}, "has image in addition to its text: only text is"),  # LLaVA
        ({"messages": CHAT, "Images": [{"bytes": b"1"}]}, "has Images in addition to its text"),  # TRL
        ({"prompt": "Tea?", "completion": "Yes.", "video": "1.mp4"}, "has video in addition to its text"),
        ({"text": "<image>Tea?", "images": ["1.jpg"]}, "has placeholder <image> in its text, for images"),
        ({"question": "Tea?", "A": "Yes.", "B": "No.", "answer": "B"}, "question may refer to a, b, which would be"),
        ({"question": "Tea?", "choices": ["Yes.", "No."], "answer": "B"}, "pass --column question,answer"),
        ({"question": "Who?", "article": "Ann has tea.", "answer": "Ann"}, "question may refer to article"),
        ({"instruction": "Answer.", "question": "Tea?", "answer": "Yes."}, "instruction may refer to question"),
        ({"text": {"0": "a", "1": "b"}, "id": {"0": 1, "1": 2}}, 'write it with to_json(…, orient="records")'),
        ({"chosen": "a", "rejected": "b"}, "found chosen, rejected; expected"),
    ],
)
def test_unusable_rows_are_rejected_with_their_location(row: Row, expected: str):
    with pytest.raises(DataError) as e:
        read(row)
    assert str(e.value).startswith("row 7")
    assert expected in str(e.value)


EMPTY = {"role": "assistant", "content": " "}


@pytest.mark.parametrize(
    ("row", "why"),
    [
        ({"prompt": "Tea?", "completion": "No!", "label": False}, "marked as bad"),  # for KTO
        ({"Prompt": "Tea?", "completion": "No!", "Label": "False"}, "marked as bad"),
        ({"messages": CHAT, "kto_tag": False}, "marked as bad"),
        ({"prompt": "Tea?", "completion": ""}, "empty"),
        ({"instruction": "Tea?", "output": "\n"}, "empty"),
        ({"messages": [QUESTION, EMPTY]}, "empty"),
        ({"messages": [QUESTION, ANSWER | {"train": False}]}, "answers are all excluded from training"),
        ({"messages": [*CHAT, QUESTION, EMPTY | {"tool_calls": []}]}, "empty"),
    ],
)
def test_bad_and_empty_answers_are_skipped(row: Row, why: str):
    found = read(row)
    assert isinstance(found, SkippedRow) and why in found.reason


def test_other_labels_and_reasoning_only_answers_are_kept():
    assert read({"prompt": "a", "completion": "b", "label": True}) == Example("row 7", "a", "b")
    assert read({"prompt": "a", "completion": "b", "label": 0}) == Example("row 7", "a", "b")  # A class label.
    assert chat({"messages": [QUESTION, EMPTY | {"weight": 0}, *CHAT]})[2:] == CHAT
    assert chat({"messages": [QUESTION, EMPTY | {"reasoning_content": "Hm."}]})


def test_number_of_skipped_rows_is_logged(tmp_path: Path, capsys: pytest.CaptureFixture[str]):
    rows = [{"prompt": "Tea?", "completion": text, "label": text == "Yes."} for text in ("Yes.", "No!", "Never!")]
    (tmp_path / "a.jsonl").write_text("\n".join(map(json.dumps, rows)))
    assert prepare([tmp_path / "a.jsonl"], tmp_path / "corpus").num_documents == 1
    assert "skipped rows: 2 whose answer is marked as bad" in capsys.readouterr().err


def test_null_struct_fields_are_removed_from_messages(tmp_path: Path):
    parts: Any = [{"type": "text", "text": "Tea?"}, {"type": "text", "text": " Now?", "image": None}]
    messages = [{"role": "user", "content": parts}, {"role": "user", "content": [], "name": "Ann"}]
    parquet.write_table(pa.table({"messages": [messages], "id": [1]}), tmp_path / "a.parquet")
    ((row, where),) = table_rows(SourceFile(tmp_path / "a.parquet"), "")
    assert where.endswith("a.parquet, row 1")
    assert chat(row) == [{"role": "user", "content": "Tea? Now?"}, {"role": "user", "content": "", "name": "Ann"}]


@pytest.mark.parametrize("answer", [{"from": "gpt", "value": "Yes."}, {"role": "model", "content": "Yes."}])
def test_answer_with_another_role_name_keeps_its_prompt(answer: Row):
    assert chat({"prompt": "Tea?", "completion": [answer]}) == CHAT
    assert chat({"question": "Tea?", "chosen": [answer]}) == CHAT
    row = {"prompt": [QUESTION, answer, QUESTION], "chosen": [ANSWER]}
    assert chat(row) == [QUESTION, ANSWER | {"weight": 0}, *CHAT]


@pytest.mark.parametrize("flag", [{"weight": 0}, {"train": False}])
def test_function_call_can_be_excluded_from_training(flag: Row):
    call = {"from": "function_call", "value": json.dumps(CALL)}
    assert "weight" not in chat({"conversations": [QUESTION, call, ANSWER]})[1]
    assert chat({"conversations": [QUESTION, call | flag, ANSWER]})[1].get("weight") == 0
