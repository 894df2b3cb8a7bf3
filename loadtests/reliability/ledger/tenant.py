"""A second tenant, whose users have mobiles that ring beside their phones, and whose extensions form groups.

The last five digits of a name are the serial number of the only call that uses it.
"""

from __future__ import annotations

from typing import Final

TENANT_DOMAIN: Final = "example.net"
MAIN_NUMBER: Final = "+4930556000"  # the extensions have no other
TENANT_SETTINGS: Final = {"ring_seconds": 10}
USER_PREFIX, RING_GROUP_PREFIX, HUNT_GROUP_PREFIX = "+49305561", "+49305562", "+49305563"


def name_extension(position: int, number: str) -> str:
    """Return the first or the second extension that belongs to the call with a number."""
    return f"{position}{number[-5:]}"


def list_mobiles(number: str) -> dict[str, str]:
    """Return the users who ring for a number, in their order, each with a mobile. It is empty outside the tenant."""
    prefix, serial = number[:-5], number[-5:]
    if prefix == USER_PREFIX:
        return {number: f"+4940778{serial}"}  # unlike a real mobile number, it has two carriers
    positions = (1, 2) if prefix in (RING_GROUP_PREFIX, HUNT_GROUP_PREFIX) else ()
    return {name_extension(position, number): f"+491778{position}{serial}" for position in positions}


def list_tenant_users(call_count: int) -> dict[str, dict[str, object]]:
    """Return the settings of the tenant's users by name, for the serial numbers up to `call_count`."""
    users: dict[str, dict[str, object]] = {}
    for serial in (f"{number:05}" for number in range(1, call_count + 1)):
        members = list_mobiles(RING_GROUP_PREFIX + serial)
        users |= {name: {"mobile": mobile} for name, mobile in (list_mobiles(USER_PREFIX + serial) | members).items()}
        users[RING_GROUP_PREFIX + serial] = {"members": [*members]}
        users[HUNT_GROUP_PREFIX + serial] = {"members": [*members], "hunt": True}
    return users
