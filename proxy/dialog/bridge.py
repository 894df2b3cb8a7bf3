"""What a call's record says of its ends: which is open, for somebody has been moved or has left.

A call has two ends, that of the caller and that of a callee. Where nobody is at an end any more,
the open end of another call can take its place: both calls are joined, and whatever one side says
goes to the other side of the other call (proxy/features/b2bua).

Everything here changes a record and nothing else; who commits it stands in dialog.py.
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
    """One end of a call: the caller's or the callee's, in the dialog with a callee's tag."""

    key: bytes
    did: bytes
    tag: bytes
    is_caller: bool

    @property
    def other(self) -> End:
        """The other end of the same dialog."""
        return self._replace(is_caller=not self.is_caller)


@dataclass(slots=True)
class Kept:
    """What stands in a later field of a record as a list of names and values."""

    def encode(self) -> bytes:
        """It as the record keeps it; what is empty is left out."""
        found = []
        for each in fields(self):
            value = getattr(self, each.name)
            text = value if isinstance(value, bytes) else b"%d" % value
            if value:
                found.append((each.name.encode(), text))
        return listed(found)

    @classmethod
    def decode(cls, data: bytes) -> Self:
        """The reverse. What later versions have added is passed over."""
        kinds = {each.name: each.type for each in fields(cls)}
        found: dict[str, Any] = {}
        for key, value in pairs(data):
            name = key.decode("ascii", "replace")
            if name in kinds:
                found[name] = value if kinds[name] == "bytes" else int(value)
        return cls(**found)


@dataclass(slots=True)
class Joint(Kept):
    """The open end of a call, and the open end of another that stands in its place."""

    tag: bytes = b""  # of the callee of the dialog whose end is open
    is_caller: int = 0  # whose end that is
    key: bytes = b""  # the other call; empty: there is none, or not yet
    did: bytes = b""
    other_tag: bytes = b""
    other_is_caller: int = 0
    call: bytes = b""  # the other one's `whole_did`
    asked_in: bytes = b""  # the key of the call in whose plan this one stands

    @property
    def partner(self) -> End | None:
        """The open end of the other call."""
        if not self.key:
            return None
        return End(self.key, self.did, self.other_tag, bool(self.other_is_caller))


@dataclass(slots=True)
class Plan(Kept):
    """A transfer that is under way, in the record of the call in which it was asked for."""

    step: bytes = b""
    refer: bytes = b""  # the REFER as it came, or what stands for it if a command wants this,
    source: bytes = b""  # from where: a sockaddr
    listener: int = 0
    number: int = 0  # its CSeq
    tag: bytes = b""  # of the callee of its dialog
    is_caller: int = 0  # whether the caller has sent it
    user: bytes = b""  # at whose expense: name, realm and domain, with zero bytes between
    cancels: int = 0  # the new call ends when who has asked for it hangs up
    left: int = 0  # who has asked for it has hung up
    hung_up: int = 0  # the call ends, but that BYE has yet to be answered
    silent: int = 0  # nobody wants to hear how it goes (RFC 4488)
    brief: int = 0  # but for the end
    dismisses: int = 0  # who has asked for it gets a BYE at once
    outcome: bytes = b""  # why it has failed
    told: bytes = b""  # what was said last of how it goes: status and reason
    told_as: int = 0  # the CSeq of that NOTIFY
    offered: bytes = b""  # what the new party was told of who is moved, in an offer (offering.py)
    said: bytes = b""  # what who is moved says instead, in a re-INVITE to the new party
    agreed_as: int = 0  # with this CSeq
    asks: int = 0  # who is moved is asked for an offer
    target: bytes = b""  # who is called,
    replaces: bytes = b""  # and in place of which call of his
    new: bytes = b""  # the key of the new call
    callee: bytes = b""  # the tag of who has answered it
    is_known: int = 0  # there was that call before: who transfers has asked its other side
    open_callee: int = 0  # who transfers was called in it
    offer: bytes = b""  # what that side offers, or has answered to an offer
    acked_as: int = 0  # the CSeq of his ACK
    moved_as: int = 0  # the CSeq of the re-INVITE to who is moved
    answer: bytes = b""  # what that side has said to it: the body of the ACK
    tries: int = 0  # how often it has been begun without a REFER from outside
    command: bytes = b""  # that wants it; nobody in the call has asked for it, then
    then: bytes = b""  # the plan that follows, if two are to be connected who are in no call
    held: bytes = b""  # what who is moved got as an answer until then, in an ACK
    held_as: int = 0  # with this CSeq; without it his offer is open
    music: bytes = b""  # a URI: where who is moved waits (interlude.py),
    waits: bytes = b""  # and the key of his call there
    brought_as: int = 0  # the CSeq of the re-INVITE that has brought him there,
    asked_as: int = 0  # of that to who gets him back,
    returned_as: int = 0  # and of the one by which he is given back
    held_off_as: int = 0  # and of that which puts the former on hold meanwhile
    brought: bytes = b""  # the offer by which who is moved has been brought where he waits
    renewed_as: int = 0  # the CSeq of a re-INVITE that refreshes his session (renewal.py)

    @property
    def newcomer(self) -> End:
        """The new party, in its call."""
        return End(self.new, b"", self.callee, bool(self.open_callee))

    @property
    def has_both(self) -> bool:
        """Whether both who have talked until now are still there."""
        return not self.left and not self.hung_up

    def has_new_caller(self, key: bytes) -> bool:
        """Whether the caller of a consultation `key` has been replaced, and only has to leave."""
        return self.step == JOINED and self.new == key and bool(self.is_caller)

    def leaver(self, key: bytes) -> End:
        """Who has asked for it, in the call `key` which has the plan."""
        return End(key, b"", self.tag, bool(self.is_caller))


