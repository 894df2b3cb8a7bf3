"""Handle for reading and updating the dialog record of one INVITE.

Each method makes one change in one optimistic commit. If another process committed first, the
record is read again and the change is retried. The table in states.py decides the state
transitions.
"""

from __future__ import annotations

from collections.abc import Callable
from functools import partial

import cython

from proxy.dialog.decoded import DialogRecord, decode, encode
from proxy.dialog.layout import (
    AT_DUE,
    AT_END_CODE,
    AT_FLAGS,
    AT_INVITE_CSEQ,
    AT_LEGS,
    AT_PROFILES,
    AT_STATE,
    AT_TIMEOUT,
    HEAD,
    LATER,
    LEG,
    LEG_CALLER_CSEQ,
    LEG_CSEQ,
    LEG_FLAGS,
    LEG_HAS_BYE,
    LEG_STATE,
    LEG_TAG,
    PROFILES,
    REFUSED,
    VARIABLES,
)
from proxy.dialog.record import (
    did_of,
    did_text,
    find_leg,
    key_of,
    leg_string,
    string,
    with_leg,
    with_string,
)
from proxy.dialog.states import EVENTS, DialogEvent, DialogState, EndReason, flatten
from proxy.dialog.store import DialogStore, version_of
from proxy.dialog.transitions import (
    Callee,
    after_bye,
    after_provisional,
    after_success,
    answered_unheard,
    as_sent,
    close,
    is_fresh,
    moved,
    watch,
)
from proxy.errors import ShmError, TableFull
from proxy.limits.bounds import DIALOG_PROFILES, DIALOG_VARIABLES_BYTES, DIALOG_VARIABLES_LISTED
from proxy.limits.counters import (
    EXPIRED_DIALOGS,
    FAILED_DIALOGS,
    PROFILE_REFUSALS,
    PROFILES_FULL,
)
from proxy.shm.named_values import listed, pairs
from proxy.sip.message import Message

if not cython.compiled:
    from proxy.shm.words import drafted, get_u32, put_u16, put_u32

TABLE = flatten()
EARLY = int(DialogState.EARLY)
CONFIRMED = int(DialogState.CONFIRMED)
DELETED = int(DialogState.DELETED)
ACK = int(DialogEvent.ACK)
FAILURE = int(DialogEvent.FAILURE)
TIMEOUT = int(DialogEvent.TIMEOUT)
FAILED = int(EndReason.FAILED)
BY_CANCEL = int(EndReason.CANCELLED)
NOTHING = b""
ATTEMPTS = 8  # maximum consecutive commits lost to other processes
# special stamp: the record has not yet been replicated from another node
UNTOLD = 0xFFFFFFFFFFFFFFFF
AWAITED = UNTOLD  # C constant for compiled code
AWAITED_MS = 30_000  # long enough to cover a brief outage of the cluster link


