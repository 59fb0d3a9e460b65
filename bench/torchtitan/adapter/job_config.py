"""Adapts torchtitan's Llama debug configs to the benchmark's workload (`Workload` in bench/common/workloads.py)."""

import json
import os
from dataclasses import dataclass, replace
from types import SimpleNamespace

import cpu_patches  # noqa: F401
import torch
from torchtitan.components.dataloader import BaseDataLoader
from torchtitan.components.loss import CrossEntropyLoss
from torchtitan.components.tokenizer import BaseTokenizer
from torchtitan.models import llama3
from torchtitan.models.common import compute_ffn_hidden_dim


class UnusedTokenizer(BaseTokenizer):
    """A placeholder for the tokenizer that torchtitan always builds. The data loader generates token ids directly."""

    @dataclass(kw_only=True, slots=True)
    class Config(BaseTokenizer.Config):
        vocab_size: int = 0

    def __init__(self, config, **unused):
        super().__init__()
        self.vocab_size = config.vocab_size

    def get_vocab_size(self):
        return self.vocab_size

    def encode(self, *args, **kwargs):
        raise NotImplementedError

    decode = encode


class RandomTokenLoader(BaseDataLoader):
    """An endless, resumable stream of random batches, seeded by the data-parallel rank."""

    @dataclass(kw_only=True, slots=True)
    class Config(BaseDataLoader.Config):
        pass

    def __init__(self, config, *, dp_rank, tokenizer, seq_len, local_batch_size, **unused):
        self.vocab_size, self.key = tokenizer.get_vocab_size(), f"rng_{dp_rank}"
        self.rng = torch.Generator().manual_seed(dp_rank)
        self.positions = torch.arange(seq_len).repeat(local_batch_size, 1)

    def __iter__(self):
        while True:
            inputs = torch.randint(self.vocab_size, self.positions.shape, generator=self.rng)
            yield {"input": inputs, "positions": self.positions}, inputs.roll(-1, 1)

    def state_dict(self):
        return {self.key: self.rng.get_state()}

    def load_state_dict(self, state):
        if self.key in state:
            self.rng.set_state(state[self.key])


def resize_model(model, work):
    """Return the debug model's config with the workload's dimensions."""
    dim, vocab = work.dim, work.vocab
    rope = replace(model.layers[0].attention.rope, dim=dim // work.heads, max_seq_len=max(4096, work.seq))
    layers = llama3._build_llama3_layers(
        n_layers=work.layers,
        dim=dim,
        n_heads=work.heads,
        hidden_dim=compute_ffn_hidden_dim(dim, multiple_of=256),
        rope=rope,
        attn_backend="flex",  # replaced by SDPA in cpu_patches.py
    )
    return replace(
        model,
        dim=dim,
        vocab_size=vocab,
        layers=layers,
        tok_embeddings=replace(model.tok_embeddings, num_embeddings=vocab, embedding_dim=dim),
        norm=replace(model.norm, normalized_shape=dim),
        lm_head=replace(model.lm_head, in_features=dim, out_features=vocab),
    )


def benchmark(group=0, dump_dir="dump"):
    """Return the config of a plain run, or of one group. Optimizer and schedule keep torchtitan's debug settings."""
    work = SimpleNamespace(**json.loads(os.environ["PEER_WORKLOAD"]))
    if work.mode == "ft":
        from torchtitan.experiments.torchft.llama3.config_registry import llama3_torchft_debugmodel

        config = llama3_torchft_debugmodel()
        config.fault_tolerance = type(config.fault_tolerance)(
            enable=True, process_group="gloo", semi_sync_method=None, replica_id=group, group_size=work.groups
        )
        # Healing needs the checkpointer, which registers the state with torchft.
        config.checkpoint.enable, config.checkpoint.interval = True, work.steps
        config.profiler.enable_profiling = False
        config.comm = type(config.comm)()  # the default timeouts, not the debug config's 15 s
    else:
        from torchtitan.models.llama3.config_registry import llama3_debugmodel

        config = llama3_debugmodel()
    config.dump_folder = str(dump_dir)
    config.model_spec.model = resize_model(config.model_spec.model, work)
    config.model_spec.state_dict_adapter = None  # it would look for Hugging Face assets
    config.loss = CrossEntropyLoss.Config(global_vocab_size=work.vocab)
    config.tokenizer = UnusedTokenizer.Config(vocab_size=work.vocab)
    config.dataloader = RandomTokenLoader.Config()
    config.activation_checkpoint = None
    config.parallelism.spmd_backend = "partial_dtensor"  # the default needs a newer torch for more than one rank
    config.training = replace(
        config.training,
        local_batch_size=work.batch,
        seq_len=work.seq,
        steps=work.steps,
        mixed_precision_param=work.dtype,
    )
    return config
