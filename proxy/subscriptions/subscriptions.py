"""The shared table of BLF and presence subscriptions (RFC 6665).

The key is the watched address of record, and its watchers form one record (rule R8 in
ARCHITECTURE.md). Beyond a hundred watchers, further records are used, with a number appended to the
key. Each subscription is stored
as a `Binding`, so it is replicated and expires like a registration. A terminated subscription gets
an expiry time in the past. The fields are used as follows:

- contact, received, path, socket: the route to the watcher.
- Call-ID, CSeq: those of its last SUBSCRIBE.
- instance: the watcher's Call-ID and tag, which identify the subscription.
- methods: the Unix time at which the subscription began.
- `Binding.is_unresponsive`: no more NOTIFYs are sent.
"""

from __future__ import annotations

from collections.abc import Iterator
from typing import Final

from proxy.errors import CorruptRecord, LockTimeout
from proxy.limits.bounds import MAX_BLF_WATCHERS_PER_TABLE_RECORD, MAX_BLF_WATCHERS_PER_USER
from proxy.registrar.binding import Binding, decode_bindings, encode_bindings
from proxy.registrar.commit import commit_bindings
from proxy.registrar.expire import BindingExpiryCutoffs, expire_bindings
from proxy.registrar.record import binding_count, count_live_bindings
from proxy.shm.table import SharedHashTable
from proxy.versions.hlc import HybridClock

# Optional fields.
EVENT_FIELD: Final = b"event"  # the Event header as received, including any `id` parameter
LOCAL_TAG_FIELD: Final = b"tag"  # our To tag
WATCHED_URI_FIELD: Final = b"watched"  # the URI in To
WATCHER_URI_FIELD: Final = b"watcher"  # the URI in From
WATCHER_AOR_FIELD: Final = b"account"  # the watcher's address of record
ADMITTED_FIELD: Final = b"admitted"  # without it, as stored before release 1.4, a refresh gets 481
TRUNK_FIELD: Final = b"trunk"  # the encoded `Trunk`, if the watcher is a gateway
TRUNK_HOST_FIELD: Final = b"host"  # the IP address from which that gateway has subscribed

# The supported event packages: BLF (RFC 4235) and presence (RFC 3856).
DIALOG_PACKAGE: Final = b"dialog"
PRESENCE_PACKAGE: Final = b"presence"

_MAX_TABLE_WRITE_ATTEMPTS: Final = 64
# key suffixes of a user's records
_AOR_SUFFIXES_FOR_TABLE_KEYS: Final = (b"", *(b"\0%d" % number for number in range(1, 12)))
MAX_SUBSCRIPTION_RECORD_BYTES: Final = 60_000  # slightly less than a table page can hold


def subscription_id(call_id: bytes, tag: bytes) -> bytes:
    """Return the ID that distinguishes a subscription from others to the same user."""
    return call_id + b" " + tag


def subscription_event_package(watcher: Binding) -> bytes:
    """Return a subscription's event package: `DIALOG_PACKAGE` or `PRESENCE_PACKAGE`."""
    event = watcher.optional_fields.get(EVENT_FIELD, DIALOG_PACKAGE)
    return (
        PRESENCE_PACKAGE
        if event != DIALOG_PACKAGE and parse_event_package(event) == PRESENCE_PACKAGE
        else DIALOG_PACKAGE
    )


def parse_event_package(header: bytes) -> bytes:
    """Return the event package in an Event header value."""
    return header.partition(b";")[0].strip().lower()


def subscription_keys(aor: bytes) -> list[bytes]:
    """Return all table keys under which a user's subscriptions may be stored."""
    return [aor + suffix for suffix in _AOR_SUFFIXES_FOR_TABLE_KEYS]


def watched_aor(key: bytes) -> bytes:
    """Return the watched AoR for a subscription table key."""
    return key.partition(b"\0")[0]


def decode_watchers(payload: bytes | None) -> list[Binding]:
    """Decode the BLF and presence subscriptions in one record of the subscription table. Return no
    subscriptions if the record is corrupt.
    """
    try:
        return [] if payload is None else decode_bindings(payload)
    except CorruptRecord:
        return []


def _has_subscription(payload: bytes | None, subscription_id: bytes) -> bool:
    """Return True if `payload`, an encoded record of the subscription table, contains the
    subscription with this ID. The record is decoded only if the ID occurs in its bytes.
    """
    if payload is None or subscription_id not in payload:
        return False
    return any(watcher.instance == subscription_id for watcher in decode_watchers(payload))


