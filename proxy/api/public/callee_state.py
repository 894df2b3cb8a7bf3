"""What the console knows about a user, for the sentence that says what happens to a call."""

from __future__ import annotations

from collections.abc import Callable
from datetime import datetime
from typing import Any, NamedTuple


class CalleeState(NamedTuple):
    """The argument of `describe_incoming_call`, a method that the model of `@sipherd.user_settings` may have.

    Attributes:
        name: The user's name.
        domain: The user's domain.
        number: The public number that the user presents, or "".
        settings: The user's settings.
        inherited: The names of the settings whose values are the tenant's.
        is_suspended: True if the user or the tenant is suspended.
        is_pbx: True for a PBX account.
        phone_count: The number of registered and fixed contacts.
        gateway_sets: The names of the gateway sets.
        now: The current time, in UTC.
        find_user: Returns the user who has a public number, or an extension of this tenant; None if there is none.

    Example:
        def describe_incoming_call(self, callee: sipherd.CalleeState) -> str:
            return "Calls ring the phones." if callee.phone_count else "Calls are rejected: no phone is registered."
    """

    name: str
    domain: str
    number: str
    settings: Any
    inherited: frozenset[str]
    is_suspended: bool
    is_pbx: bool
    phone_count: int
    gateway_sets: frozenset[str]
    now: datetime
    find_user: Callable[[str], CalleeState | None]
