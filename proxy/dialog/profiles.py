"""Profiles: named sets of dialogs, with a value or without (OpenSIPS' dialog profiles).

Their size is the number of live dialogs in them, because they hold members and no counter. A peer's
members are a number that it has said and that runs out when it is not said again.
"""

from __future__ import annotations

from proxy.errors import ProfileUnknown
from proxy.limits.bounds import PROFILE_VALUE_BYTES
from proxy.shm.profile_table import ProfileTable

GATEWAY = b"gateway"  # the profile of the calls on each gateway: nobody has to declare it
PARKED = b"parked"  # and that of who waits at a parking place
UNDECLARED = (GATEWAY, PARKED)
# Before the key of a gateway's profile: the calls that this node has brought there. Where nodes
# divide the places on gateways, at most so many as its share (workers/clusterer/gateway_quotas.py), which
# is told as places that others have, of MOST_PLACES.
PLACES = b"@"
MOST_PLACES = 1 << 30

_ON_A_GATEWAY = GATEWAY + b"\0"
_PLACES = PLACES  # for what is compiled
_MOST_PLACES = MOST_PLACES


class Profiles:
    """The declared profiles of this node over their shared table."""

    def __init__(
        self,
        table: ProfileTable,
        with_value: tuple[str, ...],
        no_value: tuple[str, ...],
        divided: bool = False,
    ) -> None:
        self.table = table
        self.divided = divided  # the places on gateways, between nodes
        self.with_value = tuple(name.encode() for name in with_value)
        self.names = {name.encode(): True for name in with_value}
        self.names.update({name.encode(): False for name in no_value})
        for name in UNDECLARED:
            self.names.setdefault(name, True)

    def key(self, name: bytes, value: bytes) -> bytes:
        """The key of a profile's group; ProfileUnknown when there is no such profile or value."""
        takes_value = self.names.get(name)
        if takes_value is None:
            raise ProfileUnknown(f"[dialog] declares no profile {name.decode('ascii', 'replace')}")
        if takes_value != (len(value) > 0):
            wants = "needs a value" if takes_value else "takes no value"
            raise ProfileUnknown(f"the profile {name.decode('ascii', 'replace')} {wants}")
        if len(value) > PROFILE_VALUE_BYTES:
            raise ProfileUnknown(f"a value of a profile has at most {PROFILE_VALUE_BYTES} bytes")
        return name + b"\0" + value

    def enter(self, key: bytes, did: bytes, dialog_hash: int, limit: int, now: int) -> bool:
        """Make a dialog of this node a member, unless there are `limit` already (0: any number)."""
        table = self.table
        if not self.divided or not key.startswith(_ON_A_GATEWAY):
            return table.join(key, did, dialog_hash, limit, now)
        place = _PLACES + key
        if not table.has(place):  # without a limit, or this node has no share yet
            return limit == 0 and table.join(key, did, dialog_hash, 0, now)
        if not table.join(place, did, dialog_hash, _MOST_PLACES if limit else 0, now):
            return False
        entered = False
        try:
            entered = table.join(key, did, dialog_hash, limit, now)
        finally:
            if not entered:
                table.leave(place, did, now)
        return entered

    def leave(self, key: bytes, did: bytes, now: int) -> bool:
        """End a membership of whosever dialog; False when there was none."""
        if self.divided and key.startswith(_ON_A_GATEWAY):
            self.table.leave(_PLACES + key, did, now)
        return self.table.leave(key, did, now)

    def size(self, name: bytes, value: bytes | None, now: int) -> int:
        """How many dialogs are in it; without a value in all values together."""
        if not value and self.names.get(name):
            return sum(own + others for _, own, others in self.table.counts(name + b"\0", now))
        return self.table.size(self.key(name, value or b""), now)

    def values(self, name: bytes, now: int) -> list[tuple[bytes, int]]:
        """Every value with its size; of a profile without value one row, its value empty."""
        if name not in self.names:
            raise ProfileUnknown(f"[dialog] declares no profile {name.decode('ascii', 'replace')}")
        return [
            (key[len(name) + 1 :], own + others)
            for key, own, others in self.table.counts(name + b"\0", now)
        ]

    def members(self, name: bytes, value: bytes) -> list[bytes]:
        """The ids, 16 bytes each, of the dialogs of this node that are in it."""
        return self.table.list_members(self.key(name, value))


def place_of(gateway: bytes) -> bytes:
    """The key of the group of this node's calls on a gateway whose places are divided."""
    return PLACES + _ON_A_GATEWAY + gateway


def share_of(table: ProfileTable, gateway: bytes, now: int) -> int | None:
    """How many calls this node may bring to a gateway; None: as many as all nodes together."""
    place = place_of(gateway)
    if not table.has(place):
        return None
    return MOST_PLACES - table.size(place, now) + len(table.list_members(place))
