"""Rendering of chats with a tokenizer's chat template, and location of the assistant spans to train on.

A template may render earlier answers differently from the last one, for example without their reasoning. To match
inference, each answer is trained on exactly as the model would generate it, after exactly the prompt that the model
would see.
"""

import bisect
import datetime
import re
from collections.abc import Sequence
from dataclasses import dataclass
from pathlib import Path
from typing import Any

from outlast.errors import DataError
from outlast.trainer.corpus.chat_messages import REASONING_FIELDS, Message
from outlast.trainer.corpus.tokenizer.special_tokens import CHAT_TEMPLATE_FILE, TOKENIZER_CONFIG, read_json_object
from outlast.utils.libraries import require_library

DEFAULT_DATE = "2024-07-26"
"""The date that templates see as today, fixed so that a corpus doesn't depend on when it is prepared. It is also the
default in Llama 3.1's template."""
NO_TEMPLATE_MESSAGE = (
    "chats need a tokenizer with a chat template: pass a chat model's directory to --tokenizer, or write a template "
    "for your tokenizer; 'Fine-tuning data' in `outlast docs frameworks` has an example"
)
_STRFTIME_DIRECTIVES = "aAbBcdDeFgGHIjklmMpPrRSTuUVwWxXyYzZ"
_ANCHOR_CHARS = 16
"""Length of a substring that is unlikely to occur twice in an answer."""
PROBE_CHAT = ({"role": "user", "content": "a"}, {"role": "assistant", "content": "said"})
"""A minimal chat, rendered to find the text that a template puts around an answer."""


@dataclass(frozen=True)
class RenderedChat:
    """A rendered chat and the (start, stop) character spans of the assistant answers to train on."""

    text: str
    spans: tuple[tuple[int, int], ...]


