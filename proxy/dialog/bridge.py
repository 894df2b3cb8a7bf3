"""Bridge, transfer and parking state stored in a dialog record.

A call has two ends, the caller's and a callee's. An end is *vacant* once its party has left or been
transferred away. Two calls that each have a vacant end can be bridged: messages from the remaining
party of one call then go to the remaining party of the other.

These functions only modify a record; `Dialog` commits it.
"""

from __future__ import annotations

from dataclasses import dataclass, fields
from typing import Any, Final, NamedTuple, Self

from proxy.dialog.decoded import DialogRecord, Leg
from proxy.dialog.layout import AT_FLAGS, JOINT, LATER
from proxy.dialog.record import string
from proxy.dialog.states import DialogState
from proxy.shm.named_values import listed, pairs
from proxy.shm.words import get_u32

CALLER: Final = b"caller"
CALLEE: Final = b"callee"


class End(NamedTuple):
    """Reference to the caller's or the callee's end of the dialog with callee tag `tag`."""

    key: bytes
    did: bytes
    tag: bytes
    is_caller: bool

    @property
    def other(self) -> End:
        """The other party's end of the same dialog."""
        return self._replace(is_caller=not self.is_caller)


@dataclass(slots=True)
class Kept:
    """Base class for state stored as name/value pairs in a dialog record's extension field."""

    def encode(self) -> bytes:
        """Serialize the fields as name/value pairs, omitting empty ones."""
        found = []
        for each in fields(self):
            value = getattr(self, each.name)
            text = value if isinstance(value, bytes) else b"%d" % value
            if value:
                found.append((each.name.encode(), text))
        return listed(found)

    @classmethod
    def decode(cls, data: bytes) -> Self:
        """Parse serialized name/value pairs, ignoring fields added by later versions."""
        kinds = {each.name: each.type for each in fields(cls)}
        found: dict[str, Any] = {}
        for key, value in pairs(data):
            name = key.decode("ascii", "replace")
            if name in kinds:
                found[name] = value if kinds[name] == "bytes" else int(value)
        return cls(**found)


@dataclass(slots=True)
class Joint(Kept):
    """A call's vacant end, and the vacant end of the call that is bridged to it."""

    tag: bytes = b""  # callee tag of the dialog with the vacant end
    is_caller: int = 0  # 1 if the caller's end is the vacant one
    key: bytes = b""  # key of the bridged call; empty if there is none yet
    did: bytes = b""
    other_tag: bytes = b""
    other_is_caller: int = 0
    call: bytes = b""  # `DialogRecord.whole_did` of the bridged call
    asked_in: bytes = b""  # key of the call whose transfer involves this call

    @property
    def partner(self) -> End | None:
        """The vacant end of the bridged call, or None if no call is bridged."""
        if not self.key:
            return None
        return End(self.key, self.did, self.other_tag, bool(self.other_is_caller))


