"""Tests of the built-in Llama: published sizes, agreement with a slow reference implementation, and generation."""

import math
from collections.abc import Sequence
from pathlib import Path
from typing import Any

import pytest
import torch
import torch.nn.functional as F
from hypothesis import given, settings
from hypothesis import strategies as st
from torch import Tensor, nn

from outlast.errors import ConfigError
from outlast.trainer.config import Model
from outlast.trainer.corpus import Corpus
from outlast.trainer.generation import continue_text, generate
from outlast.trainer.models import (
    IGNORE,
    Llama,
    LlamaArgs,
    build,
    chunked_loss,
    flops_per_token,
    model_args,
    num_parameters,
    token_loss,
)
from outlast.trainer.models.llama import apply_rope, initial_weight, repeat_kv, rope_table

SMALL = LlamaArgs(dim=24, n_layers=2, n_heads=4, n_kv_heads=2, ffn_dim=20, vocab_size=50, seq_len=12)


@pytest.fixture(autouse=True)
def one_thread() -> None:
    """Use one thread; such small models are slower with more."""
    torch.set_num_threads(1)


def small(seed: int = 0, **changes: Any) -> Llama:
    """Return a model of size `SMALL`, with weights large enough to affect the output."""
    model = Llama(LlamaArgs(**{**vars(SMALL), **changes}))
    model.init_weights(seed)
    with torch.no_grad():
        for i, p in enumerate(model.parameters()):
            noise = torch.randn(p.shape, generator=torch.Generator().manual_seed(i))
            p.mul_(8 if p.dim() > 1 else 1).add_(noise * (0.1 if p.dim() == 1 else 0.0))
    return model


def tokens(batch: int = 2, length: int = 12) -> Tensor:
    """Return a fixed batch of random token ids."""
    return torch.randint(0, SMALL.vocab_size, (batch, length), generator=torch.Generator().manual_seed(7))


# --- Sizes -----------------------------------------------------------------------------------------


@pytest.mark.parametrize(
    ("flavor", "count"),
    [("1B", 1_235_814_400), ("8B", 8_030_261_248), ("70B", 70_553_706_496), ("405B", 405_853_388_800)],
)
def test_named_sizes_have_the_published_number_of_parameters(flavor: str, count: int):
    model = build(Model(flavor=flavor), 128256, 8192)
    assert num_parameters(model) == count
    assert {p.device.type for p in model.parameters()} == {"meta"}


def test_small_flavors_have_their_documented_sizes():
    assert num_parameters(build(Model(flavor="demo"), 257, 256)) >= 900_000
    assert num_parameters(build(Model(flavor="debug"), 2048, 256)) == 6_163_712
    assert num_parameters(build(Model(flavor="100M"), 32768, 256)) == pytest.approx(100e6, rel=0.02)


def test_flops_are_six_per_weight_plus_attention():
    model = build(Model(flavor="8B"), 128256, 8192)
    products = sum(p.numel() for n, p in model.named_parameters() if p.dim() == 2 and "tok_embeddings" not in n)
    assert flops_per_token(model, 8192) == 6 * products + 12 * 32 * 4096 * 8192


def test_the_vocabulary_follows_the_corpus():
    assert model_args(Model(flavor="8B"), 257, 16).vocab_size == 320
    assert model_args(Model(flavor="8B"), 320, 16).vocab_size == 320
    assert model_args(Model(flavor="8B", vocab_size=1000), 257, 16).vocab_size == 1000


def test_explicit_sizes_override_the_flavor():
    args = model_args(Model(flavor="8B", dim=64, n_layers=3, n_kv_heads=16, ffn_dim=99), 64, 128)
    assert (args.dim, args.n_layers, args.n_heads, args.n_kv_heads, args.ffn_dim) == (64, 3, 32, 16, 99)
    assert args.seq_len == 128
    for model, tied in [
        (Model(flavor="1B"), True),
        (Model(flavor="1B", tie_embeddings="no"), False),
        (Model(flavor="8B", tie_embeddings="yes"), True),
    ]:
        assert model_args(model, 64, 16).tie_embeddings is tied


