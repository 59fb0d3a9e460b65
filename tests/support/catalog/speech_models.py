"""transformers' speech recognizers, with a decoder or with a CTC loss."""

import torch
from transformers import PreTrainedModel
from transformers.models.auto.modeling_auto import MODEL_FOR_CTC_MAPPING_NAMES, MODEL_FOR_SPEECH_SEQ_2_SEQ_MAPPING_NAMES

from catalog.hf_training import NUM_ROWS, HfTraining, Row, random_tokens, training_of
from catalog.models import accepted_by, first_setting, model_kind

NUM_SAMPLES, NUM_FRAMES = 3200, 64


def _audio(model: PreTrainedModel) -> Row:
    """Return a waveform or a spectrogram, whichever the model takes."""
    if waveform := accepted_by(model.forward, {"input_values": torch.randn(NUM_SAMPLES)}):
        return waveform
    encoder = getattr(model.config, "encoder_config", model.config)
    num_bins = first_setting(encoder, "feature_projection_input_dim", "num_mel_bins", "input_dim", default=80)
    spectrogram = torch.randn(NUM_FRAMES, num_bins)
    if model.config.model_type == "whisper":
        return {"input_features": spectrogram.T}
    return {"input_features": spectrogram, "attention_mask": [1] * NUM_FRAMES}


def build(model: PreTrainedModel) -> HfTraining:
    return training_of(model, [_audio(model) | {"labels": random_tokens(3)} for _ in range(NUM_ROWS)])


KIND = model_kind(MODEL_FOR_CTC_MAPPING_NAMES | MODEL_FOR_SPEECH_SEQ_2_SEQ_MAPPING_NAMES, build, healed="whisper")
