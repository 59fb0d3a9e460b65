"""Tests that, for many kinds of chat template, each answer is a target exactly once, after its inference prompt."""

import json
from pathlib import Path
from typing import Any

import pytest
from tokenizer_builders import tokenizer_folder, tokenizer_json

from outlast.errors import UserError
from outlast.trainer.corpus import Corpus, prepare, prepare_command
from outlast.trainer.corpus.chat_template import ChatTemplate
from outlast.trainer.marks import token

GENERATION_PROMPT = "{% if add_generation_prompt %}[assistant]{% endif %}"
PLAIN = "{% for m in messages %}[{{ m.role }}]{{ m.content }}#{% endfor %}" + GENERATION_PROMPT
LAST_REASONING_ONLY = (  # Keeps only the last answer's reasoning, like Qwen 3.
    "{% for m in messages %}[{{ m.role }}]{% set said = m.content.split('</think>')[-1] %}"
    "{% if m.role == 'assistant' and loop.last %}"
    "<think>{{ m.reasoning_content or m.content.split('</think>')[0].split('<think>')[1] }}</think>"
    "{% endif %}{{ said }}#{% endfor %}" + GENERATION_PROMPT
)
PROMPTS_FOR_REASONING = (  # Prompts for reasoning but omits it from answers, like DeepSeek.
    "{{ bos_token }}{% for m in messages %}[{{ m.role }}]{{ m.content.split('</think>')[-1] }}#{% endfor %}"
    "{% if add_generation_prompt %}[assistant]<think>\n{% endif %}"
)
ALTERNATING_ROLES = (  # Has no system role and trims content, like Gemma.
    "{{ bos_token }}{% for m in messages %}{% if (m.role == 'user') != (loop.index0 % 2 == 0) %}"
    "{{ raise_exception('roles must alternate') }}{% endif %}[{{ m.role }}]{{ m.content | trim }}#{% endfor %}"
    + GENERATION_PROMPT
)
SYSTEM_IN_THE_LAST_QUESTION = (  # Like Mistral.
    "{% set rest = messages[1:] if messages[0].role == 'system' else messages %}{% for m in rest %}"
    "{% if m.role == 'user' %}[INST]{% if loop.last and rest != messages %}{{ messages[0].content }}: {% endif %}"
    "{{ m.content }}[/INST]{% else %} {{ m.content }}#{% endif %}{% endfor %}"
)
DIFFERENT_FINAL_END = (  # Ends the last answer with a different token, like gpt-oss.
    "{% for m in messages %}[{{ m.role }}]{{ m.content }}{{ '$' if loop.last and m.role == 'assistant' else '#' }}"
    "{% endfor %}" + GENERATION_PROMPT
)
DEFAULT_SYSTEM = "{% if messages[0].role != 'system' %}[system]I help.#{% endif %}" + PLAIN


def message(role: str, content: str, **more: str) -> dict[str, Any]:
    return {"role": role, "content": content, **more}


TWO_TURNS = [
    message("user", "Tea?"),
    message("assistant", "Yes."),
    message("user", "Milk?"),
    message("assistant", "No."),
]
SYSTEM = [message("system", "Be brief"), *TWO_TURNS]
INLINE_REASONING = [
    TWO_TURNS[0],
    message("assistant", "<think>hm</think>Yes."),
    TWO_TURNS[2],
    message("assistant", "<think>well</think>No."),
]
SEPARATE_REASONING = [
    TWO_TURNS[0],
    message("assistant", "Yes.", reasoning_content="hm"),
    *TWO_TURNS[2:3],
    message("assistant", "No.", reasoning_content="well"),
]


def tokenizer_with_template(template: str, directory: Path) -> Path:
    settings = {"bos_token": "<|begin|>", "eos_token": "<|endoftext|>", "chat_template": template}
    return tokenizer_folder(directory, tokenizer_json("<|begin|>", first="<|begin|>"), tokenizer_config=settings)


def annotated_texts(template: str, messages: list[dict[str, Any]], directory: Path) -> list[str]:
    """Return the training texts of a chat, with the targets enclosed in «»."""
    chats = ChatTemplate(tokenizer_with_template(template, directory), 258)
    out = []
    for rendered in chats.render_for_training(chats.adapt_messages(messages)):
        text = rendered.text
        for start, stop in reversed(rendered.spans):
            text = f"{text[:start]}«{text[start:stop]}»{text[stop:]}"
        out.append(text)
    return out


WITH_TOOLS = "{% for tool in tools or [] %}({{ tool.function.name }}){% endfor %}" + PLAIN


def test_tools_are_rendered_and_zero_weight_answers_are_not_targets(tmp_path: Path) -> None:
    chats = ChatTemplate(tokenizer_with_template(WITH_TOOLS, tmp_path / "words"), 258)
    messages = [TWO_TURNS[0], TWO_TURNS[1] | {"weight": 0}, *TWO_TURNS[2:]]
    (rendered,) = chats.render_for_training(messages, [{"type": "function", "function": {"name": "boil"}}])
    assert rendered.text.startswith("(boil)[user]Tea?")
    assert [rendered.text[start:stop] for start, stop in rendered.spans] == ["No.#"]


@pytest.mark.parametrize("template", ["", PLAIN])
def test_instruction_becomes_a_chat_if_there_is_a_template(template: str, tmp_path: Path) -> None:
    rows = tmp_path / "rows.jsonl"
    rows.write_text(json.dumps({"instruction": "Tea?", "output": "Yes."}))
    prepare([rows], tmp_path / "corpus", tokenizer_with_template(template, tmp_path / "words"))
    corpus = Corpus(tmp_path / "corpus")
    text = corpus.decode(token(corpus.read(0, corpus.num_tokens)).tolist())
    assert (text == "[user]Tea?#[assistant]Yes.#") is bool(template) and "Yes." in text


