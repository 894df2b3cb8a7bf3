"""The `[tables.NAME]` sections, which define the policy's key-value tables."""

from __future__ import annotations

import re
from typing import Annotated

from pydantic import AfterValidator, Field, StrictStr

from proxy.limits import bounds
from workers.settings.declaration import RELOADABLE
from workers.settings.value_types import SettingsSection, WholeNumber, WholeSeconds

_TABLE_NAME_PATTERN = re.compile(r"[A-Za-z0-9_-]+")


def _validate_name(value: str) -> str:
    if not _TABLE_NAME_PATTERN.fullmatch(value) or len(value) > bounds.MAX_SCRIPT_TABLE_NAME_BYTES:
        raise ValueError("is not a valid name: use up to 32 letters, digits, _ and -")
    return value


TableName = Annotated[StrictStr, AfterValidator(_validate_name)]


class TableSettings(SettingsSection):
    """A shared key-value table for the policy; see docs/policy.md#tables."""

    seconds: Annotated[WholeSeconds, Field(ge=0, le=315_360_000), RELOADABLE] = 3_600
    """Lifetime of a record, counted from its creation. 0: records never expire."""

    capacity: Annotated[WholeNumber, Field(ge=1, le=10_000_000)] = 10_000
    """Maximum number of records, about 300 bytes each and at least 8 MB in total. When the table is
    full, a new record replaces one that expires soon (`sipherd:tables_full`).
    """
