"""The dialogs of one INVITE, as whoever works on them holds them: the record and its stamp.

Each method makes one change by one commit. When another process was faster, the record is read anew
and the change made to that; what a change comes to is decided by the table in states.py.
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
ATTEMPTS = 8  # commits lost in a row to other processes
UNTOLD = 0xFFFFFFFFFFFFFFFF  # in the place of a stamp: another node has yet to tell of the call
AWAITED = UNTOLD  # for what is compiled
AWAITED_MS = 30_000  # the link between the nodes may be broken for a moment


@cython.freelist(64)
@cython.cclass
class Dialog:
    """A record as it was read last; `leg` and `from_caller` say whose message it was found for."""

    store: DialogStore
    key: bytes
    payload: bytes
    stamp: int
    did: bytes  # as it travels in Record-Route
    leg: int  # where the header of the callee's leg is in the record, -1 when that is open
    from_caller: bool
    cancelled: bool  # a CANCEL came for its INVITE
    asked_ms: int  # when the BYE came that this was found for; 0: nobody here has seen it
    refused: bool  # the last change could not be committed
    told: dict[bytes, bytes] | None  # later fields that the next commit takes along

    # -- asking -------------------------------------------------------------------------------

    @property
    def state(self) -> int:
        """1 to 5, as in states.py."""
        p = self.payload
        return p[AT_STATE]

    @property
    def is_live(self) -> bool:
        """Whether it has not ended."""
        return self.state != DELETED

    @property
    def call_id(self) -> bytes:
        """The Call-ID."""
        return self.key.split(b"\0", 2)[0]

    def record(self) -> DialogRecord:
        """Everything there is to know, as it was read last."""
        return decode(self.key, self.payload)

    def variable(self, name: bytes) -> bytes | None:
        """What the policy has stored under a name."""
        return dict(pairs(string(self.payload, VARIABLES))).get(name)

    def profiles(self) -> list[tuple[bytes, bytes]]:
        """The profiles it is in, with their values."""
        return pairs(string(self.payload, PROFILES))

    # -- what messages do to it ---------------------------------------------------------------

    def provisional(
        self,
        response: Message,
        socket: bytes,
        destination: bytes,
        contact: bytes = NOTHING,
        reached: bytes = NOTHING,
        flags: int = 0,
    ) -> None:
        """A 1xx other than 100 goes upstream; the callee was called at `destination` from `socket`.

        `contact` is its Contact as it goes upstream, if that is not as it came; `reached` where it
        is in truth, if not there; `flags` are those of its leg.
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
        """A 2xx to the INVITE goes upstream."""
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
        """The ACK of a 2xx goes to the callee; `to_success`: it is certain that there was one."""
        for _ in range(ATTEMPTS):
            leg = self.leg
            payload = self.payload
            if to_success and leg >= 0 and payload[leg + LEG_STATE] == EARLY:
                payload = answered_unheard(payload, self.store, leg, self.store.wall_ms)
            p = payload
            if leg < 0 or not TABLE[p[leg + LEG_STATE] * EVENTS + ACK]:
                return
            if payload is not self.payload and payload[leg + LEG_FLAGS] & LEG_HAS_BYE:
                # by another node the BYE was faster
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
        """The BYE with this CSeq, from either side, has its final response, 408 if there is none.

        True if that has ended the last of the dialogs.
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
        """Any other request goes on inside the dialog: what its CSeq says is remembered."""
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
        """A 2xx to a re-INVITE or UPDATE: both sides may have moved (RFC 3261 §12.2).

        First the one whose message this was found for. One whose contact is empty, because nobody
        here has seen it, stays where it was.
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
        """What the INVITE went on with that is not as it came; empty: that is."""
        for _ in range(ATTEMPTS):
            payload = as_sent(self.payload, contact, from_uri, to_uri)
            if payload is self.payload or self._commit(bytearray(payload)):
                return

    def failed(self, status: int) -> bool:
        """A final response of 300 or more goes upstream."""
        reason = BY_CANCEL if self.cancelled else FAILED
        return self.end(FAILURE, reason, status)

    def keep(self) -> None:
        """The INVITE is still being worked on: nobody need think that its worker died."""
        for _ in range(ATTEMPTS):
            p = self.payload
            if p[AT_STATE] > EARLY or is_fresh(self.payload, self.store):
                return
            draft = drafted(self.payload)
            put_u32(draft, AT_DUE, self.store.wall + self.store.rules.setup_seconds)
            if self._commit(draft):
                return

    # -- what others do to it -----------------------------------------------------------------

    def end(self, event: int, reason: int, code: int, flags: int = 0) -> bool:
        """End all of it; True for the one who did, False for whoever comes too late.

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
        """Any rare change: `edit` alters the record, or returns False to leave it as it is."""
        for _ in range(ATTEMPTS):
            record = self.record()
            if not edit(record):
                return False
            if self._commit(bytearray(encode(record))):
                return True
        return False

    def tell(self, fields: Callable[[bytes], dict[bytes, bytes]]) -> None:
        """Change later fields alone, which is cheaper: `fields` gives them for a record."""
        for _ in range(ATTEMPTS):
            self.told = fields(self.payload) or None
            if self.told is None or self._commit(drafted(self.payload)):
                return

    def set_variable(self, name: bytes, value: bytes) -> bool:
        """Store a value under a name; False if there is no room for it, or the dialog has gone."""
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
        """Enter a profile unless it has `limit` members (0: any number); one step for all workers.

        True also when it is in it already. Whoever dies right after it leaves a member that the
        sweep removes once the dialog has ended.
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
                    self._exit(key)  # whoever was faster has made it a member, or left no room
                    return (name, value) in mine
                if (name, value) in self.profiles():
                    return True
            break
        self._exit(key)
        return False

    def leave(self, name: bytes, value: bytes) -> bool:
        """Leave a profile; False if it was not in it."""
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

    # -- inside -------------------------------------------------------------------------------

    def _commit(self, draft: bytearray) -> bool:
        """Write a draft; False: the record was another one, which is now ours, so try again.

        True also when nothing can be done now: the record is gone, or the table has `refused`.
        """
        store = self.store
        is_awaited = self.stamp == AWAITED
        # whoever is refused comes again, here until the other node must have told of the call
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
            # awaited because of a response, which does not say which side has set up the call
            call_id, caller = self.key.split(b"\0")
            key = key_of(call_id, tag)
            found, stamp = store.read(key)
            if found is not None:
                self.key, tag, self.from_caller = key, caller, not self.from_caller
        if found is None or (self.did and did_text(found) != self.did):
            return True
        self.refused = False
        if self.leg >= 0:  # it may stand elsewhere now, and nowhere once the call is buried
            leg = find_leg(found, tag)
            if leg < 0 and is_awaited and found[AT_STATE] != DELETED:
                # nor has anybody else seen an answer of this callee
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
            self.store.count(error)  # the sweep will see to it

    def _leave_all(self) -> None:
        if self.payload[AT_PROFILES]:
            for name, value in self.profiles():
                self._exit(name + b"\0" + value)

    def _join_again(self) -> None:
        """It lives after all: no limit can keep out a call that is there."""
        for name, value in self.profiles():
            self._enter(name + b"\0" + value, 0)


def make_dialog(store: DialogStore, key: bytes, payload: bytes, stamp: int) -> Dialog:
    """The handle of a record."""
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
