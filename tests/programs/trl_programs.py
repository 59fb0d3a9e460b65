"""Tiny online trainers of TRL. As an unmodified script: `python trl_programs.py NAME MODEL [STEPS]`."""
# The libraries' type annotations are narrower than what they accept.
# pyright: reportArgumentType=false, reportCallIssue=false

import importlib.util
import json
import os
import random
import sys
from pathlib import Path
from typing import Any

import torch
from datasets import Dataset
from tokenizers import Tokenizer, decoders, models, pre_tokenizers
from transformers import LlamaConfig, LlamaForCausalLM, PreTrainedTokenizerFast

os.environ |= {"TRL_EXPERIMENTAL_SILENCE": "1", "HF_HUB_DISABLE_TELEMETRY": "1"}

WORDS = [a + b for a in "abcdef" for b in "uvwxy"][:29]
ARGUMENTS: dict[str, Any] = {
    "max_steps": 6,
    "per_device_train_batch_size": 2,
    "gradient_accumulation_steps": 2,
    "num_generations": 2,
    "max_completion_length": 6,
    "max_new_tokens": 6,
    "max_length": 64,
    "distillation_topk": 8,
    "optim": "sgd",
    "learning_rate": 0.05,
    "logging_steps": 2,
    "save_strategy": "no",
    "report_to": [],
    "bf16": False,
    "disable_tqdm": True,
}
"""Each trainer gets those that its config has."""
MODULES = {
    **dict.fromkeys(("GRPO", "RLOO", "Distillation"), "trl"),
    **{kind: f"trl.experimental.{kind.lower()}" for kind in ("GMPO", "SDPO", "SDFT", "GOLD", "GKD", "A2PO", "CPO")},
    "IWOPD": "trl.experimental.iw_opd",
    "OnlineDPO": "trl.experimental.online_dpo",
}


def is_installed(kind: str) -> bool:
    """Return whether TRL has a kind of trainer. Its releases add and remove experimental ones."""
    return importlib.util.find_spec(MODULES[kind]) is not None


def save_models(directory: Path) -> Path:
    """Save a student with its tokenizer, and beside it a teacher. Return the student's path."""
    vocabulary = {word: i for i, word in enumerate(["<pad>", "<eos>", "<unk>", *(f"Ġ{word}" for word in WORDS)])}
    core = Tokenizer(models.WordLevel(vocabulary, "<unk>"))
    core.pre_tokenizer, core.decoder = pre_tokenizers.ByteLevel(), decoders.ByteLevel()
    tokenizer = PreTrainedTokenizerFast(tokenizer_object=core, pad_token="<pad>", eos_token="<eos>", unk_token="<unk>")
    tokenizer.chat_template = "{% for m in messages %}{{ m['content'] }} {% endfor %}"
    sizes = {"hidden_size": 16, "intermediate_size": 32, "num_hidden_layers": 1, "num_attention_heads": 2}
    config = LlamaConfig(vocab_size=32, pad_token_id=0, eos_token_id=1, initializer_range=0.3, **sizes)
    for seed, name in enumerate(("student", "teacher")):
        torch.manual_seed(seed)
        LlamaForCausalLM(config).save_pretrained(directory / name)
        tokenizer.save_pretrained(directory / name)
    return directory / "student"


def variety(completions: list[Any], log_metric: Any = None, log_extra: Any = None, **_: Any) -> list[float]:
    """Reward the number of different characters."""
    rewards = [len(set(str(completion))) / 4 for completion in completions]
    if log_metric and log_extra:
        log_metric("variety", sum(rewards) / len(rewards))
        log_extra("variety twice", [2 * reward for reward in rewards])
    return rewards


def judge(completions: list[Any], **_: Any) -> list[float]:
    """Give rewards that no seed determines."""
    return [random.SystemRandom().random() for _ in completions]


def rows(kind: str, count: int) -> list[dict[str, Any]]:
    texts = [" ".join(WORDS[(i * k + k) % 29] for k in (3, 5, 7)[: 2 + i % 2]) for i in range(count)]
    if kind in ("GOLD", "GKD", "IWOPD"):
        return [{"messages": [{"role": "user", "content": t}, {"role": "assistant", "content": t}]} for t in texts]
    if kind == "CPO":
        return [{"prompt": t, "chosen": f" {t}", "rejected": " au"} for t in texts]
    return [{"prompt": t, **({"privileged_context": "au av"} if kind.startswith("SD") else {})} for t in texts]


