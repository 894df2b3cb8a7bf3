"""Settings that a release has removed. A section lists them in the class variable `removed_settings`.

A server does not start with one. Other commands skip them, so that an older backup can still be restored.
"""

from __future__ import annotations

from collections.abc import Iterator
from typing import Any

from workers.settings.cross_checks import SettingProblem
from workers.settings.sections import Config


def find_removed_settings(data: dict[str, Any]) -> Iterator[SettingProblem]:
    """Yield the section and name of each removed setting in a parsed file, with a message that says what to do."""
    for section, field in Config.model_fields.items():
        values = data.get(section)
        for name, remedy in getattr(field.annotation, "removed_settings", {}).items():
            if isinstance(values, dict) and name in values:
                yield (section, name), f"[{section}] {name} has been removed: {remedy}"
