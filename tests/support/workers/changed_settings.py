"""Configurations with one changed setting."""

from __future__ import annotations

from workers.settings.sections import Config


def with_setting(config: Config, section: str, name: str, value: object) -> Config:
    """Return a copy of `config` with one setting changed."""
    settings = getattr(config, section)
    changed = type(settings).model_validate({**settings.model_dump(exclude_none=True), name: value})
    return config.model_copy(update={section: changed})
