"""Text generation by temperature and top-k sampling."""

import itertools
from collections.abc import Collection, Sequence

import torch
from torch import nn

from outlast.errors import UserError
from outlast.trainer.corpus import Corpus


@torch.no_grad()
def generate(
    model: nn.Module,
    ids: Sequence[int],
    count: int,
    *,
    seq_len: int,
    vocab_size: int,
    temperature: float = 0.8,
    top_k: int = 40,
    seed: int = 0,
    stops: Collection[int] = (),
) -> list[int]:
    """Generate tokens after a prompt. The result depends only on the arguments, not on the global RNG.

    Args:
        model: Maps token ids of shape [1, T] to logits of shape [1, T, V].
        ids: The prompt; at least one token.
        count: The maximum number of tokens to generate.
        seq_len: The model's context length. Longer sequences use a sliding window, which is recomputed for each
            token so that positions start at 0, as in training.
        vocab_size: Ids from this one on are embedding padding, and are never sampled.
        temperature: The softmax temperature; 0 means greedy decoding.
        top_k: Sample from this many of the most likely tokens; 0 means all.
        seed: The sampling seed.
        stops: Token ids that end the generation.

    Returns:
        The generated tokens, without the prompt.
    """
    device = next(model.parameters()).device
    generator = torch.Generator().manual_seed(seed)
    out = list(ids)
    for _ in range(count):
        if len(out) > len(ids) and out[-1] in stops:
            break
        window = torch.tensor([out[-seq_len:]], device=device)
        logits = model(window)[0, -1, :vocab_size].double().cpu()
        if temperature == 0:
            out.append(int(logits.argmax()))
            continue
        top = logits.topk(min(top_k or vocab_size, vocab_size))
        # Subtract the maximum first, so that a very low temperature can't overflow to infinity.
        probabilities = torch.softmax((top.values - top.values[0]) / temperature, 0)
        out.append(int(top.indices[torch.multinomial(probabilities, 1, generator=generator)]))
    return out[len(ids) :]


def encode_prompt(corpus: Corpus, prompt: str) -> list[int]:
    """Tokenize a prompt.

    Raises:
        UserError: The prompt is empty or isn't valid UTF-8.
    """
    try:
        ids = corpus.begin(prompt)
    except UnicodeEncodeError:
        raise UserError("the prompt isn't UTF-8 text; check the encoding of your terminal or config file") from None
    if not ids:
        raise UserError("the prompt is empty; pass some text to continue")
    return ids


def continue_text(
    model: nn.Module,
    corpus: Corpus,
    prompt: str,
    tokens: int,
    seq_len: int,
    temperature: float = 0.8,
    top_k: int = 40,
    seed: int = 0,
) -> str:
    """Return the text that a model generates after a prompt, up to the first stop token.

    See `generate` for the arguments and `encode_prompt` for the errors.
    """
    ids = encode_prompt(corpus, prompt)
    size = corpus.vocab_size
    added = generate(
        model, ids, tokens, seq_len=seq_len, vocab_size=size, temperature=temperature, top_k=top_k, seed=seed
    )
    return decode_continuation(corpus, ids, added, corpus.stops)


def has_redundant_trailing_space(corpus: Corpus, prompt: str) -> bool:
    """Return whether a prompt ends in a space that this tokenizer would repeat as part of the next token."""
    if not prompt.endswith(" "):
        return False
    last = encode_prompt(corpus, prompt)[-1:]
    continuations = (decode_continuation(corpus, last, [i], ()) for i in range(corpus.vocab_size))
    return any(text[:1] == " " and text.strip() for text in continuations)


def decode_continuation(corpus: Corpus, ids: Sequence[int], added: Sequence[int], stops: Collection[int]) -> str:
    """Decode the tokens generated after the prompt `ids`, up to the first stop token."""
    added = list(itertools.takewhile(lambda i: i not in stops, added))
    # Decode them together with the prompt, because some tokenizers drop a text's leading space.
    return corpus.decode([*ids, *added])[len(corpus.decode(ids)) :]
