"""Detects the encoding of a file that a person has saved."""

from __future__ import annotations

from typing import Final

import chardet

# Other code pages cannot be told apart by a few names and passwords. Without ASCII, chardet would load 20 MB of
# language models for a plain file.
_DETECTED_ENCODINGS: Final = ("ascii", "utf-8", "utf-8-sig", "utf-16", "utf-16-le", "utf-16-be", "utf-32", "cp1252")


def detect_encoding(data: bytes) -> str | None:
    """Return "ascii", the name of a Unicode encoding, or "Windows-1252". Return None if the data is not text."""
    return chardet.detect(data, include_encodings=_DETECTED_ENCODINGS, max_bytes=len(data) + 1)["encoding"]
