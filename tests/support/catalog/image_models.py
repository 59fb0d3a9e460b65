"""transformers' image classifiers."""

import torch
from transformers import PreTrainedModel
from transformers.models.auto.modeling_auto import MODEL_FOR_IMAGE_CLASSIFICATION_MAPPING_NAMES

from catalog.hf_training import NUM_ROWS, HfTraining, training_of
from catalog.models import model_kind
from catalog.tiny_configs import IMAGE_SIZE


def build(model: PreTrainedModel) -> HfTraining:
    images = torch.randn(NUM_ROWS, 3, IMAGE_SIZE, IMAGE_SIZE)
    return training_of(model, [{"pixel_values": image, "labels": i % 2} for i, image in enumerate(images)])


KIND = model_kind(MODEL_FOR_IMAGE_CLASSIFICATION_MAPPING_NAMES, build, healed="resnet")
