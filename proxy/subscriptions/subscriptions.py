"""The shared table of BLF and presence subscriptions (RFC 6665).

The key is the watched address of record, and its watchers form one record (R8). Beyond a hundred
watchers, further records are used, with a number appended to the key. Each subscription is stored
as a `Binding`, so it is replicated and expires like a registration. A terminated subscription gets
an expiry time in the past. The fields are used as follows:

- contact, received, path, socket: the route to the watcher.
- Call-ID, CSeq: those of its last SUBSCRIBE.
- instance: the watcher's Call-ID and tag, which identify the subscription.
- methods: the Unix time at which the subscription began.
- `Binding.silent`: no more NOTIFYs are sent.
"""

from __future__ import annotations

from collections.abc import Iterator
from typing import Final

from proxy.errors import CorruptRecord, LockTimeout
from proxy.limits.bounds import WATCHERS, WATCHERS_TOGETHER
from proxy.registrar.binding import Binding, decode, encode
from proxy.registrar.commit import commit_bindings
from proxy.registrar.expire import ExpiryHorizon, expire
from proxy.registrar.record import binding_count, live_count
from proxy.shm.table import Table
from proxy.versions.hlc import HybridClock

# Extension fields.
EVENT: Final = b"event"  # the Event header as received, including any `id` parameter
TAG: Final = b"tag"  # our To tag
WATCHED: Final = b"watched"  # the URI in To
WATCHER: Final = b"watcher"  # the URI in From
ACCOUNT: Final = b"account"  # the watcher's address of record

# The supported event packages: BLF (RFC 4235) and presence (RFC 3856).
DIALOG: Final = b"dialog"
PRESENCE: Final = b"presence"

ATTEMPTS: Final = 64
# key suffixes of a user's records
NUMBERS: Final = (b"", *(b"\0%d" % number for number in range(1, 12)))
RECORD_BYTES: Final = 60_000  # slightly less than a table page can hold


def name_of(call_id: bytes, tag: bytes) -> bytes:
    """Return the ID that distinguishes a subscription from others to the same user."""
    return call_id + b" " + tag


def package_of(watcher: Binding) -> bytes:
    """Return a subscription's event package: `DIALOG` or `PRESENCE`."""
    event = watcher.later.get(EVENT, DIALOG)
    return PRESENCE if event != DIALOG and event_in(event) == PRESENCE else DIALOG


def event_in(header: bytes) -> bytes:
    """Return the event package in an Event header value."""
    return header.partition(b";")[0].strip().lower()


def keys_of(aor: bytes) -> list[bytes]:
    """Return all table keys under which a user's subscriptions may be stored."""
    return [aor + number for number in NUMBERS]


def watched_in(key: bytes) -> bytes:
    """Return the watched AoR for a subscription table key."""
    return key.partition(b"\0")[0]


def watchers_in(payload: bytes | None) -> list[Binding]:
    """Decode the subscriptions in a record; a corrupt record counts as empty."""
    try:
        return [] if payload is None else decode(payload)
    except CorruptRecord:
        return []


def holds(payload: bytes | None, name: bytes) -> bool:
    """Return True if a record contains a subscription, avoiding a full decode if possible."""
    if payload is None or name not in payload:
        return False
    return any(watcher.instance == name for watcher in watchers_in(payload))


class Subscriptions:
    """One process's interface to the shared subscription table."""

    def __init__(self, table: Table, clock: HybridClock, node: int = 1, tag: bytes = b"") -> None:
        self.table = table
        self.clock = clock
        self.node = node
        self.tag = tag  # sharing tag; its active node sends the NOTIFYs (R13)
        # watchers that have reached the subscription limit
        self.greedy: frozenset[bytes] = frozenset()

    def of(self, aor: bytes) -> list[Binding]:
        """Return all subscriptions to a user, including expired ones."""
        found: list[Binding] = []
        for key in keys_of(aor):
            payload = self.table.read(key)
            if payload is not None:
                found += watchers_in(payload)
        return found

    def find(self, aor: bytes, name: bytes) -> Binding | None:
        """Return the subscription with this ID, even if it has just expired, or None."""
        return next((each for each in self._naming(aor, name) if each.instance == name), None)

    def of_phone(self, aor: bytes, contact: bytes) -> list[Binding]:
        """Return the subscriptions to a user that have this Contact."""
        return [each for each in self._naming(aor, contact) if each.contact == contact]

    def _naming(self, aor: bytes, text: bytes) -> Iterator[Binding]:
        """Yield the subscriptions of the records that contain `text`, to avoid decoding all."""
        for key in keys_of(aor):
            payload = self.table.read(key)
            if payload is not None and text in payload:
                yield from watchers_in(payload)

    def put(self, aor: bytes, watcher: Binding, now_ms: int) -> bool:
        """Add or update a subscription; return False if the user has too many watchers.

        `TableFull` and `LockTimeout` leave the table unchanged.
        """
        watcher.reg_id = 1  # identify it by its instance field, not by its contact
        watcher.origin, watcher.tag, watcher.modified = self.node, self.tag, now_ms // 1_000
        for _ in range(ATTEMPTS):
            place = self._place_for(aor, watcher, now_ms // 1_000)
            if place is None:
                return False
            key, payload, stamp = place
            stored = watchers_in(payload)
            others = [old for old in stored if old.instance != watcher.instance]
            watcher.version = self.clock.tick(now_ms, max([w.version for w in stored], default=0))
            if commit_bindings(self.table, key, stamp, [*others, watcher]):
                return True
        raise LockTimeout(f"the watchers of {aor!r} are changing too fast")

    def _place_for(
        self, aor: bytes, watcher: Binding, now: int
    ) -> tuple[bytes, bytes | None, int] | None:
        """Return (key, payload, stamp) of the record for a subscription, or None if full."""
        found, watching = None, 0
        size = RECORD_BYTES - len(encode([watcher]))
        for key in keys_of(aor):
            payload, stamp = self.table.snapshot(key)
            if holds(payload, watcher.instance):
                return key, payload, stamp
            count = 0 if payload is None else max(binding_count(payload), 0)
            if payload is not None:
                watching += live_count(payload, count, now)
            if found is None and count < WATCHERS_TOGETHER and len(payload or b"") <= size:
                found = key, payload, stamp
        return found if watching < WATCHERS else None

    def forget(self, aor: bytes, name: bytes, now_ms: int) -> None:
        """Terminate a subscription without a NOTIFY, because the watcher no longer knows it."""
        watcher = self.find(aor, name)
        if watcher is not None:
            watcher.expires, watcher.silent = now_ms // 1_000, True
            self.put(aor, watcher, now_ms)

    def expire(self, aor: bytes, horizon: ExpiryHorizon) -> None:
        """Remove a user's expired subscriptions."""
        for key in keys_of(aor):
            if self.table.read(key) is not None:
                expire(self.table, key, horizon)