@pytest.mark.parametrize(
    ("template", "messages", "texts"),
    [
        (PLAIN, TWO_TURNS, ["[user]Tea?#[assistant]«Yes.#»[user]Milk?#[assistant]«No.#»"]),
        (PLAIN, TWO_TURNS[1:], ["[assistant]«Yes.#»[user]Milk?#[assistant]«No.#»"]),
        (PLAIN, TWO_TURNS[:3], ["[user]Tea?#[assistant]«Yes.#»[user]Milk?#"]),
        (DEFAULT_SYSTEM, TWO_TURNS[:2], ["[system]I help.#[user]Tea?#[assistant]«Yes.#»"]),
        (
            LAST_REASONING_ONLY,
            INLINE_REASONING,
            [
                "[user]Tea?#[assistant]«<think>hm</think>Yes.#»",
                "[user]Tea?#[assistant]Yes.#[user]Milk?#[assistant]«<think>well</think>No.#»",
            ],
        ),
        (
            LAST_REASONING_ONLY,
            SEPARATE_REASONING,
            [
                "[user]Tea?#[assistant]«<think>hm</think>Yes.#»",
                "[user]Tea?#[assistant]Yes.#[user]Milk?#[assistant]«<think>well</think>No.#»",
            ],
        ),
        (PROMPTS_FOR_REASONING, TWO_TURNS[:2], ["<|begin|>[user]Tea?#[assistant]«Yes.#»"]),
        (PROMPTS_FOR_REASONING, INLINE_REASONING[:2], ["<|begin|>[user]Tea?#[assistant]<think>\n«hm</think>Yes.#»"]),
        (
            PROMPTS_FOR_REASONING,
            SEPARATE_REASONING[:2],
            ["<|begin|>[user]Tea?#[assistant]<think>\n«hm\n</think>\n\nYes.#»"],
        ),
        (
            ALTERNATING_ROLES,
            SYSTEM,
            ["<|begin|>[user]Be brief\n\nTea?#[assistant]«Yes.#»[user]Milk?#[assistant]«No.#»"],
        ),
        (ALTERNATING_ROLES, [TWO_TURNS[0], *TWO_TURNS[:2]], ["<|begin|>[user]Tea?\n\nTea?#[assistant]«Yes.#»"]),
        (
            SYSTEM_IN_THE_LAST_QUESTION,
            SYSTEM,
            ["[INST]Be brief: Tea?[/INST]« Yes.#»", "[INST]Tea?[/INST] Yes.#[INST]Be brief: Milk?[/INST]« No.#»"],
        ),
        (
            DIFFERENT_FINAL_END,
            TWO_TURNS,
            ["[user]Tea?#[assistant]«Yes.$»", "[user]Tea?#[assistant]Yes.#[user]Milk?#[assistant]«No.$»"],
        ),
    ],
)
def test_each_answer_is_a_target_after_its_inference_prompt(
    template: str, messages: list[dict[str, Any]], texts: list[str], tmp_path: Path
) -> None:
    assert annotated_texts(template, messages, tmp_path / "words") == texts


def test_empty_reasoning_block_adds_no_extra_text(tmp_path: Path) -> None:
    empty = LAST_REASONING_ONLY.replace(
        "m.reasoning_content or m.content.split('</think>')[0].split('<think>')[1]", "''"
    )
    assert annotated_texts(empty, TWO_TURNS, tmp_path / "words") == [
        "[user]Tea?#[assistant]«Yes.#»[user]Milk?#[assistant]«<think></think>No.#»"
    ]


def test_chat_documents_have_a_single_bos(tmp_path: Path, capsys: pytest.CaptureFixture[str]) -> None:
    """The tokenizer doesn't add a second BOS if the template renders one."""
    rows = tmp_path / "rows.jsonl"
    rows.write_text(json.dumps({"messages": SYSTEM}) + "\n" + json.dumps({"messages": TWO_TURNS[:2]}) + "\n")
    prepare([rows], tmp_path / "corpus", tokenizer_with_template(ALTERNATING_ROLES, tmp_path / "words"))
    corpus = Corpus(tmp_path / "corpus")
    ends = corpus.document_ends()
    assert corpus.manifest.num_documents == len(ends) == 2
    assert [~corpus.read(first, first + 2)[0] for first in (0, ends[0])] == [257, 257]
    assert "fit the chat template: system prompts were merged into the first user message" in capsys.readouterr().err


def test_corpus_does_not_depend_on_the_current_date(tmp_path: Path) -> None:
    dated = "{% set day = strftime_now('%d %b %Y') if strftime_now is defined else '' %}  {{ day }}, %-d.%-m" + PLAIN
    dated = dated.replace("%-d.%-m", "{{ strftime_now('%-d.%-m.%y') }}")
    assert annotated_texts(dated, TWO_TURNS[:2], tmp_path / "words")[0].startswith("  26 Jul 2024, 26.7.24[user]Tea?")
    rows = tmp_path / "rows.jsonl"
    rows.write_text(json.dumps({"messages": TWO_TURNS}))
    args = [str(rows), "--tokenizer", str(tmp_path / "words"), "--out", str(tmp_path / "corpus"), "--date"]
    with pytest.raises(UserError, match="--date 'soon': expected a date such as 2024-07-26"):
        prepare_command([*args, "soon"])
    assert prepare_command([*args, "2026-03-01"]) == 0
    corpus = Corpus(tmp_path / "corpus")
    ids = corpus.read(0, 24)
    assert corpus.decode([i if i >= 0 else ~i for i in ids.tolist()]).strip().startswith("01 Mar 2026, 1.3.26")