@pytest.mark.parametrize(
    ("sizes", "expected_error"),
    [
        ({"flavor": "8b"}, "did you mean 8B"),
        ({"flavor": "xyz"}, "demo, debug"),
        ({"dim": 100, "n_heads": 8}, "model.dim = 100"),
        ({"n_heads": 16, "n_kv_heads": 3}, "model.n_heads = 16"),
        ({"dim": 48, "n_heads": 16, "n_kv_heads": 16}, "even"),
        ({"n_layers": -1}, "model.n_layers = -1"),
        ({"dim": -256}, "model.dim = -256"),
        ({"n_heads": -16}, "model.n_heads = -16"),
        ({"ffn_dim": -1}, "model.ffn_dim = -1"),
        ({"vocab_size": 256}, "model.vocab_size = 256"),
    ],
)
def test_incompatible_sizes_are_rejected(sizes: dict[str, Any], expected_error: str):
    with pytest.raises(ConfigError) as e:
        build(Model(**sizes), 257, 16)
    assert expected_error in str(e.value) and "\n" not in str(e.value)


# --- Initial weights -------------------------------------------------------------------------------


def test_initial_weights_depend_only_on_the_seed():
    torch.manual_seed(1)
    one = small(3).state_dict()
    torch.manual_seed(2)
    before = torch.get_rng_state()
    two = small(3).state_dict()
    assert torch.equal(torch.get_rng_state(), before)
    assert one.keys() == two.keys()
    assert all(torch.equal(one[k], two[k]) for k in one)
    other = small(4).state_dict()
    assert not any(torch.equal(one[k], other[k]) for k in one if one[k].dim() == 2)


def test_each_parameter_is_initialized_independently():
    """A rank that holds only some parameters gets the same values, in any order."""
    model = build(Model(flavor="demo"), 257, 16)
    model.init_weights(5)
    for name, p in reversed(list(model.named_parameters())):
        assert torch.equal(p, initial_weight(name, p.shape, 5, model.args)), name
        assert p.dtype == torch.float32 and p.requires_grad


def test_initial_weights_have_the_documented_std():
    args = LlamaArgs(dim=256, n_layers=8, n_heads=4, n_kv_heads=4, ffn_dim=512)
    for name, std in [
        ("layers.0.attention.wq.weight", 0.02),
        ("layers.0.feed_forward.w1.weight", 0.02),
        ("layers.0.attention.wo.weight", 0.02 / 4),
        ("layers.7.feed_forward.w2.weight", 0.02 / 4),
    ]:
        w = initial_weight(name, (256, 512), 0, args)
        assert w.std().item() == pytest.approx(std, rel=0.03)
        assert w.abs().max() <= 3 * std
        assert abs(w.mean().item()) < std / 50
    assert (initial_weight("norm.weight", (9,), 0, args) == 1).all()


def test_untrained_model_has_uniform_loss():
    model = build(Model(flavor="demo"), 257, 16)
    model.init_weights(0)
    loss, count = token_loss(model(tokens()), tokens())
    assert loss.item() / count == pytest.approx(math.log(320), abs=0.2)


# --- Rotary positions ------------------------------------------------------------------------------


@given(st.integers(0, 40), st.integers(0, 40), st.integers(0, 20), st.integers(0, 1000))
@settings(max_examples=40, deadline=None)
def test_rope_dot_product_depends_only_on_relative_position(m: int, n: int, shift: int, seed: int):
    table = rope_table(LlamaArgs(dim=16, n_layers=1, n_heads=1, n_kv_heads=1, ffn_dim=1, seq_len=64)).double()
    g = torch.Generator().manual_seed(seed)
    q, k = torch.randn(2, 16, generator=g, dtype=torch.float64)

    def product(at: int, other: int) -> float:
        return float(apply_rope(q.view(1, 1, 1, -1), table[at : at + 1]).flatten() @ rotated(k, other))

    def rotated(x: Tensor, at: int) -> Tensor:
        return apply_rope(x.view(1, 1, 1, -1), table[at : at + 1]).flatten()

    assert product(m, n) == pytest.approx(product(m + shift, n + shift), abs=1e-4)
    assert rotated(q, m).norm() == pytest.approx(q.norm().item(), rel=1e-6)
    assert torch.equal(rotated(q, 0), q)


