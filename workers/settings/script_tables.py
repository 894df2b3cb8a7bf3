"""The `[tables.NAME]` sections, which define the policy's key-value tables."""

from __future__ import annotations

import re
from typing import Annotated

from pydantic import AfterValidator, Field, StrictStr

from proxy.limits import bounds
from workers.settings.declaration import LIVE
from workers.settings.value_types import Section, Whole, WholeSeconds

_NAME = re.compile(r"[A-Za-z0-9_-]+")


def _name(value: str) -> str:
    if not _NAME.fullmatch(value) or len(value) > bounds.SCRIPT_TABLE_NAME_BYTES:
        raise ValueError("is not a valid name: use up to 32 letters, digits, _ and -")
    return value


TableName = Annotated[StrictStr, AfterValidator(_name)]


class TableSettings(Section):
    """A key-value table for the policy; see docs/policy.md#tables."""

    seconds: Annotated[WholeSeconds, Field(ge=0, le=315_360_000), LIVE] = 3_600
    """How long a record lives, counted from its making; 0: for ever."""

    capacity: Annotated[Whole, Field(ge=1, le=10_000_000)] = 10_000
    """Records that fit, some 300 bytes each and 8 MB at least. One more takes the place of one that
    ends soon (`sipherd:tables_full`)."""
