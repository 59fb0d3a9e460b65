"""Encoders of HTTP/2 frames (RFC 9113), with which tests and benchmarks write raw clients."""

import struct

PREFACE = b"PRI * HTTP/2.0\r\n\r\nSM\r\n\r\n"
FRAME_HEADER = struct.Struct(">HBBBL")
"""The frame header: length in two parts, type, flags, stream."""
DATA = 0
HEADERS = 1
RESET = 3
SETTINGS = 4
PUSH = 5
PING = 6
GOAWAY = 7
WINDOW_UPDATE = 8
CONTINUATION = 9
ACK = END_STREAM = 0x1
END_HEADERS = 0x4
PADDED = 0x8
PRIORITY = 0x20
MAX_FRAME = 16384
MAX_WINDOW = 2**31 - 1
INITIAL_WINDOW = 65535


def frame(kind: int, flags: int, stream: int, payload: bytes = b"") -> bytes:
    """Encode an HTTP/2 frame."""
    return FRAME_HEADER.pack(len(payload) >> 8, len(payload) & 255, kind, flags, stream) + payload


def header(name: bytes, value: bytes) -> bytes:
    """Encode a literal header, without Huffman coding or indexing. The value is truncated to 16,000 bytes."""
    size = len(value := value[:16000])
    length = bytes([size]) if size < 127 else bytes([127, (size - 127) & 127 | 128, (size - 127) >> 7])
    return bytes([0, len(name)]) + name + length + value


def message(data: bytes) -> bytes:
    """Encode a length-prefixed gRPC message."""
    return b"\0" + struct.pack(">L", len(data)) + data
