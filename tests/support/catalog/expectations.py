"""The entries that must be tested, and those that are known not to survive."""

import re

EXCEPTIONS = {
    "adapter/CPT": "delta_embedding.weight",
    "callback/GradientAccumulationScheduler": "GradientAccumulationScheduler",
    "callback/ModelPruning": "ModelPruning",
    "masked/ibert": "embeddings_act1.x_min",
}
"""An entry that doesn't survive -> what its warning or error must name. docs/reference/supported.md lists them."""
WARNED_ALONE = {"masked/reformer": "torch.seed()"}
"""An entry that is rightly warned of as an unchanged loop -> what that warning must name."""

_REQUIRED = (
    r"causal/(llama|qwen|gemma|mistral|ministral|mixtral|deepseek|glm|phi|gpt_oss).*",
    r"vision-language/(clip|llava|m?llama|qwen|gemma|mistral|deepseek|glm).*",
    r"speech/whisper",
    r"image/(vit|clip)",
    r"(trainer|scheduler)/.*",
)
_CANNOT_TRAIN = (
    r".*/gemma3n",  # its vision tower needs timm, and so torchvision; gemma3n_text is tested
    r"causal/gemma4.*_assistant",  # a draft model, which runs only on another model's keys and values
)


def is_required(entry: str) -> bool:
    """Return whether an entry is so widely used that the test fails if it can't be trained without outlast."""
    return bool(re.fullmatch("|".join(_REQUIRED), entry)) and not re.fullmatch("|".join(_CANNOT_TRAIN), entry)