def build(model: Path | str, out: Path | str, /, kind: str = "GRPO", **settings: Any) -> Any:
    """Return a trainer. Settings are fields of its config or arguments of its class, or `lora`, `rows` or `stream`."""
    from transformers import AutoTokenizer

    module: Any = importlib.import_module(MODULES[kind])
    config, cls = getattr(module, f"{kind}Config"), settings.pop("cls", getattr(module, f"{kind}Trainer"))
    fields = config.__dataclass_fields__
    given = {name: value for name, value in (ARGUMENTS | settings).items() if name in fields}
    args = config(str(out), use_cpu=not torch.cuda.is_available(), **given)
    data: Any = Dataset.from_list(rows(kind, settings.pop("rows", 8)))
    arguments = {"train_dataset": data.to_iterable_dataset() if settings.pop("stream", False) else data}
    if settings.pop("lora", False):
        from peft import LoraConfig

        arguments["peft_config"] = LoraConfig(r=2, target_modules=["q_proj", "v_proj"])
    if kind in ("Distillation", "GOLD", "GKD", "IWOPD"):
        arguments["teacher_model"] = str(Path(model).with_name("teacher"))
    elif kind not in ("SDFT", "CPO"):
        arguments["reward_funcs"] = variety
    arguments |= {name: value for name, value in settings.items() if name not in fields}
    if args.eval_strategy != "no":
        arguments["eval_dataset"] = data.select(range(2))
    torch.manual_seed(0)
    return cls(
        **{"model": str(model), "args": args, "processing_class": AutoTokenizer.from_pretrained(model)} | arguments
    )


def vision(model: Path) -> dict[str, Any]:
    """Return the arguments of `build` for a vision-language model, and prompts with one or two images."""
    import transformers as hf
    from PIL import Image

    tokenizer = hf.AutoTokenizer.from_pretrained(model, extra_special_tokens={"image_token": "<image>"})
    template = (
        "{% for m in messages %}{% for c in m['content'] %}{{ c.get('text', '<image>') }}{% endfor %}{% endfor %}"
    )
    images = hf.CLIPImageProcessorPil(size={"shortest_edge": 8}, crop_size=8)
    processor = hf.LlavaProcessor(images, tokenizer, 4, "default", template, num_additional_image_tokens=1)
    sizes = {"hidden_size": 8, "intermediate_size": 8, "num_hidden_layers": 2, "num_attention_heads": 2}
    text = LlamaConfig.from_pretrained(model, vocab_size=33)
    eyes = hf.CLIPVisionConfig(image_size=8, patch_size=4, **sizes)
    torch.manual_seed(0)
    llava = hf.LlavaForConditionalGeneration(hf.LlavaConfig(vision_config=eyes, text_config=text, image_token_index=32))
    data = [
        {
            "prompt": [{"role": "user", "content": row["prompt"]}],
            "images": [Image.new("RGB", (8, 8), 30 * i)] * (1 + i % 2),
        }
        for i, row in enumerate(rows("GRPO", 8))
    ]
    return {"model": llava, "processing_class": processor, "train_dataset": Dataset.from_list(data)}


def history(trainer: Any) -> list[dict[str, Any]]:
    """Return the trainer's log history, without timings."""
    timed = ("runtime", "per_second", "step_time")
    return [{k: v for k, v in line.items() if not k.endswith(timed)} for line in trainer.state.log_history]


def rollout(prompts: list[str], trainer: Any) -> dict[str, Any]:
    """Generate as a `rollout_func`, with an additional field for the reward function."""
    ids = trainer.processing_class(prompts)["input_ids"]
    completions, *_ = trainer._generate_single_turn(ids, None, trainer.num_generations)
    bonus = [float(sum(each) % 3) for each in completions]
    return {"prompt_ids": ids, "completion_ids": completions, "logprobs": None, "bonus": bonus, "scale": 2.0}


def bonus_reward(bonus: list[float], scale: list[float], **_: Any) -> list[float]:
    return [a * b for a, b in zip(bonus, scale, strict=True)]


BUFFERED: dict[str, Any] = {"steps_per_generation": 4, "num_iterations": 2, "gradient_accumulation_steps": 3}
"""Generation batches last for several steps, and begin in the middle of some."""
SCRIPTS: dict[str, dict[str, Any]] = {
    "grpo": {**BUFFERED, "beta": 0.1, "log_completions": True},
    "lora": {"gradient_accumulation_steps": 4, "beta": 0.1, "lora": True, "bf16": True},
    "stream": {**BUFFERED, "stream": True},
    "rloo": {"kind": "RLOO", **BUFFERED},
    "distillation": {"kind": "Distillation", "gradient_accumulation_steps": 4},
    "sdpo": {"kind": "SDPO", **BUFFERED, "success_reward_threshold": 0.0},
    "sdpo-lora": {"kind": "SDPO", "lora": True, "success_reward_threshold": 0.0},
    "gold": {"kind": "GOLD", "num_generations": 1},
    "iwopd": {"kind": "IWOPD", "num_generations": 1},
    "online-dpo": {"kind": "OnlineDPO"},
    "judge": {**BUFFERED, "reward_funcs": judge},
    "vllm": {"gradient_accumulation_steps": 4, "lora": True, "use_vllm": True, "vllm_mode": "server"},
    "smol": {"gradient_accumulation_steps": 3, "num_iterations": 2, "beta": 0.1, "lora": True, "optim": "adamw_torch"}
    | {"learning_rate": 1e-3, "max_completion_length": 4},
}


def main(name: str, model: str, steps: str = "12") -> None:
    settings = SCRIPTS[name] | {"max_steps": int(steps), "rows": 12}
    if name == "vllm":
        import vllm_server

        settings["vllm_server_base_url"] = vllm_server.serve(model)
    trainer = build(model, "out", **settings)
    trainer.train()
    Path("history.json").write_text(json.dumps(history(trainer)))


if __name__ == "__main__":
    main(*sys.argv[1:])
