"""Annotations that a setting's declaration carries besides its type and default.

A setting is a field of a section class and the docstring below it. Everything else is derived from
that: validation, what a reload applies, the manual (docs/tables.py) and conf/sipherd.toml.
"""

from __future__ import annotations

from dataclasses import dataclass
from typing import Final


class ReloadableSettingMarker:
    """A marker for a setting that takes effect on reload, without a restart."""


RELOADABLE: Final = ReloadableSettingMarker()


@dataclass(frozen=True, slots=True)
class SettingUnitAnnotation:
    """An annotation that describes a setting's value in the manual: a unit or a noun."""

    text: str
