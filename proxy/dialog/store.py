"""One process's access to the shared dialog table: reads, commits, dialog IDs and retries."""

from __future__ import annotations

from collections import deque
from collections.abc import Callable

import cython

from proxy.dialog.deadlines import ADOPTION_S, LATE_S
from proxy.dialog.layout import (
    AT_DUE,
    AT_FLAGS,
    AT_NODE,
    AT_OWNER,
    AT_STATE,
    AT_TIMEOUT,
    AT_VERSION,
    END_WANTED,
    REFUSED,
    SEALED,
    SHARING_TAG,
    UNFINISHED,
)
from proxy.dialog.profiles import Profiles
from proxy.dialog.record import is_sound, string, units_of
from proxy.dialog.replica import buried
from proxy.dialog.rules import DialogRules
from proxy.dialog.states import DialogState
from proxy.errors import LockTimeout, ShmError
from proxy.limits.counters import (
    CORRUPT_RECORDS,
    DIALOG_COMMITS_REFUSED,
    LOCK_TIMEOUTS,
)
from proxy.shm.cluster_page import ClusterPage
from proxy.shm.dialog_table import ID_BLOCK, DialogTable
from proxy.shm.process_table import Counters
from proxy.versions.hlc import HybridClock

if not cython.compiled:
    from proxy.shm.words import blank, fixed, get_u16, get_u32, get_u64, put_u16, put_u32, put_u64

BLOCK = ID_BLOCK
PAY_AGAIN_S = 0.25
TRIED_AT_ONCE = 1_000  # changes waiting for replication that are retried per round
OWED = 10_000  # maximum queued retries per process; the oldest are dropped first
CONFIRMED_NA = int(DialogState.CONFIRMED_NA)
CONFIRMED = int(DialogState.CONFIRMED)
DELETED = int(DialogState.DELETED)
PATIENCE_S = ADOPTION_S


