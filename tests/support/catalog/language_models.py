"""transformers' causal, masked and sequence-to-sequence language models."""

from datasets import Dataset
from transformers import PreTrainedModel
from transformers.models.auto import modeling_auto
from trl import SFTConfig, SFTTrainer

from catalog.hf_training import ARGUMENTS, BATCH_SIZE, HfTraining, number_tokenizer, text_rows, training_of
from catalog.models import model_kind


def with_sft_trainer(model: PreTrainedModel) -> HfTraining:
    """Return a training with TRL's defaults, which include activation checkpointing and the routers' loss."""
    if model.base_model is model:  # TRL can't find the backbone, as with Llama 4
        return with_trainer(model)
    rows = Dataset.from_list(text_rows())
    args = SFTConfig(
        **ARGUMENTS,
        gradient_checkpointing=model.supports_gradient_checkpointing,
        dataset_kwargs={"skip_prepare_dataset": True},
    )
    return HfTraining(SFTTrainer(model, args, None, rows, rows.take(BATCH_SIZE), number_tokenizer()))


def with_trainer(model: PreTrainedModel) -> HfTraining:
    return training_of(model, text_rows())


CAUSAL = model_kind(modeling_auto.MODEL_FOR_CAUSAL_LM_MAPPING_NAMES, with_sft_trainer, healed="qwen3_moe")
MASKED = model_kind(modeling_auto.MODEL_FOR_MASKED_LM_MAPPING_NAMES, with_trainer, healed="bert")
SEQ2SEQ = model_kind(modeling_auto.MODEL_FOR_SEQ_TO_SEQ_CAUSAL_LM_MAPPING_NAMES, with_trainer, healed="t5")