@dataclass(slots=True)
class Plan(Kept):
    """State of a transfer in progress, stored in the call in which it was requested."""

    step: bytes = b""
    refer: bytes = b""  # the REFER as received, or a synthetic one for a control command
    source: bytes = b""  # source of the REFER, as a sockaddr
    listener: int = 0
    number: int = 0  # CSeq of the REFER
    tag: bytes = b""  # callee tag of the REFER's dialog
    is_caller: int = 0  # 1 if the caller sent the REFER
    user: bytes = b""  # the billed user: name, realm and domain, separated by zero bytes
    cancels: int = 0  # cancel the new call if the transferor hangs up
    left: int = 0  # the transferor has hung up
    hung_up: int = 0  # the call is ending, but the BYE has no response yet
    silent: int = 0  # send no NOTIFY (RFC 4488)
    brief: int = 0  # send only the final NOTIFY
    dismisses: int = 0  # send BYE to the transferor at once
    outcome: bytes = b""  # why the transfer failed
    told: bytes = b""  # status code and reason phrase in the last NOTIFY
    told_as: int = 0  # CSeq of that NOTIFY
    offered: bytes = b""  # the transferee's SDP as offered to the transfer target
    said: bytes = b""  # the transferee's changed SDP, sent to the target in a re-INVITE
    agreed_as: int = 0  # CSeq of that re-INVITE
    asks: int = 0  # ask the transferee for an SDP offer
    target: bytes = b""  # the transfer target
    replaces: bytes = b""  # the target's dialog to replace (Replaces)
    new: bytes = b""  # key of the call to the target
    callee: bytes = b""  # callee tag in the call to the target
    is_known: int = 0  # attended transfer: the call to the target already existed
    open_callee: int = 0  # the transferor was the callee of that call
    offer: bytes = b""  # the target's SDP offer or answer
    acked_as: int = 0  # CSeq of the ACK to the target
    moved_as: int = 0  # CSeq of the re-INVITE to the transferee
    answer: bytes = b""  # the transferee's SDP answer, which is the body of the ACK
    tries: int = 0  # number of times started without an external REFER
    command: bytes = b""  # the control command that requested the transfer, if no party did
    then: bytes = b""  # the follow-up transfer, when connecting two parties that are in no call
    held: bytes = b""  # interim SDP answer sent to the transferee in an ACK
    held_as: int = 0  # CSeq of that ACK; 0 while the transferee's offer is unanswered
    music: bytes = b""  # URI of the music on hold source for the transferee
    waits: bytes = b""  # key of the transferee's music on hold call
    brought_as: int = 0  # CSeq of the re-INVITE that connected the transferee to the music
    asked_as: int = 0  # CSeq of the re-INVITE to the transferor who gets the transferee back
    returned_as: int = 0  # CSeq of the re-INVITE that returns the transferee
    held_off_as: int = 0  # CSeq of the re-INVITE that puts the transferor on hold meanwhile
    brought: bytes = b""  # the SDP offer that connected the transferee to the music
    renewed_as: int = 0  # CSeq of a re-INVITE that refreshes the transferee's session

    @property
    def newcomer(self) -> End:
        """The transfer target's end of its call."""
        return End(self.new, b"", self.callee, bool(self.open_callee))

    @property
    def has_both(self) -> bool:
        """True if neither the transferor nor the transferee has hung up."""
        return not self.left and not self.hung_up

    def has_new_caller(self, key: bytes) -> bool:
        """Return True if the caller of consultation call `key` is replaced and need only leave."""
        return self.step == JOINED and self.new == key and bool(self.is_caller)

    def leaver(self, key: bytes) -> End:
        """Return the transferor's end of call `key`, the call that stores this transfer."""
        return End(key, b"", self.tag, bool(self.is_caller))


@dataclass(slots=True)
class Parked(Kept):
    """State of a caller whose callee is this server or a music on hold source.

    The caller is either parked and waiting to be retrieved, or is retrieving a parked call.
    """

    tag: bytes = b""  # our To tag; empty if another UA is the callee
    place: bytes = b""  # the parking slot, as user@domain
    seconds: int = 0  # time until each recall
    until: int = 0
    back_to: bytes = b""  # URI to call on recall
    wanted: bytes = b""  # key of the parked call that this caller retrieves
    offer: bytes = b""  # the caller's SDP offer, if it has already been sent an answer
    told: bytes = b""  # the SDP answer sent to the caller


# Transfer steps, in order. `OFFERING` is the step of the call whose party is asked for an offer.
OFFERING: Final = b"offering"
STARTING: Final = b"starting"  # the transferee has yet to be called
CALLING: Final = b"calling"
ASKING: Final = b"asking"  # waiting for the offer of an already consulted target
MOVING: Final = b"moving"
AGREEING: Final = b"agreeing"  # the target is sent the transferee's changed SDP
JOINING: Final = b"joining"  # both have accepted; the records are being updated
JOINED: Final = b"joined"
FAILED: Final = b"failed"


def is_joint(payload: bytes) -> bool:
    """Return True if an encoded record has bridge, transfer or parking state."""
    return get_u32(payload, AT_FLAGS) & JOINT != 0


def later_field(payload: bytes, name: bytes) -> bytes:
    """Return an extension field of an encoded dialog record, or empty bytes."""
    return dict(pairs(string(payload, LATER))).get(name, b"")


def joint_in(payload: bytes) -> Joint | None:
    """Return the bridge state of an encoded record, or None if neither end is vacant."""
    found = later_field(payload, b"joined")
    return Joint.decode(found) if found else None