def published_angles(theta: float, head_dim: int, factor: float) -> list[float]:
    """Return radians per position, as in Meta's `apply_scaling` (low and high frequency factors 1 and 4)."""
    out = []
    for i in range(head_dim // 2):
        rate = theta ** (-2 * i / head_dim)
        wavelength = 2 * math.pi / rate
        if wavelength > 8192:
            rate /= factor
        elif wavelength > 8192 / 4:
            smooth = (8192 / wavelength - 1) / (4 - 1)
            rate = (1 - smooth) * rate / factor + smooth * rate
        out.append(rate)
    return out


@pytest.mark.parametrize(("flavor", "factor"), [("8B", 1.0), ("405B", 8.0), ("1B", 32.0)])
def test_wavelengths_are_the_published_ones(flavor: str, factor: float):
    args = model_args(Model(flavor=flavor), 128256, 3)
    table = rope_table(args)
    rates = torch.tensor(published_angles(500000.0, args.head_dim, factor), dtype=torch.float64)
    for position in range(3):
        assert torch.allclose(table[position, :, 0].double(), (position * rates).cos(), atol=1e-7)
        assert torch.allclose(table[position, :, 1].double(), (position * rates).sin(), atol=1e-7)


# --- The model -------------------------------------------------------------------------------------


def slow_reference(model: Llama, ids: list[int]) -> Tensor:
    """Compute one sequence's logits [T, V] in float64, one position and head at a time, following the papers."""
    a, w = model.args, {k: v.double() for k, v in model.state_dict().items()}
    rates = published_angles(a.rope_theta, a.head_dim, a.rope_factor)

    def norm(x: Tensor, weight: Tensor) -> Tensor:
        return x / (sum(v * v for v in x) / len(x) + a.norm_eps) ** 0.5 * weight

    def turn(x: Tensor, position: int) -> Tensor:
        out = x.clone()
        for i, rate in enumerate(rates):
            c, s = math.cos(position * rate), math.sin(position * rate)
            out[2 * i] = c * x[2 * i] - s * x[2 * i + 1]
            out[2 * i + 1] = s * x[2 * i] + c * x[2 * i + 1]
        return out

    stream = [w["tok_embeddings.weight"][i] for i in ids]
    for layer in range(a.n_layers):
        p = f"layers.{layer}."
        normed = [norm(x, w[p + "attention_norm.weight"]) for x in stream]
        q, k, v = ([(w[f"{p}attention.w{n}.weight"] @ x).split(a.head_dim) for x in normed] for n in "qkv")
        for t in range(len(ids)):
            heads = []
            for h in range(a.n_heads):
                g = h * a.n_kv_heads // a.n_heads
                query = turn(q[t][h], t)
                scores = torch.stack([query @ turn(k[s][g], s) for s in range(t + 1)]) / a.head_dim**0.5
                weights = scores.exp() / scores.exp().sum()
                heads.append(sum((weights[s] * v[s][g] for s in range(t + 1)), torch.zeros(a.head_dim)))
            stream[t] = stream[t] + w[p + "attention.wo.weight"] @ torch.cat(heads)
            x = norm(stream[t], w[p + "ffn_norm.weight"])
            gate = w[p + "feed_forward.w1.weight"] @ x
            hidden = gate / (1 + (-gate).exp()) * (w[p + "feed_forward.w3.weight"] @ x)
            stream[t] = stream[t] + w[p + "feed_forward.w2.weight"] @ hidden
    return torch.stack([w["output.weight"] @ norm(x, w["norm.weight"]) for x in stream])


@pytest.mark.parametrize(
    "changes", [{}, {"n_kv_heads": 4}, {"n_kv_heads": 1, "tie_embeddings": True}, {"rope_factor": 8.0}]
)
@torch.no_grad()
def test_model_matches_the_slow_reference(changes: dict[str, Any]):
    model, ids = small(**changes).double(), tokens()
    a = model.args
    rates = torch.tensor(published_angles(a.rope_theta, a.head_dim, a.rope_factor), dtype=torch.float64)
    angles = torch.arange(a.seq_len)[:, None] * rates
    exact = torch.stack((angles.cos(), angles.sin()), -1)
    assert torch.allclose(model.rope, exact, rtol=0, atol=1e-7)
    model.rope = exact  # Exclude the table's rounding error from the comparison.
    found = model(ids)
    for row, sequence in zip(found, ids.tolist(), strict=True):
        expected = slow_reference(model, sequence)
        assert expected.std() > 0.3  # The comparison would be vacuous near zero.
        assert torch.allclose(row, expected, rtol=1e-9, atol=1e-10)


@torch.no_grad()
@pytest.mark.parametrize("at", [1, 5, 11])
def test_attention_is_causal(at: int):
    model, ids = small(), tokens()
    other = ids.clone()
    other[:, at] = (other[:, at] + 1) % SMALL.vocab_size
    one, two = model(ids), model(other)
    assert torch.equal(one[:, :at], two[:, :at])
    assert (one[:, at:] != two[:, at:]).any(-1).all()


@torch.no_grad()
def test_logits_do_not_depend_on_the_rest_of_the_batch():
    model, ids = small(), tokens(batch=3)
    assert torch.allclose(model(ids)[1:2], model(ids[1:2]), rtol=1e-5, atol=1e-6)
    assert torch.allclose(model(ids[:, :7]), model(ids)[:, :7], rtol=1e-5, atol=1e-6)


@torch.no_grad()
def test_grouped_query_attention_equals_full_attention_with_repeated_kv():
    grouped, full = small(n_kv_heads=2), small(n_kv_heads=4)
    state = grouped.state_dict()
    for name, w in state.items():
        if name.endswith(("wk.weight", "wv.weight")):
            state[name] = w.unflatten(0, (2, SMALL.head_dim)).repeat_interleave(2, 0).flatten(0, 1)
    full.load_state_dict(state)
    assert torch.allclose(grouped(tokens()), full(tokens()), rtol=1e-5, atol=1e-6)


def test_tied_embeddings_are_one_parameter():
    model = small(tie_embeddings=True)
    assert model.output.weight is model.tok_embeddings.weight
    names = [name for name, _ in model.named_parameters()]
    assert "tok_embeddings.weight" in names and "output.weight" not in names
    assert num_parameters(small()) - num_parameters(model) == SMALL.vocab_size * SMALL.dim
    unused = SMALL.vocab_size - 1
    ids = tokens().clamp(max=unused - 1)
    token_loss(model(ids), ids)[0].backward()
    grad = model.tok_embeddings.weight.grad
    assert grad is not None and grad[unused].any()  # This row gets its gradient only through the output head.


# --- Loss ------------------------------------------------------------------------------------------


def test_ignored_targets_contribute_no_loss_or_gradient():
    g = torch.Generator().manual_seed(1)
    logits = torch.randn(2, 5, 9, generator=g, requires_grad=True)
    targets = torch.randint(0, 9, (2, 5), generator=g)
    targets[0, 1:4] = targets[1, 4] = IGNORE
    loss, count = token_loss(logits, targets)
    kept = [(b, t) for b in range(2) for t in range(5) if targets[b, t] != IGNORE]
    assert count == len(kept) == 6
    numbers = logits.detach().double()
    by_hand = sum(math.log(numbers[b, t].exp().sum()) - float(numbers[b, t, targets[b, t]]) for b, t in kept)
    assert loss.item() == pytest.approx(by_hand, rel=1e-6)
    loss.backward()
    assert logits.grad is not None
    assert not logits.grad[0, 1:4].any() and not logits.grad[1, 4].any() and logits.grad[0, 0].any()


def test_microbatch_without_targets_has_zero_loss():
    logits = torch.randn(1, 3, 5, requires_grad=True)
    loss, count = token_loss(logits, torch.full((1, 3), IGNORE))
    loss.backward()
    assert (loss.item(), count) == (0.0, 0)
    assert logits.grad is not None and not logits.grad.any()


def test_loss_is_additive_across_microbatches():
    g = torch.Generator().manual_seed(2)
    logits, targets = torch.randn(4, 6, 9, generator=g), torch.randint(0, 9, (4, 6), generator=g)
    unchunked, count = token_loss(logits, targets)
    parts = [token_loss(logits[i : i + 1], targets[i : i + 1]) for i in range(4)]
    assert count == sum(n for _, n in parts) == 24
    assert unchunked.item() == pytest.approx(sum(x.item() for x, _ in parts), rel=1e-6)


def test_half_precision_logits_are_summed_in_float32():
    logits = torch.randn(8, 64, 100, generator=torch.Generator().manual_seed(3)).bfloat16()
    targets = torch.arange(8 * 64).view(8, 64) % 100
    loss, _ = token_loss(logits, targets)
    assert loss.dtype == torch.float32
    true = F.cross_entropy(logits.double().flatten(0, 1), targets.flatten(), reduction="sum")
    assert loss.item() == pytest.approx(true.item(), rel=1e-5)


def test_repeating_kv_heads_matches_grouped_query_attention() -> None:
    q, k, v = (torch.randn(2, heads, 5, 8, dtype=torch.float64) for heads in (6, 2, 2))
    grouped = F.scaled_dot_product_attention(q, k, v, is_causal=True, enable_gqa=True)
    alone = F.scaled_dot_product_attention(q, repeat_kv(k, 6), repeat_kv(v, 6), is_causal=True)
    assert torch.allclose(grouped, alone)


@pytest.mark.parametrize("bf16", [False, True])
def test_chunked_loss_matches_the_unchunked_loss(bf16: bool, monkeypatch: pytest.MonkeyPatch) -> None:
    """Uses several chunks, a smaller last chunk, and ignored targets."""
    monkeypatch.setattr(chunked_loss, "_CHUNK_LOGITS", 7 * 100)
    g = torch.Generator().manual_seed(1)
    x, weight = (torch.randn(size, generator=g, requires_grad=True) for size in ((2, 9, 16), (100, 16)))
    targets = torch.randint(100, (2, 9), generator=g)
    targets[0, 3:5] = IGNORE
    found = list[list[torch.Tensor]]()
    for unchunked in (True, False):
        with torch.autocast("cpu", torch.bfloat16, enabled=bf16):
            logits = F.linear(x, weight)
            loss = (
                token_loss(logits, targets)[0]
                if unchunked
                else chunked_loss.chunked_cross_entropy(x, weight, targets, IGNORE)
            )
        assert loss.dtype == torch.float32
        found.append([loss, *torch.autograd.grad(loss * 0.25, (x, weight))])
    for one, other in zip(*found, strict=True):
        assert torch.allclose(one, other, rtol=2e-2 if bf16 else 1e-5, atol=2e-2 if bf16 else 1e-6)
    with torch.no_grad():
        assert chunked_loss.chunked_cross_entropy(x, weight, targets, IGNORE).item() == pytest.approx(
            found[0][0].item(), rel=1e-2
        )


# --- Generation ------------------------------------------------------------------------------------


class ConstantLogits(nn.Module):
    """Returns the same logits at every position."""

    def __init__(self, logits: Sequence[float]) -> None:
        super().__init__()
        self.logits = nn.Parameter(torch.tensor(logits))

    def forward(self, ids: Tensor) -> Tensor:
        return self.logits.expand(*ids.shape, -1)


@torch.no_grad()
def test_greedy_generation_takes_the_argmax_over_a_sliding_window():
    model, ids = small(), [3, 1, 4]
    expected = list(ids)
    for _ in range(20):  # past the window of 12
        expected.append(int(model(torch.tensor([expected[-12:]]))[0, -1].argmax()))
    wanted = expected[3:]
    assert generate(model, ids, 20, seq_len=12, vocab_size=50, temperature=0) == wanted
    assert generate(model, ids, 20, seq_len=12, vocab_size=50, temperature=1.0, top_k=1) == wanted
    assert generate(model, ids, 20, seq_len=12, vocab_size=50, temperature=5e-324, top_k=0) == wanted
    assert len(set(wanted)) > 1


@pytest.mark.parametrize("temperature", [0.0, 0.7, 1e6])
@pytest.mark.parametrize("top_k", [0, 3, 100])
def test_padding_rows_of_the_vocabulary_are_never_sampled(temperature: float, top_k: int):
    model = ConstantLogits([0.0, 1.0, 2.0, 0.5, 50.0, 60.0])
    drawn = generate(model, [0], 100, seq_len=8, vocab_size=4, temperature=temperature, top_k=top_k)
    assert len(drawn) == 100 and set(drawn) <= {0, 1, 2, 3}


def test_generation_stops_at_eos(corpus: Path):
    for id_, text in [(256, ""), (98, "bbbbb")]:
        always = ConstantLogits([float(i == id_) for i in range(257)])
        assert continue_text(always, Corpus(corpus), "a", 5, seq_len=4, temperature=0) == text


def test_generation_depends_only_on_its_seed():
    model = small()
    torch.manual_seed(1)
    before = torch.get_rng_state()
    texts = [generate(model, [1], 30, seq_len=12, vocab_size=50, temperature=2.0, seed=s) for s in (5, 5, 6)]
    assert torch.equal(torch.get_rng_state(), before)
    assert texts[0] == texts[1] != texts[2]
