"""Tokenization of fine-tuning examples, in which only completions and assistant answers count toward the loss."""

import functools
from pathlib import Path

import numpy as np

from outlast.errors import DataError
from outlast.trainer.corpus.chat_template import (
    DEFAULT_DATE,
    NO_TEMPLATE_MESSAGE,
    PROBE_CHAT,
    ChatTemplate,
    has_template,
)
from outlast.trainer.corpus.readers.row_schemas import Example
from outlast.trainer.corpus.tokenizer.special_tokens import END_OF_TEXT_NAMES, TOKENIZER_CONFIG
from outlast.trainer.corpus.tokenizer.vocabulary import Vocabulary
from outlast.trainer.marks import LAST


class ExampleEncoder:
    """Tokenizes fine-tuning examples, and flags the tokens that count toward the loss.

    Args:
        vocabulary: The vocabulary of the corpus.
        directory: The tokenizer's directory, which may contain a chat template; None if it has no directory.
        date: The date that chat templates see as today, `YYYY-MM-DD`.
    """

    def __init__(self, vocabulary: Vocabulary, directory: Path | None, date: str = DEFAULT_DATE) -> None:
        self._vocabulary = vocabulary
        self._directory = directory
        self._date = date
        self.chat_template: ChatTemplate | None = None
        """The chat template, loaded when the first chat is encoded."""

    def encode(self, example: Example) -> np.ndarray:
        """Tokenize a fine-tuning example into int32 ids that carry loss and end-of-document flags.

        See `outlast.trainer.marks` for the encoding. One chat may become several documents.

        Raises:
            DataError: The tokenizer lacks an EOS token or chat template that is needed, or the example has no targets.
        """
        is_chat = example.messages and (self._has_template or not example.completion)
        documents = self._encode_chat(example) if is_chat else [self._encode_completion(example)]
        if not any((ids >= 0).any() for ids in documents):
            raise DataError(
                f"{example.where}: no target tokens: the completion or assistant answer is missing; add one, or "
                "remove this row"
            )
        for ids in documents:
            ids[-1] ^= LAST
        return np.concatenate(documents)

    @property
    def stops(self) -> list[int]:
        """Token ids that stop generation: those of the vocabulary, plus the chat template's end-of-turn token."""
        stops = list(self._vocabulary.stops)
        if self.chat_template:
            after = self.chat_template.answer_suffix().strip()
            ids = self._vocabulary.encode([after])[0].tolist()
            stops += [i for i in ids[:1] if i not in stops and not self._vocabulary.decode([i])]
        return stops

    def answers_end_with_special_token(self) -> bool:
        """Return whether the chat template ends answers with a special token, from which a model learns to stop.

        Trailing whitespace is ignored.
        """
        ids = self._encode_chat(Example("a question", messages=PROBE_CHAT))[-1]
        targets = (self._vocabulary.decode([i]) for i in reversed(ids[ids >= 0].tolist()))
        return next((text for text in targets if not text.isspace()), "said") == ""

    def _encode_completion(self, example: Example) -> np.ndarray:
        start = self._vocabulary.start_of_text
        end = self._vocabulary.end_of_text
        if end is None:
            raise DataError(
                f"tokenizer {self._vocabulary.name} has no EOS token, so a model would never learn to stop; set "
                f"eos_token in its {TOKENIZER_CONFIG}, or use a tokenizer with {END_OF_TEXT_NAMES[0]}"
            )
        text = example.prompt + example.completion
        ids = self._vocabulary.encode_spans(text, [(len(example.prompt), len(text))])
        before = () if tuple(np.where(ids < 0, ~ids, ids)[: len(start)]) == start else start
        return np.concatenate([~np.array(before, np.int32), ids, np.array([end], np.int32)])

    def _encode_chat(self, example: Example) -> list[np.ndarray]:
        """Tokenize a chat into one or more documents in which only the assistant's answers are loss targets.

        The template's `{% generation %}` blocks locate the answers; otherwise, the text that each answer appends does.
        """
        self.chat_template = template = self.chat_template or self._load_template()
        try:
            messages = template.adapt_messages(example.messages, example.tools)
            if not template.has_generation_tags or any(message.get("weight") == 0 for message in messages):
                rendered = template.render_for_training(messages, example.tools)
                return [self._vocabulary.encode_spans(part.text, part.spans) for part in rendered]
            out = template.hf_tokenizer.apply_chat_template(
                messages,
                tools=list(example.tools) or None,
                chat_template=template.template,
                return_dict=True,
                return_assistant_tokens_mask=True,
            )
        except DataError:
            raise
        except Exception as e:  # A template can raise anything.
            reason = " ".join(str(e).split())[:200]
            raise DataError(
                f"{example.where}: the tokenizer's chat template rejected the chat ({reason}); fix or remove this row"
            ) from None
        ids = np.array(out["input_ids"], np.int32)
        return [np.where(np.array(out["assistant_masks"], bool), ids, ~ids)]

    @functools.cached_property
    def _has_template(self) -> bool:
        return self._directory is not None and has_template(self._directory)

    def _load_template(self) -> ChatTemplate:
        if self._directory is None:
            raise DataError(NO_TEMPLATE_MESSAGE)
        return ChatTemplate(self._directory, self._vocabulary.vocab_size, self._date)
