"""transformers' models that describe an image, like LLaVA, or match it with a text, like CLIP.

The samples are made here, because the models' processors need torchvision and files from the Hub. Each sample is a
batch of one, since some models take the patches of all images in one dimension.
"""

import copy

import torch
from transformers import PreTrainedModel
from transformers.models.auto import modeling_auto

from catalog.hf_training import NUM_ROWS, HfTraining, Row, random_tokens, training_of
from catalog.models import accepted_by, first_setting, model_kind
from catalog.tiny_configs import IMAGE_SIZE

GRID_SIZE = 4
"""The patches per side of an image, for the models that take patches."""
_TAKE_TILES = ("idefics2", "idefics3", "smolvlm")


def _image(model: PreTrainedModel) -> Row:
    """Return a random image in the layout that the model takes."""
    vision = getattr(model.config, "vision_config", None) or model.config
    patch_size = first_setting(vision, "patch_size", default=16)
    patch_values = 3 * first_setting(vision, "temporal_patch_size", default=1) * patch_size**2
    positions = torch.cartesian_prod(torch.arange(GRID_SIZE), torch.arange(GRID_SIZE))
    if grid := accepted_by(model.forward, {"image_grid_thw": torch.tensor([[1, GRID_SIZE, GRID_SIZE]])}):
        return grid | {"pixel_values": torch.randn(GRID_SIZE**2, patch_values)}
    if grid := accepted_by(model.forward, {"image_position_ids": positions[None]}):
        return grid | {"pixel_values": torch.randn(1, GRID_SIZE**2, patch_values)}
    size = first_setting(vision, "image_size", default=IMAGE_SIZE)
    tiling = {"aspect_ratio_ids": torch.tensor([[1]]), "aspect_ratio_mask": torch.tensor([[[1, 0, 0, 0]]])}
    if accepted_by(model.forward, tiling):
        return tiling | {"pixel_values": torch.randn(1, 1, 4, 3, size, size)}
    has_tiles = hasattr(model.config, "image_grid_pinpoints") or model.config.model_type in _TAKE_TILES
    pixels = torch.randn(1, 2, 3, size, size) if has_tiles else torch.randn(1, 3, size, size)
    others = {"high_res_pixel_values": pixels}
    if model.config.model_type != "llava":  # which takes sizes only with Pixtral's vision tower
        others["image_sizes"] = torch.tensor([[size, size]])
    return {"pixel_values": pixels} | accepted_by(model.forward, others)


def _placeholders(model: PreTrainedModel) -> list[int]:
    """Return the tokens that stand for an image in the text. A copy counts them, so that the model stays unused."""
    token = getattr(model.config, "image_token_id", None)
    if token is None or model.config.model_type == "mllama":  # which uses cross-attention instead
        return []
    encoder = copy.deepcopy(model if hasattr(model, "get_image_features") else model.base_model)
    with torch.no_grad():
        features = encoder.get_image_features(**_image(model), return_dict=True).pooler_output
    return [token] * sum(part.numel() // part.shape[-1] for part in features)


def _row(model: PreTrainedModel, placeholders: list[int]) -> Row:
    tokens = torch.tensor([[*random_tokens(1), *placeholders, *random_tokens()]])
    is_image = torch.isin(tokens, torch.tensor(placeholders))
    text = {
        "input_ids": tokens,
        "attention_mask": torch.ones_like(tokens),
        "token_type_ids": is_image.long(),
        "mm_token_type_ids": is_image.long(),
        "labels": tokens.masked_fill(is_image, -100),
        "return_loss": True,
    }
    return accepted_by(model.forward, text) | _image(model)


def _concatenate(rows: list[Row]) -> Row:
    return {
        key: torch.cat([row[key] for row in rows]) if torch.is_tensor(value) else value
        for key, value in rows[0].items()
    }


def build(model: PreTrainedModel) -> HfTraining:
    placeholders = _placeholders(model)
    return training_of(model, [_row(model, placeholders) for _ in range(NUM_ROWS)], _concatenate)


_MATCHING = modeling_auto.MODEL_FOR_ZERO_SHOT_IMAGE_CLASSIFICATION_MAPPING_NAMES
KIND = model_kind(_MATCHING | modeling_auto.MODEL_FOR_IMAGE_TEXT_TO_TEXT_MAPPING_NAMES, build, healed="llava")