class DialogStore:
    """One process's interface to the dialog table and the profiles.

    The process must call `set_time` in every loop iteration.
    """

    def __init__(
        self,
        table: DialogTable,
        profiles: Profiles,
        rules: DialogRules,
        clock: HybridClock,
        counters: Counters,
        cluster: ClusterPage | None = None,
    ) -> None:
        self.table = table
        self.profiles = profiles
        self.rules = rules
        self.clock = clock
        self.counters = counters
        self.cluster = cluster  # sharing tag state; None if this node is active for everything
        # Called on each state change with the key, the old state and the new record.
        self.watcher: Callable[[bytes, int, bytes], None] | None = None
        self.wall = 0
        self.wall_ms = 0
        self.next_id = 0
        self.ids_end = 0
        self.owed: deque[Callable[[], object]] = deque(maxlen=OWED)
        self.awaiting: deque[Callable[[], object]] = deque(maxlen=OWED)
        self.pay_at = 0.0

    def set_time(self, wall_ms: int) -> None:
        """Set the wall clock time for the current loop iteration."""
        self.wall_ms = wall_ms
        self.wall = wall_ms // 1000

    def new_did(self) -> bytes:
        """Return a new unique dialog ID, as the 16 bytes stored in a record."""
        if self.next_id == self.ids_end:
            self.next_id = self.table.take_ids()
            self.ids_end = self.next_id + BLOCK
        made = blank(16)
        p = made
        put_u64(p, 0, self.next_id)
        put_u32(p, 8, self.table.id_epoch())
        put_u16(p, 12, self.rules.node)
        self.next_id += 1
        return fixed(made)

    def read(self, key: bytes) -> tuple[bytes | None, int]:
        """Return a key's encoded record and commit stamp, or (None, 0) if absent or corrupt."""
        payload = self.table.read(key)
        if payload is not None and not is_sound(payload):
            self.counters.add(CORRUPT_RECORDS, 1)
            return None, 0
        return payload, self.table.seen

    def acts(self, payload: bytes) -> bool:
        """Return True if this node is responsible for a dialog's pings, timeout, CDR and removal.

        A dialog with a sharing tag belongs to the node that is active for the tag. One without a
        tag belongs to the node that changed it last, or to any node once it is ten minutes overdue.

        With anycast, several nodes may each think that they changed it last. It then belongs to the
        node that created it, unless that node is several seconds late or another has started the
        CDR.
        """
        if self.cluster is None:
            return True
        tag = string(payload, SHARING_TAG)
        p = payload
        owner = get_u16(p, AT_OWNER)
        is_open = self.rules.anycast and not get_u32(p, AT_FLAGS) & SEALED
        if is_open and get_u32(p, AT_DUE) > self.wall - LATE_S:
            owner = get_u16(p, AT_NODE)
        if self.cluster.acts_for(tag, owner):
            return True
        return is_abandoned(payload, self.wall) and not self.cluster.has_tag(tag)

    def acting_since(self, payload: bytes) -> int:
        """Return the epoch of a dialog's sharing tag, which changes when another node takes
        over.
        """
        return 0 if self.cluster is None else self.cluster.epoch(string(payload, SHARING_TAG))

    def sealed(self, draft: bytearray, floor: int) -> bytes:
        """Return a modified record with a new version above `floor` and this node as its owner."""
        p = draft
        put_u16(p, AT_OWNER, self.rules.node)
        put_u64(p, AT_VERSION, self.clock.tick(self.wall_ms, floor))
        return fixed(draft)

    def write(self, key: bytes, stamp: int, payload: bytes) -> int:
        """Commit a record and return its new stamp, 0 on a conflict, or `REFUSED` on an error."""
        p = payload
        try:
            if not self.table.commit(
                key, stamp, payload, get_u32(p, AT_DUE), units_of(p[AT_STATE])
            ):
                return 0
        except ShmError as error:
            self.count(error)
            return REFUSED
        return self.table.committed

    def let_go(self, key: bytes, stamp: int, payload: bytes) -> bool:
        """Remove an ended dialog, or replace it with a tombstone if dialogs are replicated.

        Return False if the record has changed in the meantime.
        """
        if not self.rules.replicated:
            return self.remove(key, stamp)
        return self.write(key, stamp, self.sealed(buried(payload), version_of(payload))) > REFUSED

    def clear(self, key: bytes) -> bool:
        """Release an ended dialog that needs no cleanup; return False if it needs attention.

        True does not guarantee removal, because the record may have changed in the meantime.
        """
        payload, stamp = self.read(key)
        if payload is None or payload[AT_STATE] != DELETED:
            return False
        if get_u32(payload, AT_FLAGS) & UNFINISHED or not self.acts(payload):
            return False
        self.let_go(key, stamp, payload)
        return True

    def owe(self, change: Callable[[], object]) -> None:
        """Queue a change whose commit failed, to be retried later."""
        self.owed.append(change)

    def await_record(self, change: Callable[[], object]) -> None:
        """Queue a change to be retried until its dialog has been replicated to this node."""
        self.awaiting.append(change)

    def pay(self, now: float) -> None:
        """Retry the queued changes, stopping at the first failed commit because lock waits are
        slow.
        """
        if now < self.pay_at or not (self.owed or self.awaiting):
            return
        self.pay_at = now + PAY_AGAIN_S
        for _ in range(min(len(self.awaiting), TRIED_AT_ONCE)):
            self.awaiting.popleft()()
        for _ in range(len(self.owed)):
            before = len(self.owed)
            self.owed.popleft()()
            if len(self.owed) == before:
                return

    def remove(self, key: bytes, stamp: int) -> bool:
        """Delete a record; return False if it has changed meanwhile or the commit failed."""
        try:
            return self.table.commit(key, stamp, None, 0, 0)
        except ShmError as error:
            self.count(error)
            return False

    def count(self, error: ShmError) -> None:
        """Increment the counter for a failed commit."""
        timeout = isinstance(error, LockTimeout)
        self.counters.add(LOCK_TIMEOUTS if timeout else DIALOG_COMMITS_REFUSED, 1)


def version_of(payload: bytes) -> int:
    """Return the version of an encoded dialog record."""
    return get_u64(payload, AT_VERSION)


def is_abandoned(payload: bytes, wall: int) -> bool:
    """Return True if a dialog's timeout or cleanup is long overdue. Pings are not considered."""
    p = payload
    due = get_u32(p, AT_DUE)
    answered = p[AT_STATE] == CONFIRMED or p[AT_STATE] == CONFIRMED_NA
    if answered and not get_u32(p, AT_FLAGS) & END_WANTED:
        due = get_u32(p, AT_TIMEOUT)
    return 0 < due <= wall - PATIENCE_S