class ChatTemplate:
    """The chat template of a tokenizer.

    Args:
        directory: Contains `tokenizer.json` and its config files, one of which holds the template.
        vocab_size: Vocabulary size of the corpus.
        date: The date that the template sees as today, `YYYY-MM-DD`.

    Attributes:
        hf_tokenizer: The transformers tokenizer that renders the template.
        has_generation_tags: Whether the template marks the assistant's text with `{% generation %}`.
        adaptation: Description of the latest change that `adapt_messages` had to make to a chat, or "".

    Raises:
        DataError: There is no template, or transformers can't load it.
    """

    def __init__(self, directory: Path, vocab_size: int, date: str = DEFAULT_DATE) -> None:
        require_library("transformers", "rendering chats")
        from transformers import PreTrainedTokenizerFast
        from transformers.utils import logging

        logging.set_verbosity_error()
        try:
            # Not the class named in the config, which may tokenize differently from tokenizer.json.
            self.hf_tokenizer: Any = PreTrainedTokenizerFast.from_pretrained(str(directory), local_files_only=True)
            template = self.hf_tokenizer.get_chat_template() if self.hf_tokenizer.chat_template else ""
        except Exception as e:
            reason = " ".join(str(e).split())[:200]
            raise DataError(f"transformers can't load the tokenizer ({reason}); download it again") from None
        if not template:
            raise DataError(NO_TEMPLATE_MESSAGE)
        if len(self.hf_tokenizer) > vocab_size:
            raise DataError(
                f"the tokenizer's {TOKENIZER_CONFIG} names special tokens that tokenizer.json doesn't have; add them "
                "to tokenizer.json"
            )
        self.date = date
        self.template = _pin_date(template, date)
        self.has_generation_tags = re.search(r"\{%-?\s*generation\s*-?%\}", template) is not None
        self.adaptation = ""

    def render(
        self, messages: Sequence[Message], tools: Sequence[Message] = (), add_generation_prompt: bool = False
    ) -> str:
        """Render a chat as text.

        Args:
            messages: Messages, each with "role" and "content".
            tools: JSON schemas of the tools that the chat may call.
            add_generation_prompt: Whether to append the text that starts an assistant answer.
        """
        return self.hf_tokenizer.apply_chat_template(
            list(messages),
            tools=list(tools) or None,
            tokenize=False,
            add_generation_prompt=add_generation_prompt,
            chat_template=self.template,
        )

    def adapt_messages(self, messages: Sequence[Message], tools: Sequence[Message] = ()) -> list[Message]:
        """Return a chat's messages, merged if necessary so that the chat template accepts them.

        Some templates have no system role, or need alternating roles.
        """
        candidates = {"": list(messages)}
        candidates["system prompts were merged into the first user message"] = merge_system_prompt(messages)
        candidates["consecutive messages of the same role were merged"] = merge_consecutive_roles(
            merge_system_prompt(messages)
        )
        first_error: Exception | None = None
        for change, candidate in candidates.items():
            try:
                self.render(candidate, tools)
            except Exception as e:  # A template can raise anything.
                first_error = first_error or e
            else:
                self.adaptation = change or self.adaptation
                return candidate
        assert first_error is not None
        raise first_error

    def render_for_training(self, messages: Sequence[Message], tools: Sequence[Message] = ()) -> list[RenderedChat]:
        """Render a chat as training texts in which each assistant answer is a loss target exactly once.

        Answers with "weight" 0 are never targets.

        If the template renders an answer differently once more messages follow (without its reasoning, for example),
        that answer gets a separate text that ends with it. The complete chat comes last.
        """
        full_text = self.render(messages, tools)
        spans = []
        texts = []
        for i, message in enumerate(messages):
            if message["role"] != "assistant" or message.get("weight") == 0:
                continue
            separate = self._render_last_answer(messages[: i + 1], tools)
            start, stop = separate.spans[0]
            kept = (
                _surviving_suffix(separate.text[start:stop], full_text[start:])
                if full_text.startswith(separate.text[:start])
                else ""
            )
            if kept and not _loses_content(message, separate.text[start:stop], kept):
                spans.append((start, start + len(kept)))
            else:
                texts.append(separate)
        return [*texts, RenderedChat(full_text, tuple(spans))] if spans else texts

    def _render_last_answer(self, messages: Sequence[Message], tools: Sequence[Message]) -> RenderedChat:
        """Render a chat that ends with an assistant answer, and mark only that answer as a loss target."""
        text = self.render(messages, tools)
        prompt = self._render_generation_prompt(messages[:-1], tools)
        if not messages[:-1]:
            header = _longest_match(prompt, text, from_start=True)
            prompt = text[: text.find(header)] + prompt
        if text.startswith(prompt):
            return RenderedChat(text, ((len(prompt), len(text)),))
        common_len = next(i for i in range(len(prompt)) if text[i : i + 1] != prompt[i])
        opening = prompt[common_len:]
        content = _content_with_reasoning(messages[-1], opening).strip()
        rendered_content = _longest_match(content, text)
        content_start = text.rindex(rendered_content)
        if messages[:-1] and common_len < len(self.render(messages[:-1], tools)):
            # The prompt is rendered differently once the answer follows. Train on the prompt that the model sees at
            # inference.
            end = _longest_match(prompt, text[:content_start])
            if not end:
                raise ValueError(
                    "the template renders the prompt differently once the answer follows; wrap the assistant's text "
                    "in {% generation %} tags"
                )
            answer = text[text.rindex(end, 0, content_start) + len(end) :]
        # The generation prompt opens a reasoning block, but rendered answers omit it.
        elif content.startswith(opening.strip()):
            rest = (
                content.removeprefix(opening) if content.startswith(opening) else content.removeprefix(opening.strip())
            )
            answer = rest + text[content_start + len(rendered_content) :]
        else:
            return RenderedChat(text, ((common_len, len(text)),))
        return RenderedChat(prompt + answer, ((len(prompt), len(prompt + answer)),))

    def answer_suffix(self) -> str:
        """Return the text that the template appends to an assistant's message."""
        return self.render(PROBE_CHAT).rpartition("said")[2]

    def render_prompt(self, messages: Sequence[Message]) -> str:
        """Render a chat up to the point where the model's answer begins."""
        prompt = self.render(messages, add_generation_prompt=True)
        full_text = self.render([*messages, {"role": "assistant", "content": "said"}])
        if prompt != self.render(messages) or not full_text.startswith(prompt):
            return prompt
        # The template has no generation prompt, so append the assistant's role header. A trailing space is stripped
        # because it belongs to the answer's first token.
        return prompt + full_text[len(prompt) : full_text.rindex("said")].rstrip()

    def stop_text(self) -> str:
        """Return the text that ends an answer: the answer suffix, or else the header of the next user message."""
        longer = self.render([*PROBE_CHAT, {"role": "user", "content": "asked"}])
        return self.answer_suffix().strip() or longer.rpartition("said")[2].rpartition("asked")[0].rstrip()

    def _render_generation_prompt(self, messages: Sequence[Message], tools: Sequence[Message]) -> str:
        if messages:
            return self.render(messages, tools, add_generation_prompt=True)
        question = PROBE_CHAT[:1]
        return self.render(question, add_generation_prompt=True).removeprefix(self.render(question))


