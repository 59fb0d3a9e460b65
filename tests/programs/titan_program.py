"""`python titan_program.py CASE OUTPUT`: train a case of `titan_configs` with `survive`.

It writes TensorBoard events and its last checkpoint to OUTPUT. Further words of CASE:

- `plain`: don't use outlast.
- `validate`: validate every three steps.
- `masked`: each batch has another number of targets.
- `late`: build the trainer without `outlast.titan.building`.
- `export`: save only the model at the end, in Hugging Face's format.
- `initial`: load the initial weights from `./initial`, in that format.
- `ema`, `mtp`, `rolling` (since 0.4): average the weights; predict a second token; use `BatchWiseLoadBalanceLoss`.
- `zloss`, `offloaded` (since 0.5): a loss with metrics of its own; the setting that offloads Adam's moments.
- `balanced`, `exchanged` (since 0.5): the loader has a `LocalBalancer`; it has a `GlobalBalancer`.
- `defaults`: mixed precision and activation checkpointing, which torchtitan has on by default.
- `interleaved`: two pipeline stages on each rank.
- `shards2`, `workers`, `finite`: split the data in two; give 0.3's loader two workers; don't repeat the data.
- `trackers`: log to Weights & Biases too, and profile every second step.
- `load4`: set `load_step`.
- `overflow2`: step 2 has an infinite loss.
- `copied`: a subclass replaces `train_step`. With `extended`, it calls the original.
- `lr2`: twice the learning rate.
- `fold`: accumulate gradients during the backward pass.
"""

import copy
import math
import sys
import time
from contextlib import nullcontext
from dataclasses import replace
from importlib import import_module
from pathlib import Path
from types import SimpleNamespace
from typing import Any

import titan_configs
import torch
import torchtitan.trainer
from titan_jobs import VOCAB_SIZE

import outlast.titan
from outlast.examples.titan.cpu import IS_03, SINCE_05


def configure(case: str, words: dict[str, int], output: str) -> Any:
    """Return the config of a case."""
    config = titan_configs.tiny(case)
    config.dump_folder = output
    configure_logs(config, has_trackers="trackers" in words)
    checkpoint = config.checkpoint if IS_03 else config.checkpointer
    if "export" in words:
        checkpoint.last_save_model_only = checkpoint.last_save_in_hf = True
    if "initial" in words:
        checkpoint.initial_load_path, checkpoint.initial_load_in_hf = str(Path("initial").resolve()), True
    if "load" in words:
        checkpoint.load_step = words["load"]
    if "validate" in words:
        loader = copy.deepcopy(config.dataloader)
        config.validator = torchtitan.trainer.Validator.Config(freq=3, steps=1, dataloader=loader)
        if IS_03:
            config.validator.enable = True
    if IS_03:
        config.optimizer.param_groups[0].optimizer_kwargs["lr"] *= words.get("lr", 1)
    if "workers" in words and IS_03:
        config.dataloader.num_workers = 2
    if "finite" in words:
        setattr(config.dataloader, "infinite" if IS_03 else "repeat", False)
    if "defaults" in words:
        if IS_03:  # later versions would need a GPU kernel
            config.training.mixed_precision_param = "bfloat16"
        field = "activation_checkpoint" if IS_03 else "activation_remat"
        setattr(config, field, type(config).__dataclass_fields__[field].default_factory())
    if "interleaved" in words:
        config.parallelism.pipeline_parallel_schedule = "Interleaved1F1B"
        model = config.model_spec.model if IS_03 else config.model
        model.layers += copy.deepcopy(model.layers)
    if "ema" in words:
        from torchtitan.components.optim.ema import EMA

        config.optim.ema = EMA.Config(decays=[0.5])
    if "rolling" in words:
        from torchtitan.models.common.moe import BatchWiseLoadBalanceLoss, MicrobatchWiseLoadBalanceLoss

        for _, loss, parent, name in [*config.model.traverse(MicrobatchWiseLoadBalanceLoss.Config)]:
            setattr(parent, name, BatchWiseLoadBalanceLoss.Config(coeff=loss.coeff, num_experts=4))
    if "mtp" in words:
        from torchtitan.models.deepseek_v3 import flavors, mtp

        options = {"dim": titan_configs.DIM, "num_mtp_layers": 1, "enable_sp": True}
        config.model.mtp_layers = flavors._build_mtp_layers(config.model.layers[-1], **options)
        loss = import_module("torchtitan.models.common.mtp").MTPCrossEntropyLoss if SINCE_05 else mtp.MTPLoss
        config.loss.loss_fn, config.dataloader.num_mtp_layers = loss.Config(global_vocab_size=VOCAB_SIZE), 1
    if "zloss" in words:
        config.loss.loss_fn.z_loss_weight = 0.01
    if {"balanced", "exchanged"} & words.keys():
        from torchtitan.components.data.balancing import GlobalBalancer, LocalBalancer

        config.dataloader.balancer = (LocalBalancer if "balanced" in words else GlobalBalancer).Config(window_size=3)
    return config


