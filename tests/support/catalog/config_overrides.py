"""The settings that the rules in `tiny_configs.py` get wrong, by a pattern for the config's `model_type`.

The numbers fit those rules: two layers with a width of 32, two heads, and images of 64 x 64 pixels.
"""

from typing import Any


def _multimodal_rope(*section: int) -> dict[str, Any]:
    return {"rope_parameters": {"rope_type": "default", "rope_theta": 1e4, "mrope_section": [*section]}}


OVERRIDES: dict[str, dict[str, Any]] = {
    "(qwen2_vl|qwen2_5_vl|qwen2_5_omni|glm4v|glm_ocr|cosmos3_edge)_text": _multimodal_rope(2, 3, 3),
    "glm4v_moe_text": _multimodal_rope(2, 1, 1),
    "qwen4_exp_text": {
        "indexer_n_heads": 2,
        "indexer_kv_heads": 1,
        "indexer_head_dim": 16,
        "indexer_budget": 4,
        "indexer_compress_ratio": 2,
    },
    "qwen.*_omni.*_thinker": {"vision_start_token_id": 6},
    "deepseek_ocr2_text": {"mlp_layer_types": ["dense", "sparse"]},
    "deepseek_ocr2_sam_vision_model": {"downsample_channels": [32, 32]},
    "sam_vision_model": {"global_attn_indexes": [0], "window_size": 2},
    "gemma3|t5gemma2_encoder": {"mm_tokens_per_image": 4},
    "gemma3n_text": {"num_kv_shared_layers": 0},
    "gemma4": {"vision_config": {"pooling_kernel_size": 2}},
    "gemma4_unified": {"vision_config": {"pooling_kernel_size": 1}},
    "llama4_vision_model": {"intermediate_size": 128},
    "mllama": {
        "text_config": {"cross_attention_layers": [1]},
        "vision_config": {"intermediate_layers_indices": [0], "vision_output_dim": 64},
    },
    "llava_(next|next_video|onevision)": {"image_grid_pinpoints": [[64, 64]]},
    "whisper": {"max_source_positions": 32},
    "codegen": {"n_head": 4},
    "gpt_neo": {"attention_types": [[["global", "local"], 1]]},
    "lfm2_moe": {"layer_types": ["conv", "full_attention"]},
    "mamba2": {"expand": 1},
    "longcat_flash": {"head_dim": 8},
    "mimo_v2_flash": {"num_key_value_heads": 1},
    "reformer": {"axial_pos_embds": False},
    "swin|donut-swin": {"window_size": 2},
    "efficientnet": {"width_coefficient": 0.025, "depth_coefficient": 1.0},
    "vipllava": {"vision_feature_layer": [-2, -1]},
    "cvt": {"depth": [1, 2, 3]},
    "perceiver": {"max_position_embeddings": 8, "num_self_attends_per_block": 1, "num_latents": 4},
    "xmod": {"default_language": "en_XX"},
}
