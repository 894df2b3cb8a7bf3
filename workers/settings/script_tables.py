"""The `[tables.NAME]` sections, which define the policy's key-value tables."""

from __future__ import annotations

import re
from typing import Annotated, Final

from pydantic import AfterValidator, Field, StrictBool, StrictStr

from proxy.limits import bounds
from workers.settings.declaration import RELOADABLE
from workers.settings.value_types import SettingsSection, WholeNumber, WholeSeconds

_TABLE_NAME_PATTERN = re.compile(r"[A-Za-z0-9_-]+")
_MAX_CAPACITY: Final = 10_000_000
_RECORDS_PER_AOR: Final = 2  # such as a counter for today, and one for yesterday that has not expired yet


def _validate_name(value: str) -> str:
    if not _TABLE_NAME_PATTERN.fullmatch(value) or len(value) > bounds.MAX_SCRIPT_TABLE_NAME_BYTES:
        raise ValueError("is not a valid name: use up to 32 letters, digits, _ and -")
    return value


TableName = Annotated[StrictStr, AfterValidator(_validate_name)]


class TableSettings(SettingsSection):
    """A shared key-value table for the policy; see docs/policy.md#tables."""

    seconds: Annotated[WholeSeconds, Field(ge=0, le=315_360_000), RELOADABLE] = 0
    """Lifetime of a record, counted from its creation. 0: records never expire."""

    capacity: Annotated[WholeNumber | None, Field(ge=1, le=_MAX_CAPACITY, examples=[20_000])] = None
    """Maximum number of records, about 300 bytes each and at least 8 MB in total. The default is twice
    `[location] capacity`. The server warns at 90 %, and a write to a full table raises `TableError`.
    """

    cache: Annotated[StrictBool, RELOADABLE] = False
    """The records may be lost: in a full table, a new one replaces one that expires soon (`sipherd:tables_full`), and
    no write raises an exception. Set this if any sender can make the policy add keys.
    """

    def compute_capacity(self, location_capacity: int, records_per_aor: int = _RECORDS_PER_AOR) -> int:
        """Return the table's capacity on a node with this `[location] capacity`."""
        return self.capacity or min(records_per_aor * location_capacity, _MAX_CAPACITY)
