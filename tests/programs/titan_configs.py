"""Tiny torchtitan configs for 0.3 to 0.5: `--module titan_configs --config tiny`, in a directory from `titan_jobs`.

The environment variable CASE describes the config in words joined by hyphens, such as `moe-dp2-ep2-steps6`. The first
word is the model: `llama` or `moe` (DeepSeek). The others are keys of `DEFAULTS` with a number.
"""

import multiprocessing
import os
import re
from dataclasses import replace
from importlib import import_module
from typing import Any

import torch
from simgpu.device import DEVICE
from titan_jobs import VOCAB_SIZE
from torch.nn.attention.flex_attention import create_mask
from torchtitan.tools.utils import get_local_device

from outlast.examples.titan import cpu as titan_cpu

if DEVICE == "cuda":  # the simulated GPU needs the CPU's replacements for kernels, but not those for the device
    titan_cpu.replace_everywhere("device_type", DEVICE)
    titan_cpu.replace_everywhere("device_module", torch.cuda)
    titan_cpu.replace_everywhere("get_local_device", get_local_device)
    titan_cpu.create_mask = lambda *args: create_mask(*args[:-1], DEVICE)

DEFAULTS = {
    **dict.fromkeys(("dp", "replicate", "tp", "pp", "cp", "ep"), 1),  # degrees; dp is data_parallel_shard_degree
    "steps": 6,
    "accumulate": 2,  # gradient accumulation steps
    "seed": 1,  # 0: none
    "checkpoint": 0,  # the interval; 0: disabled
    "stream": 0,  # 1: the streaming dataset
}
DIM = 32


def parse(case: str) -> tuple[str, dict[str, int]]:
    """Return a case's model and numbers. A word without a number has the number 1."""
    model, *words = case.split("-")
    pairs = [re.findall(r"([a-z]+)(\d*)", word)[0] for word in words]
    return model, DEFAULTS | {key: int(number or 1) for key, number in pairs}


def tiny(case: str | None = None) -> Any:
    """Return the trainer config of a case, by default the one in CASE."""
    model, n = parse(case or os.environ.get("CASE", "llama"))
    multiprocessing.set_start_method("fork", force=True)  # as in a process that no fork server has started
    seq_len = 256 if n["cp"] > 1 else 16  # context parallelism shards masks in blocks of 128
    parallelism = {
        "data_parallel_shard_degree": n["dp"],
        "data_parallel_replicate_degree": n["replicate"],
        "tensor_parallel_degree": n["tp"],
        "pipeline_parallel_degree": n["pp"],
        "context_parallel_degree": n["cp"],
        "expert_parallel_degree": n["ep"],
        "pipeline_parallel_schedule": "1F1B",
    }
    config = (_config_03 if titan_cpu.IS_03 else _config_since_04)(model, n, seq_len, parallelism)
    config.debug.seed, config.debug.enable_structured_logging = n["seed"] or None, False
    config.training.steps = n["steps"]
    # CUDA graphs aren't simulated. In the other cases, outlast must turn them off.
    is_eager = n["pp"] > 1 or n["ep"] > 1 or (DEVICE == "cuda" and "plain" in n)
    if titan_cpu.SINCE_05:
        config.precision.param_dtype, config.training.disable_accelerator_graphs = "float32", is_eager
    else:
        config.training.mixed_precision_param, config.training.disable_cuda_graphs = "float32", is_eager
    return config


def _shrink(model: Any, layers: list[Any]) -> Any:
    """Return a debug model's config with other layers, and with embeddings of their size."""
    return replace(
        model,
        dim=DIM,
        vocab_size=VOCAB_SIZE,
        layers=layers,
        tok_embeddings=replace(model.tok_embeddings, num_embeddings=VOCAB_SIZE, embedding_dim=DIM),
        norm=replace(model.norm, normalized_shape=DIM),
        lm_head=replace(model.lm_head, in_features=DIM, out_features=VOCAB_SIZE),
    )


