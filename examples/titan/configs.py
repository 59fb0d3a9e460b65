"""Two layers of torchtitan's Llama 3 debug model on a CPU, with a page of outlast's manual as the text.

    outlast launch -m torchtitan.train --groups 2 -- \\
        --module outlast.examples.titan.configs --config llama

Nothing here is about fault tolerance. It works with torchtitan 0.3 to 0.5.
"""

from dataclasses import replace
from importlib.resources import files
from pathlib import Path

import torch
from torchtitan.trainer import Trainer

from outlast.examples.titan import cpu
from outlast.examples.titan.assets import write_assets

ASSETS = Path("runs/titan-assets")
LAYERS, SEQ_LEN, MICROBATCHES = 2, 64, 4


def llama() -> Trainer.Config:
    """Return the trainer's config. The first call writes the dataset and the tokenizer."""
    if not (ASSETS / "tokenizer/tokenizer_config.json").exists():
        manual = (files("outlast") / "docs/guides/own-loop.md").read_text(encoding="utf-8")
        write_assets(ASSETS, manual.split("\n\n"), vocab_size=512)
    config = _llama_03() if cpu.IS_03 else _llama_since_04()
    config.dump_folder, config.hf_assets_path = "runs/titan", str(ASSETS / "tokenizer")
    config.training.steps = 30
    if cpu.SINCE_05:
        config.precision.param_dtype = "float32"
    else:
        config.training.mixed_precision_param = "float32"
    config.debug.seed, config.debug.enable_structured_logging = 0, False
    return config


def _llama_03() -> Trainer.Config:
    from torchtitan.models.llama3.config_registry import llama3_debugmodel

    config = llama3_debugmodel()
    del config.model_spec.model.layers[LAYERS:]
    config.training = replace(config.training, seq_len=SEQ_LEN, local_batch_size=1, global_batch_size=MICROBATCHES)
    config.dataloader.dataset_path, config.activation_checkpoint = str(ASSETS / "c4_test"), None
    if torch.__version__ < "2.14":  # the default backend needs a newer torch
        config.parallelism.spmd_backend = "partial_dtensor"
    return config


def _llama_since_04() -> Trainer.Config:
    from torchtitan_recipes.tests.models.llama3 import llama3_debugmodel

    config = llama3_debugmodel(SEQ_LEN, attn_backend="flex")
    del config.model.layers[LAYERS:]
    config.training.num_tokens_per_microbatch_per_dp_rank = SEQ_LEN
    config.training.num_tokens_per_train_step = SEQ_LEN * MICROBATCHES
    packing, config.activation_remat = config.dataloader.dataset, None
    source = replace(packing.dataset.source, load_dataset_kwargs={"data_files": str(ASSETS / "c4_test/data.json")})
    config.dataloader.dataset = replace(packing, dataset=replace(packing.dataset, source=source))
    return config
