"""The spellings of a secret in the configuration: `env:NAME`, `file:NAME`, or the text itself."""

from __future__ import annotations

import os
from pathlib import Path
from typing import Final

from workers.settings.text_files import read_text

ENV_PREFIX: Final = "env:"
FILE_PREFIX: Final = "file:"


def resolve_secret(value: str, directory: Path) -> str:
    """Return the secret that a setting's value stands for.

    `env:NAME` is read from an environment variable, and `file:NAME` from a file, relative to
    `directory`. Any other value is returned unchanged. Raise ValueError if the variable or file
    cannot be read.
    """
    if value.startswith(ENV_PREFIX):
        name = value.removeprefix(ENV_PREFIX)
        if name not in os.environ:
            raise ValueError(f"needs the environment variable {name}, which is not set")
        return os.environ[name].strip()
    if value.startswith(FILE_PREFIX):
        path = directory / value.removeprefix(FILE_PREFIX)
        try:
            return read_text(path).strip()
        except (OSError, UnicodeDecodeError):
            raise ValueError(f"needs the file {path}, which cannot be read") from None
    return value