@dataclass(slots=True)
class Parked(Kept):
    """The caller waits (routing/joints/parking.py), and the callee is this server or plays to him.

    Either for somebody who fetches him, or for who is at a place, whom he fetches.
    """

    tag: bytes = b""  # ours; empty: the callee is somebody else
    place: bytes = b""  # user@domain
    seconds: int = 0  # how long he waits there at a time
    until: int = 0
    back_to: bytes = b""  # a URI: who is called then
    wanted: bytes = b""  # the key of the call whose caller he fetches
    offer: bytes = b""  # what he offers, if he has been told where that one is,
    told: bytes = b""  # and how


# The steps of a plan, in their order. OFFERING is that of the call whose side is asked.
OFFERING: Final = b"offering"
STARTING: Final = b"starting"  # who is to be moved has yet to be called
CALLING: Final = b"calling"
ASKING: Final = b"asking"  # an offer of who has been asked before
MOVING: Final = b"moving"
AGREEING: Final = b"agreeing"  # the new party hears what who is moved has said instead
JOINING: Final = b"joining"  # both have said yes; their records are being changed
JOINED: Final = b"joined"
FAILED: Final = b"failed"


def is_joint(payload: bytes) -> bool:
    """Whether there is more to know of the ends of a call."""
    return get_u32(payload, AT_FLAGS) & JOINT != 0


def later_field(payload: bytes, name: bytes) -> bytes:
    """A later field of a record that is not taken apart."""
    return dict(pairs(string(payload, LATER))).get(name, b"")


def joint_in(payload: bytes) -> Joint | None:
    """The open end of a call; None: somebody is at both."""
    found = later_field(payload, b"joined")
    return Joint.decode(found) if found else None


def plan_in(payload: bytes) -> Plan | None:
    """The transfer that is under way."""
    found = later_field(payload, b"plan")
    return Plan.decode(found) if found else None


def parked_in(payload: bytes) -> Parked | None:
    """What the caller waits for whose callee we are; None: there is somebody else."""
    found = later_field(payload, b"parked")
    return Parked.decode(found) if found else None


def is_own_leg(record: DialogRecord, leg: Leg) -> bool:
    """Whether we are a callee ourselves."""
    return bool(record.parked) and Parked.decode(record.parked).tag == leg.tag


def open_end(record: DialogRecord) -> bool | None:
    """Whether it is the caller's end that nobody is at; None: somebody is at both."""
    return bool(Joint.decode(record.joined).is_caller) if record.joined else None


def is_there(record: DialogRecord, to_caller: bool) -> bool:
    """Whether anybody is at an end of a call."""
    return open_end(record) is not to_caller


def keep_plan(record: DialogRecord, plan: Plan | None) -> None:
    """Note how far a transfer has come; None: it is over."""
    record.plan = b"" if plan is None else plan.encode()
    mark(record)


def leave_open(
    record: DialogRecord,
    end: End,
    partner: End | None = None,
    call: bytes = b"",
    asked_in: bytes = b"",
) -> None:
    """Nobody is at this end any more; that of another call is in its place, if there is one.

    `call` is that one as call records name it, or who was there last.
    """
    joint = Joint(end.tag, int(end.is_caller), call=call, asked_in=asked_in)
    if partner is not None:
        joint.key, joint.did, joint.other_tag = partner.key, partner.did, partner.tag
        joint.other_is_caller = int(partner.is_caller)
    record.joined = joint.encode()
    mark(record)


def mark(record: DialogRecord) -> None:
    """Let the flag say whether there is a plan or an open end, or we are at one ourselves."""
    record.flags &= ~JOINT
    if record.joined or record.plan or record.parked:
        record.flags |= JOINT


def confirm(leg: Leg, record: DialogRecord) -> None:
    """The ACK of a callee goes out."""
    leg.state = DialogState.CONFIRMED
    record.state = DialogState.CONFIRMED


def names_shown(record: DialogRecord, callee: Leg, to_caller: bool) -> tuple[bytes, bytes]:
    """From and To of a request to one side, as it has seen them before."""
    if to_caller:
        return shown(record.to_uri, callee.tag), shown(record.from_uri, record.caller.tag)
    caller = record.mangled_from_uri or record.from_uri
    return shown(caller, record.caller.tag), shown(
        record.mangled_to_uri or record.to_uri, callee.tag
    )


def shown(uri: bytes, tag: bytes) -> bytes:
    """A URI with its tag."""
    return b"<%b>;tag=%b" % (uri, tag)


# -- numbers --------------------------------------------------------------------------------------


def heard(leg: Leg, from_caller: bool) -> int:
    """The last CSeq that a side has sent, as it came."""
    return leg.caller_cseq if from_caller else leg.cseq


def last_sent(leg: Leg, to_caller: bool) -> int:
    """The highest CSeq that a side has seen, from the other one or from us in its name."""
    last, generated, since = leg.caller_cseq, leg.generated, leg.since
    if to_caller:
        last, generated, since = leg.cseq, leg.caller_generated, leg.caller_since
    return generated + max(last - since, 0) if generated else last


def count_from(leg: Leg, to_caller: bool, last: int, since: int) -> None:
    """From here on another one speaks to this side, who has counted up to `since` so far.

    A number may leave others out, but never be shifted down: the record has no room for a sign.
    """
    last = max(last, since)
    if to_caller:
        leg.cseq = leg.caller_since = since
        leg.caller_generated, leg.caller_before = last, 0
    else:
        leg.caller_cseq = leg.since = since
        leg.generated, leg.before = last, 0
