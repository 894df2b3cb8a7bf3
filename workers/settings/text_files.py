"""Reads hand-edited text files, whatever encoding and line endings the editor used."""

from __future__ import annotations

import io
from json import detect_encoding
from pathlib import Path


def read_text(path: Path) -> str:
    """Read a UTF-8, UTF-16 or UTF-32 file, removing the BOM and normalizing newlines."""
    return decode_text_file(path.read_bytes())


def decode_text_file(data: bytes) -> str:
    """Decode UTF-8, UTF-16 or UTF-32 bytes, removing the BOM and normalizing newlines."""
    return io.StringIO(data.decode(detect_encoding(data)), newline=None).read()