class Subscriptions:
    """One process's interface to the shared subscription table."""

    def __init__(
        self, table: SharedHashTable, version_clock: HybridClock, node_id: int = 1, sharing_tag: bytes = b""
    ) -> None:
        self.table = table
        self.version_clock = version_clock
        self.node_id = node_id
        self.sharing_tag = sharing_tag  # sharing tag; its active node sends the NOTIFYs (R13)
        # watchers that have reached the subscription limit
        self.watchers_at_subscription_limit: frozenset[bytes] = frozenset()

    def list_subscriptions(self, aor: bytes) -> list[Binding]:
        """Return all subscriptions to a user, including expired ones."""
        watchers: list[Binding] = []
        for key in subscription_keys(aor):
            payload = self.table.read(key)
            if payload is not None:
                watchers += decode_watchers(payload)
        return watchers

    def find_subscription(self, aor: bytes, subscription_id: bytes) -> Binding | None:
        """Return the subscription to the user `aor` that has this ID, or None. A subscription that
        has expired but is still stored is returned too.
        """
        return next(
            (
                binding
                for binding in self._watchers_in_records_containing(aor, subscription_id)
                if binding.instance == subscription_id
            ),
            None,
        )

    def find_by_contact(self, aor: bytes, contact: bytes) -> list[Binding]:
        """Return the subscriptions to a user that have this Contact."""
        return [binding for binding in self._watchers_in_records_containing(aor, contact) if binding.contact == contact]

    def _watchers_in_records_containing(self, aor: bytes, text: bytes) -> Iterator[Binding]:
        """Yield the subscriptions to a user that are stored in a record whose bytes contain `text`.

        This quick filter avoids decoding all of the user's records.
        """
        for key in subscription_keys(aor):
            payload = self.table.read(key)
            if payload is not None and text in payload:
                yield from decode_watchers(payload)

    def save_subscription(self, aor: bytes, watcher: Binding, now_ms: int) -> bool:
        """Add or update a subscription; return False if the user has too many watchers.

        May raise `TableFull` or `LockTimeout`, in which case the table is unchanged.
        """
        watcher.reg_id = 1  # identify it by its instance field, not by its contact
        watcher.origin_node, watcher.sharing_tag, watcher.modified_at = (
            self.node_id,
            self.sharing_tag,
            now_ms // 1_000,
        )
        for _ in range(_MAX_TABLE_WRITE_ATTEMPTS):
            record_slot = self._find_record(aor, watcher, now_ms // 1_000)
            if record_slot is None:
                return False
            key, payload, cas_token = record_slot
            stored = decode_watchers(payload)
            bindings = [old for old in stored if old.instance != watcher.instance]
            watcher.replication_version = self.version_clock.next_version(
                now_ms, max([binding.replication_version for binding in stored], default=0)
            )
            if commit_bindings(self.table, key, cas_token, [*bindings, watcher]):
                return True
        raise LockTimeout(f"the watchers of {aor!r} are changing too fast")

    def _find_record(self, aor: bytes, watcher: Binding, now: int) -> tuple[bytes, bytes | None, int] | None:
        """Find the table record in which to store the subscription `watcher` to the user `aor`.

        A user's subscriptions can span several records. The record that already holds this
        subscription is chosen, or else the first one with room. Return its key, content and CAS
        token, or None if the user has too many watchers.
        """
        record_slot, watcher_count = None, 0
        size = MAX_SUBSCRIPTION_RECORD_BYTES - len(encode_bindings([watcher]))
        for key in subscription_keys(aor):
            payload, cas_token = self.table.read_with_cas_token(key)
            if _has_subscription(payload, watcher.instance):
                return key, payload, cas_token
            count = 0 if payload is None else max(binding_count(payload), 0)
            if payload is not None:
                watcher_count += count_live_bindings(payload, count, now)
            if record_slot is None and count < MAX_BLF_WATCHERS_PER_TABLE_RECORD and len(payload or b"") <= size:
                record_slot = key, payload, cas_token
        return record_slot if watcher_count < MAX_BLF_WATCHERS_PER_USER else None

    def terminate_silently(self, aor: bytes, subscription_id: bytes, now_ms: int) -> None:
        """Terminate a subscription without a NOTIFY, because the watcher no longer knows it."""
        watcher = self.find_subscription(aor, subscription_id)
        if watcher is not None:
            watcher.expires_at, watcher.is_unresponsive = now_ms // 1_000, True
            self.save_subscription(aor, watcher, now_ms)

    def remove_expired(self, aor: bytes, expiry_cutoffs: BindingExpiryCutoffs) -> None:
        """Remove a user's expired subscriptions."""
        for key in subscription_keys(aor):
            if self.table.read(key) is not None:
                expire_bindings(self.table, key, expiry_cutoffs)
