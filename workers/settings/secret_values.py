"""The spellings of a secret in the configuration: `env:NAME`, `file:NAME`, or the text itself."""

from __future__ import annotations

import os
from enum import Enum
from pathlib import Path
from typing import Final

from workers.settings.text_files import read_text

ENV_PREFIX: Final = "env:"
FILE_PREFIX: Final = "file:"
UNSET_DATABASE_PREFIX: Final = "unset://"  # followed by the variable's name; stands for an unknown database URL


class NeededSecrets(Enum):
    """The environment variables that a command needs. One that runs from cron or a shell lacks those of the service."""

    ALL = "all"
    DATABASES = "databases"
    NONE = "none"


def is_unset_variable(value: str) -> bool:
    """Return True for an `env:NAME` whose variable does not exist."""
    return value.startswith(ENV_PREFIX) and value.removeprefix(ENV_PREFIX) not in os.environ


def make_placeholder(setting: str | None) -> str:
    """Return an unguessable value that is valid for a secret setting, the webhook's included."""
    return "https://unset.invalid/" if setting == "url" else f"whsec_{os.urandom(16).hex()}"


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