def _tiny_model(name: str, model: Any, **options: Any) -> Any:
    """Return a two-layer version of a debug model's config, made by torchtitan's own layer builders."""
    package = {"llama": "llama3", "moe": "deepseek_v3"}[name]
    flavors = import_module(f"torchtitan.models.{package}{'' if titan_cpu.IS_03 else '.flavors'}")
    rope = replace(model.layers[0].attention.rope, dim=8)
    options |= {"n_layers": 2, "dim": DIM, "n_heads": 4, "rope": rope, "attn_backend": "flex"}
    if name == "llama":
        return _shrink(model, flavors._build_llama3_layers(hidden_dim=64, **options))
    options |= {"q_lora_rank": 0, "kv_lora_rank": 16, "qk_nope_head_dim": 8, "qk_rope_head_dim": 8, "v_head_dim": 8}
    options |= {"n_dense_layers": 0, "dense_hidden_dim": 64, "moe_hidden_dim": 16, "mscale": 0.7}
    return _shrink(model, flavors._build_dsv3_layers(num_experts=4, num_shared_experts=1, router_top_k=2, **options))


def _config_03(name: str, n: dict[str, int], seq_len: int, parallelism: dict[str, Any]) -> Any:
    from torchtitan.config import ParallelismConfig
    from torchtitan.models.deepseek_v3.config_registry import deepseek_v3_debugmodel
    from torchtitan.models.llama3.config_registry import llama3_debugmodel

    config = {"llama": llama3_debugmodel, "moe": deepseek_v3_debugmodel}[name]()
    moe = {"router_score_func": "softmax", "moe_comm_backend": "standard", "non_blocking_capacity_factor": None}
    config.model_spec.model = _tiny_model(name, config.model_spec.model, **(moe if name == "moe" else {}))
    config.loss.loss_fn.global_vocab_size = VOCAB_SIZE
    config.parallelism, config.activation_checkpoint = ParallelismConfig(**parallelism), None
    config.training.seq_len, config.training.local_batch_size = seq_len, 2
    config.training.global_batch_size = 2 * n["accumulate"] * n["dp"] * n["replicate"]
    config.checkpoint.enable, config.checkpoint.interval = bool(n["checkpoint"]), n["checkpoint"] or 500
    if n["stream"]:
        config.dataloader.dataset, config.dataloader.dataset_path = "c4", "tests/assets/c4_test"
    return config


def _config_since_04(name: str, n: dict[str, int], seq_len: int, parallelism: dict[str, Any]) -> Any:
    from torchtitan.components.checkpointer import CheckpointManager
    from torchtitan.components.data import HuggingFaceStreamingSource
    from torchtitan.config.parallelism import ParallelismConfig
    from torchtitan.config.transform import ContextParallelTransform, apply_transforms
    from torchtitan.models.common.attention.cp_attention import AllGatherKVFlexInnerAttention
    from torchtitan_recipes.tests.models import deepseek_v3, llama3

    recipes = {"llama": llama3.llama3_debugmodel, "moe": deepseek_v3.deepseek_v3_debugmodel}
    degrees = ParallelismConfig(num_pp_microbatches=n["pp"], **parallelism | {"context_parallel_degree": 1})
    config = recipes[name](seq_len, parallelism=degrees, attn_backend="flex")
    options: dict[str, Any] = {"enable_sp": degrees.enable_sequence_parallel}
    if name == "moe":
        score = import_module("torchtitan.models.deepseek_v3.flavors").Sigmoid.Config()
        options |= {"router_score_func": score, "aux_loss_coeff": 0.1, "enable_ep": n["ep"] > 1}
    config.model = _tiny_model(name, config.model, **options)
    config.loss.loss_fn.global_vocab_size = VOCAB_SIZE
    config.activation_remat, training = None, config.training
    training.num_tokens_per_microbatch_per_dp_rank = tokens = 2 * seq_len // n["pp"]
    training.num_tokens_per_train_step = tokens * n["pp"] * n["accumulate"] * n["dp"] * n["replicate"]
    if n["checkpoint"]:
        config.checkpointer = CheckpointManager.Config(interval=n["checkpoint"], last_save_model_only=False)
    if n["stream"]:
        source = HuggingFaceStreamingSource.Config(path="tests/assets/c4_test", name="en", split="train")
        packing = config.dataloader.dataset
        config.dataloader.dataset = replace(packing, dataset=replace(packing.dataset, source=source))
    if n["cp"] > 1:
        config.parallelism.context_parallel_degree = n["cp"]
        attention = {titan_cpu.FLEX_ATTENTION: AllGatherKVFlexInnerAttention}
        config = apply_transforms(config, [ContextParallelTransform(inner_attention_map=attention)])
    return config
