"""Loads configuration text and returns the settings or the errors."""

from __future__ import annotations

from pathlib import Path

import pytest

from proxy.errors import ConfigError
from workers.settings.file import load_config
from workers.settings.sections import Config


def config_errors(tmp_path: Path, text: str) -> list[str]:
    file = tmp_path / "s.toml"
    file.write_text(text)
    with pytest.raises(ConfigError) as caught:
        load_config(file)
    assert all(error.startswith(f"{file}:") and error.endswith(".") for error in caught.value.errors)
    return [error.removeprefix(f"{file}:").removesuffix(".") for error in caught.value.errors]


def load_config_text(tmp_path: Path, text: str) -> Config:
    file = tmp_path / "s.toml"
    file.write_text(text)
    return load_config(file)
