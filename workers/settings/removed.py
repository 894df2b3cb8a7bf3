"""Settings that a release has removed. A section lists them in the class variable `removed_settings`.
A key such as `name = "value"` stands for a value that has been removed.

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
        for setting, remedy in getattr(field.annotation, "removed_settings", {}).items():
            name = setting.partition(" ")[0]
            if isinstance(values, dict) and name in values and setting in (name, f'{name} = "{values[name]}"'):
                yield (section, name), f"[{section}] {setting} has been removed: {remedy}"
