"""Prompts for chat models, rendered with the chat template that was used in training."""

from collections.abc import Sequence
from dataclasses import dataclass

from outlast.errors import DataError, UserError
from outlast.trainer.config import Data
from outlast.trainer.corpus import Corpus, token_store
from outlast.trainer.corpus.chat_template import DEFAULT_DATE, ChatTemplate, has_template
from outlast.trainer.corpus.remote_cache import local_corpus_dir


@dataclass(frozen=True)
class ChatPrompt:
    """A tokenized chat prompt and the conditions that end its answer."""

    ids: Sequence[int]
    stops: Sequence[int]
    """Token ids that end the answer."""
    stop_text: str
    """Text that also ends the answer, for templates whose end marker isn't a single token."""


def build_chat_prompt(text: str, corpus: Corpus, data: Data) -> ChatPrompt:
    """Render a user message with the chat template and the date that the run's training data was prepared with.

    Args:
        text: The user's message.
        corpus: The corpus that defines the vocabulary.
        data: The run's `[data]` section. In a mixture, the first corpus that contains chats provides the template.

    Raises:
        DataError: The tokenizer has no chat template, or the template rejects the message.
        UserError: The message is empty or isn't valid UTF-8.
    """
    if not text.strip():
        raise UserError("the question is empty; give some text to answer")
    directory = corpus.path
    manifest = corpus.manifest
    for path in data.mix and data.weights():
        candidate_dir = local_corpus_dir(path)
        if (candidate := token_store.read_manifest(candidate_dir)).chat_date:
            directory = candidate_dir
            manifest = candidate
            break
    if not has_template(directory):
        raise DataError(
            f"corpus {directory}: its tokenizer has no chat template, so the question can't be formatted; use --prompt "
            "to continue plain text"
        )
    template = ChatTemplate(directory, manifest.vocab_size, manifest.chat_date or DEFAULT_DATE)
    try:
        prompt = template.render_prompt([{"role": "user", "content": text}])
        end = template.stop_text()
        ids = corpus.encode(prompt)
    except UnicodeEncodeError:
        raise UserError("the question isn't UTF-8 text; check the terminal's encoding") from None
    except DataError:
        raise
    except Exception as e:  # A template can raise anything.
        reason = " ".join(str(e).split())[:200]
        raise DataError(
            f"corpus {directory}: the tokenizer's chat template rejected the question ({reason}); use --prompt to "
            "continue plain text instead"
        ) from None
    return ChatPrompt(ids, [*corpus.stops, *manifest.stops], end)