def plan_in(payload: bytes) -> Plan | None:
    """Return the transfer in progress in an encoded record, or None."""
    found = later_field(payload, b"plan")
    return Plan.decode(found) if found else None


def parked_in(payload: bytes) -> Parked | None:
    """Return the parking state of an encoded record, or None if it has none."""
    found = later_field(payload, b"parked")
    return Parked.decode(found) if found else None


def is_own_leg(record: DialogRecord, leg: Leg) -> bool:
    """Return True if this server itself is the callee of `leg`."""
    return bool(record.parked) and Parked.decode(record.parked).tag == leg.tag


def open_end(record: DialogRecord) -> bool | None:
    """Return True if the caller's end is vacant, False if the callee's, None if neither."""
    return bool(Joint.decode(record.joined).is_caller) if record.joined else None


def is_there(record: DialogRecord, to_caller: bool) -> bool:
    """Return True if the caller (`to_caller`) or else the callee is still in the call."""
    return open_end(record) is not to_caller


def keep_plan(record: DialogRecord, plan: Plan | None) -> None:
    """Store the transfer state in a record; None clears it."""
    record.plan = b"" if plan is None else plan.encode()
    mark(record)


def leave_open(
    record: DialogRecord,
    end: End,
    partner: End | None = None,
    call: bytes = b"",
    asked_in: bytes = b"",
) -> None:
    """Mark one end of a call as vacant and bridge it to `partner`, if given.

    `call` is the CDR ID of the partner call, or of the call that was bridged last.
    """
    joint = Joint(end.tag, int(end.is_caller), call=call, asked_in=asked_in)
    if partner is not None:
        joint.key, joint.did, joint.other_tag = partner.key, partner.did, partner.tag
        joint.other_is_caller = int(partner.is_caller)
    record.joined = joint.encode()
    mark(record)


def mark(record: DialogRecord) -> None:
    """Set the `JOINT` flag if the record has bridge, transfer or parking state, else clear it."""
    record.flags &= ~JOINT
    if record.joined or record.plan or record.parked:
        record.flags |= JOINT


def confirm(leg: Leg, record: DialogRecord) -> None:
    """Mark a callee leg and its dialog as confirmed when the ACK is sent."""
    leg.state = DialogState.CONFIRMED
    record.state = DialogState.CONFIRMED


def names_shown(record: DialogRecord, callee: Leg, to_caller: bool) -> tuple[bytes, bytes]:
    """Return the From and To values for a request to one party, as that party knows them."""
    if to_caller:
        return shown(record.to_uri, callee.tag), shown(record.from_uri, record.caller.tag)
    caller = record.mangled_from_uri or record.from_uri
    return shown(caller, record.caller.tag), shown(
        record.mangled_to_uri or record.to_uri, callee.tag
    )


def shown(uri: bytes, tag: bytes) -> bytes:
    """Format a URI and a tag as a From or To header value."""
    return b"<%b>;tag=%b" % (uri, tag)


# -- CSeq numbers ---------------------------------------------------------------------------------


def heard(leg: Leg, from_caller: bool) -> int:
    """Return the last CSeq received from the caller or the callee, before any shift."""
    return leg.caller_cseq if from_caller else leg.cseq


def last_sent(leg: Leg, to_caller: bool) -> int:
    """Return the highest CSeq sent to one party, whether forwarded or locally generated."""
    last, generated, since = leg.caller_cseq, leg.generated, leg.since
    if to_caller:
        last, generated, since = leg.cseq, leg.caller_generated, leg.caller_since
    return generated + max(last - since, 0) if generated else last


def count_from(leg: Leg, to_caller: bool, last: int, since: int) -> None:
    """Rebase the CSeq shift towards one party for a new peer whose last CSeq is `since`.

    `last` is the highest CSeq that the party has seen. Numbers may be skipped but never shifted
    down, because the record stores the shift unsigned.
    """
    last = max(last, since)
    if to_caller:
        leg.cseq = leg.caller_since = since
        leg.caller_generated, leg.caller_before = last, 0
    else:
        leg.caller_cseq = leg.since = since
        leg.generated, leg.before = last, 0