def configure_logs(config: Any, has_trackers: bool) -> None:
    """Make a config log to TensorBoard, and maybe also log to Weights & Biases and profile."""
    if SINCE_05:
        from torchtitan.observability import metrics, profiler

        config.metrics.loggers = [metrics.TensorBoardLogger.Config()]
        if has_trackers:
            config.metrics.loggers.append(metrics.WandBLogger.Config())
            config.profiler.trace = profiler.KinetoTraceProfiler.Config(freq=2, warmup=1, active=1)
        return
    config.metrics.enable_tensorboard = True
    if has_trackers:
        config.metrics.enable_wandb = config.profiler.enable_profiling = True
        config.profiler.profile_freq, config.profiler.profiler_warmup, config.profiler.profiler_active = 2, 1, 1


def mask_targets(trainer: Any) -> None:
    """Make a trainer ignore a number of targets that depends on the batch, as it would ignore those of prompts."""

    def masked(batch: Any) -> Any:
        labels = (batch[1] if IS_03 else batch.labels).clone()
        labels.view(-1)[: int(labels.sum()) % labels.numel()] = -100
        if IS_03:
            return batch[0], labels
        return replace(batch, labels=labels, loss_token_counts=(labels != -100).sum())

    generate = getattr(trainer, name := "batch_generator" if IS_03 else "microbatch_generator")
    setattr(trainer, name, lambda batches: map(masked, generate(batches)))


def main(case: str, output: str) -> None:
    """Train."""
    words = titan_configs.parse(case)[1]
    config = configure(case, words, output)
    torchtitan.trainer.time = SimpleNamespace(perf_counter=time.perf_counter, sleep=lambda _: None)  # 2 s at the end
    with nullcontext() if {"plain", "late"} & words.keys() else outlast.titan.building(config):
        trainer = config.build()
    if "masked" in words:
        mask_targets(trainer)
    if "offloaded" in words:  # building such an optimizer would need a GPU
        trainer.config.optim.optimizer.optimizers[0].moment_cpu_offload_fraction = 0.5
    if "overflow" in words:
        factor = lambda: math.inf if trainer.step == words["overflow"] else 1.0  # noqa: E731
        trainer.model_parts[0].norm.register_forward_hook(lambda _, __, output: output * factor())
    if "extended" in words:
        base = type(trainer)
        trainer.__class__ = type("Extended", (base,), {"train_step": lambda *args: base.train_step(*args)})
    if "copied" in words:
        trainer.__class__ = type("CopiedTrainer", (type(trainer),), {"train_step": lambda self, batches: next(batches)})
    if "plain" not in words:
        outlast.titan.survive(
            trainer,
            store="store" if "store" in words else "",
            data_shards=words.get("shards"),
            digest_every=1,
            accumulate_in_backward="fold" in words or None,
        )
    trainer.train()
    trainer.close()
    torch.distributed.destroy_process_group()


if __name__ == "__main__":
    main(*sys.argv[1:])