def has_template(directory: Path) -> bool:
    """Return whether a tokenizer directory contains a chat template."""
    return (directory / CHAT_TEMPLATE_FILE).is_file() or bool(
        read_json_object(directory / TOKENIZER_CONFIG).get("chat_template")
    )


def _pin_date(template: str, date: str) -> str:
    """Return a chat template that sees `date` as today, so that its output doesn't depend on the clock.

    A prepended macro shadows transformers' `strftime_now`.
    """
    if "strftime_now" not in template:
        return template
    day = datetime.datetime.fromisoformat(date)
    text = "format"
    for directive in (f"%{flag}{letter}" for letter in _STRFTIME_DIRECTIVES for flag in ("-", "")):
        text += f" | replace({directive!r}, {day.strftime(directive)!r})"
    # Jinja drops the newline after the macro, so the template is parsed as if it started the file.
    return f"{{% macro strftime_now(format) %}}{{{{ {text} }}}}{{% endmacro %}}\n{template}"


def merge_system_prompt(messages: Sequence[Message]) -> list[Message]:
    """Merge a leading system prompt into the first user message."""
    if len(messages) < 2 or messages[0]["role"] != "system" or messages[1]["role"] != "user":
        return list(messages)
    first = messages[0]
    second = messages[1]
    return [{**second, "content": _join_contents(first, second)}, *messages[2:]]


def merge_consecutive_roles(messages: Sequence[Message]) -> list[Message]:
    """Merge consecutive messages that have the same role."""
    out: list[Message] = []
    for message in messages:
        if out and out[-1]["role"] == message["role"]:
            out[-1] = {**out[-1], "content": _join_contents(out[-1], message)}
        else:
            out.append(message)
    return out


def _join_contents(*messages: Message) -> str:
    return "\n\n".join(str(m["content"]) for m in messages if m.get("content"))


def _surviving_suffix(answer: str, later: str) -> str:
    """Return the end of an assistant answer that the template still renders once more messages follow.

    This is the longest suffix of `answer` with which `later`, the complete chat from that answer on, begins.
    """
    first = answer.find(later[:_ANCHOR_CHARS])
    while first >= 0 and not later.startswith(answer[first:]):
        first = answer.find(later[:_ANCHOR_CHARS], first + 1)
    if first < 0:  # The suffix may be shorter than the anchor.
        ends = range(max(0, len(answer) - _ANCHOR_CHARS), len(answer) + 1)
        first = next(i for i in ends if later.startswith(answer[i:]))
    return answer[first:]


def _loses_content(message: Message, answer: str, kept: str) -> bool:
    """Return whether shortening a rendered `answer` to its suffix `kept` cuts the message's content or reasoning."""
    written = [message.get(name) for name in ("content", *REASONING_FIELDS)]
    texts = ["".join(text.split()) for text in written if isinstance(text, str)]
    in_answer = "".join(answer.split())
    in_kept = "".join(kept.split())
    return any(text in in_answer and text not in in_kept for text in texts)


def _longest_match(part: str, text: str, from_start: bool = False) -> str:
    """Return the longest suffix of `part` (prefix if `from_start`) that occurs in `text`, or ""."""
    if from_start:
        return part[: bisect.bisect_left(range(1, len(part) + 1), True, key=lambda n: part[:n] not in text)]
    return part[bisect.bisect_left(range(len(part)), True, key=lambda i: part[i:] in text) :]


def _content_with_reasoning(message: Message, opening: str) -> str:
    """Return a message's content, preceded by its reasoning field if the prompt opened a reasoning block.

    `opening` is the end of the generation prompt, such as `<think>`.
    """
    content = str(message.get("content") or "")
    reasoning = next((message[name] for name in REASONING_FIELDS if isinstance(message.get(name), str)), "")
    tag = re.fullmatch(r"\s*<(\w+)>\s*", opening)
    if not (tag and reasoning) or content.lstrip().startswith(opening.strip()):
        return content
    return f"{opening}{reasoning.strip()}\n</{tag[1]}>\n\n{content}"
