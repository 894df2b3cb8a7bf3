"""Annotations that a setting's declaration carries besides its type and default.

Each setting is declared once, as a documented field of a section class. The rest is derived from
that: validation, what a reload applies, and the manual (docgen/tables.py).
"""

from __future__ import annotations

from dataclasses import dataclass
from typing import Final


class ReloadableSettingMarker:
    """A marker for a setting that takes effect on reload, without a restart."""


RELOADABLE: Final = ReloadableSettingMarker()


@dataclass(frozen=True, slots=True)
class SettingUnitAnnotation:
    """An annotation with the text by which the manual describes a setting's value, such as its
    unit, "tcp URL" or "up to 63 nodes".
    """

    text: str