@cython.freelist(64)
@cython.cclass
class Dialog:
    """Handle to a dialog record, holding the copy that was read last.

    `leg` and `from_caller` identify the leg and the sender of the message for which it was looked
    up.
    """

    store: DialogStore
    key: bytes
    payload: bytes
    stamp: int
    did: bytes  # dialog ID, as carried in Record-Route
    leg: int  # offset of the callee leg's header in the record, or -1 if unknown
    from_caller: bool
    cancelled: bool  # a CANCEL was received for the INVITE
    asked_ms: int  # when the BYE being handled arrived; 0 if this node has not seen it
    refused: bool  # the last change could not be committed
    told: dict[bytes, bytes] | None  # extension fields to write with the next commit

    # -- queries ------------------------------------------------------------------------------

    @property
    def state(self) -> int:
        """The `DialogState` value, from 1 to 5."""
        p = self.payload
        return p[AT_STATE]

    @property
    def is_live(self) -> bool:
        """True if the dialog has not ended."""
        return self.state != DELETED

    @property
    def call_id(self) -> bytes:
        """The Call-ID of the dialog."""
        return self.key.split(b"\0", 2)[0]

    def record(self) -> DialogRecord:
        """Decode and return the copy of the record that was read last."""
        return decode(self.key, self.payload)

    def variable(self, name: bytes) -> bytes | None:
        """Return the value of a dialog variable, or None if it is not set."""
        return dict(pairs(string(self.payload, VARIABLES))).get(name)

    def profiles(self) -> list[tuple[bytes, bytes]]:
        """Return the (name, value) pairs of the profiles that the dialog belongs to."""
        return pairs(string(self.payload, PROFILES))

    # -- changes caused by SIP messages -------------------------------------------------------

    def provisional(
        self,
        response: Message,
        socket: bytes,
        destination: bytes,
        contact: bytes = NOTHING,
        reached: bytes = NOTHING,
        flags: int = 0,
    ) -> None:
        """Record a provisional response (101 to 199) that is forwarded upstream.

        The INVITE was sent from `socket` to `destination`. `contact` is the callee's Contact if it
        was rewritten, `reached` is its real address if that differs from the Contact, and `flags`
        are the leg's flags.
        """
        callee = Callee(response, socket, destination, contact, reached, flags)
        for _ in range(ATTEMPTS):
            draft = after_provisional(self.payload, self.store, self.did, callee)
            if draft is None or self._commit(draft):
                return

    def answered(
        self,
        response: Message,
        socket: bytes,
        destination: bytes,
        contact: bytes = NOTHING,
        reached: bytes = NOTHING,
        flags: int = 0,
    ) -> None:
        """Record a 2xx to the INVITE that is forwarded upstream."""
        callee = Callee(response, socket, destination, contact, reached, flags)
        for _ in range(ATTEMPTS):
            revived = self.payload[AT_STATE] == DELETED
            draft = after_success(self.payload, self.store, self.did, callee, self.cancelled)
            if draft is None:
                return
            if self._commit(draft):
                if self.refused:
                    answer = (response, socket, destination, contact, reached, flags)
                    self.store.owe(partial(self.answered, *answer))
                elif self.payload[AT_STATE] == DELETED:
                    self._leave_all()
                elif revived:
                    self._join_again()
                return

    def acknowledged(self, to_success: bool = False) -> None:
        """Record the ACK for a 2xx.

        `to_success` means that a 2xx was certainly sent, even if this node has not seen it.
        """
        for _ in range(ATTEMPTS):
            leg = self.leg
            payload = self.payload
            if to_success and leg >= 0 and payload[leg + LEG_STATE] == EARLY:
                payload = answered_unheard(payload, self.store, leg, self.store.wall_ms)
            p = payload
            if leg < 0 or not TABLE[p[leg + LEG_STATE] * EVENTS + ACK]:
                return
            if payload is not self.payload and payload[leg + LEG_FLAGS] & LEG_HAS_BYE:
                # the BYE arrived first, through another node
                now_ms = self.store.wall_ms
                over = after_bye(payload, self.store, leg, True, 0, 200, now_ms, self.cancelled)
                if over is None:
                    return
                draft = over
            else:
                draft = drafted(payload)
                draft[leg + LEG_STATE] = CONFIRMED
                if TABLE[p[AT_STATE] * EVENTS + ACK]:
                    draft[AT_STATE] = CONFIRMED
                    put_u32(draft, AT_DUE, get_u32(draft, AT_TIMEOUT))
                    watch(draft, self.store)
            if self._commit(draft):
                if self.payload[AT_STATE] == DELETED:
                    self._leave_all()
                if self.refused:
                    self._come_again(partial(self.acknowledged, to_success))
                return

    def hung_up(self, cseq: int, status: int) -> bool:
        """Record the final response (408 on timeout) to either party's BYE with this CSeq.

        Return True if it ended the last dialog of the call.
        """
        for _ in range(ATTEMPTS):
            was_live = self.payload[AT_STATE] != DELETED
            draft = after_bye(
                self.payload,
                self.store,
                self.leg,
                self.from_caller,
                cseq,
                status,
                self.asked_ms or self.store.wall_ms,
                self.cancelled,
            )
            if draft is None:
                return False
            if self._commit(draft):
                if self.refused:
                    self._come_again(partial(self.hung_up, cseq, status))
                ended = was_live and self.payload[AT_STATE] == DELETED
                if ended:
                    self._leave_all()
                return ended
        return False

    def requested(self, request: Message) -> None:
        """Record the CSeq of an in-dialog request other than ACK or BYE."""
        for _ in range(ATTEMPTS):
            leg = self.leg
            if leg < 0:
                return
            at = leg + (LEG_CALLER_CSEQ if self.from_caller else LEG_CSEQ)
            if request.cseq <= get_u32(self.payload, at):
                return
            draft = drafted(self.payload)
            put_u32(draft, at, request.cseq)
            if self._commit(draft):
                return

    def refreshed(
        self, contact: bytes, reached: bytes, other_contact: bytes, other_reached: bytes
    ) -> None:
        """Update both remote targets after a 2xx to a re-INVITE or UPDATE (RFC 3261 §12.2).

        `contact` and `reached` belong to the party whose message this handle was looked up for. An
        empty contact, which this node has not seen, leaves that party's target unchanged.
        """
        for _ in range(ATTEMPTS):
            leg = self.leg
            if leg < 0:
                return
            payload = moved(self.payload, leg, self.from_caller, contact, reached)
            payload = moved(payload, leg, not self.from_caller, other_contact, other_reached)
            if payload is self.payload or self._commit(bytearray(payload)):
                return

    def sent_as(self, contact: bytes, from_uri: bytes, to_uri: bytes) -> None:
        """Store the Contact, From and To URIs of the forwarded INVITE; empty means unchanged."""
        for _ in range(ATTEMPTS):
            payload = as_sent(self.payload, contact, from_uri, to_uri)
            if payload is self.payload or self._commit(bytearray(payload)):
                return

    def failed(self, status: int) -> bool:
        """End the dialog after a final response of 300 or more; return True if it ended now."""
        reason = BY_CANCEL if self.cancelled else FAILED
        return self.end(FAILURE, reason, status)

    def keep(self) -> None:
        """Extend the setup deadline, so that the sweep does not assume that the worker died."""
        for _ in range(ATTEMPTS):
            p = self.payload
            if p[AT_STATE] > EARLY or is_fresh(self.payload, self.store):
                return
            draft = drafted(self.payload)
            put_u32(draft, AT_DUE, self.store.wall + self.store.rules.setup_seconds)
            if self._commit(draft):
                return

    # -- changes by timers, commands and the policy -------------------------------------------

    def end(self, event: int, reason: int, code: int, flags: int = 0) -> bool:
        """End all legs of the dialog; return True only if this call of the method ended it.

        `flags` are set in the record by the same commit.
        """
        for _ in range(ATTEMPTS):
            p = self.payload
            state = p[AT_STATE]
            if TABLE[state * EVENTS + event] != DELETED:
                return False
            draft = drafted(self.payload)
            if code:
                put_u16(draft, AT_END_CODE, code)
            put_u32(draft, AT_FLAGS, get_u32(p, AT_FLAGS) | flags)
            close(draft, self.store, reason, self.store.wall_ms, self.cancelled)
            if self._commit(draft):
                if self.refused:
                    self.store.owe(partial(self.end, event, reason, code, flags))
                if self.payload[AT_STATE] != DELETED:
                    return False
                self._count_end(event, state)
                self._leave_all()
                return True
        return False

    def change(self, edit: Callable[[DialogRecord], bool]) -> bool:
        """Apply an infrequent change by calling `edit` on the decoded record and committing it.

        If `edit` returns False, the record is left unchanged and False is returned.
        """
        for _ in range(ATTEMPTS):
            record = self.record()
            if not edit(record):
                return False
            if self._commit(bytearray(encode(record))):
                return True
        return False

    def tell(self, fields: Callable[[bytes], dict[bytes, bytes]]) -> None:
        """Update only extension fields, which is cheaper than `change`.

        `fields` returns the new values for the current encoded record.
        """
        for _ in range(ATTEMPTS):
            self.told = fields(self.payload) or None
            if self.told is None or self._commit(drafted(self.payload)):
                return

    def set_variable(self, name: bytes, value: bytes) -> bool:
        """Set a dialog variable; return False if it does not fit or the dialog is gone."""
        for _ in range(ATTEMPTS):
            variables = dict(pairs(string(self.payload, VARIABLES)))
            variables[name] = value
            if len(name) > 0xFF or sum(map(len, (*variables, *variables.values()))) > VARIABLE_ROOM:
                return False
            blob = listed(list(variables.items()))
            if len(blob) > DIALOG_VARIABLES_LISTED:
                return False
            if self._commit(bytearray(with_string(self.payload, VARIABLES, blob))):
                return variables[name] == self.variable(name)
        return False

    def join(self, name: bytes, value: bytes, limit: int) -> bool:
        """Add the dialog to a profile unless that already has `limit` members (0 = unlimited).

        The check is atomic across workers. Return True if the dialog is a member afterwards. If the
        worker dies right after joining, the sweep removes the member once the dialog has ended.
        """
        store = self.store
        key = store.profiles.key(name, value)
        mine = self.profiles()
        if (name, value) in mine:
            return True
        if len(mine) >= DIALOG_PROFILES or not self._enter(key, limit):
            return False
        for _ in range(ATTEMPTS):
            payload = self.payload
            if payload[AT_STATE] != DELETED:
                blob = string(payload, PROFILES) + listed([(name, value)])
                draft = bytearray(with_string(payload, PROFILES, blob))
                draft[AT_PROFILES] += 1
                if not self._commit(draft):
                    mine = self.profiles()
                    if (name, value) not in mine and len(mine) < DIALOG_PROFILES:
                        continue
                    # another process has added the membership or used the last entry
                    self._exit(key)
                    return (name, value) in mine
                if (name, value) in self.profiles():
                    return True
            break
        self._exit(key)
        return False

    def leave(self, name: bytes, value: bytes) -> bool:
        """Remove the dialog from a profile; return False if it was not a member."""
        key = self.store.profiles.key(name, value)
        for _ in range(ATTEMPTS):
            mine = self.profiles()
            if (name, value) not in mine:
                return False
            mine.remove((name, value))
            draft = bytearray(with_string(self.payload, PROFILES, listed(mine)))
            draft[AT_PROFILES] = len(mine)
            if self._commit(draft):
                self._exit(key)
                return True
        return False

    # -- internals ----------------------------------------------------------------------------

    def _commit(self, draft: bytearray) -> bool:
        """Commit a modified record; return False if the caller must retry on the reloaded one.

        Also return True if nothing can be done now: the record is gone, or the write failed and
        `refused` is set.
        """
        store = self.store
        is_awaited = self.stamp == AWAITED
        # A failed change is retried, in this case until the record should have been replicated.
        self.refused = is_awaited and store.wall_ms - self.asked_ms < AWAITED_MS
        if not is_awaited:
            if self.told is not None:
                draft = self._with_told(draft)
            payload = store.sealed(draft, version_of(self.payload))
            stamp = store.write(self.key, self.stamp, payload)
            if stamp > REFUSED:
                if store.watcher is not None and payload[AT_STATE] != self.payload[AT_STATE]:
                    store.watcher(self.key, self.payload[AT_STATE], payload)
                self.payload = payload
                self.stamp = stamp
                self.told = None
                return True
            if stamp:
                self.refused = True
                return True
        tag = leg_string(self.payload, self.leg, LEG_TAG) if self.leg >= 0 else NOTHING
        found, stamp = store.read(self.key)
        if found is None and not self.did:
            # The lookup was for a response, which does not show which party created the dialog.
            call_id, caller = self.key.split(b"\0")
            key = key_of(call_id, tag)
            found, stamp = store.read(key)
            if found is not None:
                self.key, tag, self.from_caller = key, caller, not self.from_caller
        if found is None or (self.did and did_text(found) != self.did):
            return True
        self.refused = False
        if self.leg >= 0:  # the leg may have moved, or be gone if the record is a tombstone
            leg = find_leg(found, tag)
            if leg < 0 and is_awaited and found[AT_STATE] != DELETED:
                # no other node has seen a response from this callee either
                leg = HEAD + found[AT_LEGS] * LEG
                cseq = get_u32(found, AT_INVITE_CSEQ)
                found = with_leg(found, EARLY, cseq, 0, tag, b"", b"", b"", b"", b"")
            if leg < 0:
                return True
            self.leg = leg
        self.payload = found
        self.stamp = stamp
        return False

    def _come_again(self, change: Callable[[], object]) -> None:
        if self.stamp == AWAITED:
            self.store.await_record(change)
        else:
            self.store.owe(change)

    def _with_told(self, draft: bytearray) -> bytearray:
        payload = bytes(draft)
        fields = dict(pairs(string(payload, LATER))) | (self.told or {})
        return bytearray(with_string(payload, LATER, listed(list(fields.items()))))

    def _count_end(self, event: int, state: int) -> None:
        if event == TIMEOUT:
            self.store.counters.add(EXPIRED_DIALOGS, 1)
        elif state <= EARLY:
            self.store.counters.add(FAILED_DIALOGS, 1)

    def _enter(self, key: bytes, limit: int) -> bool:
        store = self.store
        did = did_of(self.payload)
        try:
            hash32 = store.table.hash_of(self.key)
            if store.profiles.enter(key, did, hash32, limit, store.wall):
                return True
            store.counters.add(PROFILE_REFUSALS, 1)
        except TableFull:
            store.counters.add(PROFILES_FULL, 1)
        except ShmError as error:
            store.count(error)
        return False

    def _exit(self, key: bytes) -> None:
        try:
            self.store.profiles.leave(key, did_of(self.payload), self.store.wall)
        except ShmError as error:
            self.store.count(error)  # the sweep removes the member later

    def _leave_all(self) -> None:
        if self.payload[AT_PROFILES]:
            for name, value in self.profiles():
                self._exit(name + b"\0" + value)

    def _join_again(self) -> None:
        """Rejoin all profiles, ignoring their limits, after a late 2xx revived the dialog."""
        for name, value in self.profiles():
            self._enter(name + b"\0" + value, 0)


def make_dialog(store: DialogStore, key: bytes, payload: bytes, stamp: int) -> Dialog:
    """Return a `Dialog` handle for an encoded record."""
    made = Dialog.__new__(Dialog)
    made.store = store
    made.key = key
    made.payload = payload
    made.stamp = stamp
    made.did = did_text(payload)
    made.leg = -1
    made.from_caller = True
    made.cancelled = False
    made.asked_ms = 0
    made.refused = False
    made.told = None
    return made


VARIABLE_ROOM = DIALOG_VARIABLES_BYTES
