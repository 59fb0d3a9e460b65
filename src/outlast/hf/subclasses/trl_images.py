"""Conversion of the PIL images that TRL buffers with its completions to values that a checkpoint can hold."""

import sys
from importlib import import_module
from typing import Any

import numpy as np

_IMAGE = "outlast.image"


def encode_images(value: Any) -> Any:
    """Return nested lists and dictionaries with each image replaced by its mode, size, palette and pixels."""
    module: Any = sys.modules.get("PIL.Image")
    if module and isinstance(value, module.Image):
        pixels = np.frombuffer(value.tobytes(), np.uint8).copy()
        return {_IMAGE: [value.mode, [*value.size], value.getpalette(), pixels]}
    if type(value) is dict:
        return {key: encode_images(part) for key, part in value.items()}
    return [*map(encode_images, value)] if type(value) is list else value


def decode_images(value: Any) -> Any:
    """Undo `encode_images`."""
    if type(value) is list:
        return [*map(decode_images, value)]
    if type(value) is not dict:
        return value
    if _IMAGE not in value:
        return {key: decode_images(part) for key, part in value.items()}
    mode, size, palette, pixels = value[_IMAGE]
    image = import_module("PIL.Image").frombytes(mode, tuple(size), pixels.tobytes())
    if palette:
        image.putpalette(palette)
    return image
