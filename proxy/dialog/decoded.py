"""A dialog's record as objects: for commands, call detail records, replication and rare changes.

The two dataclasses are the list of what is known of a call. A field of one of them is stored,
merged, written to the database and told to other nodes without a further line anywhere. `number`
and `text` have their places in the first version's layout; what came later is `later`, by name.
"""

from __future__ import annotations

from collections.abc import Callable
from dataclasses import dataclass, field, fields
from hashlib import blake2b
from typing import Any, Final

from proxy.dialog import layout as at
from proxy.dialog.record import is_sound, leg_string, string
from proxy.dialog.states import END_WORDS, DialogState, EndReason
from proxy.errors import CorruptRecord
from proxy.shm.named_values import Pairs, listed, pairs
from proxy.shm.opensips_hash import opensips_hash
from proxy.shm.words import put_u16, put_u32


def number(where: int, size: int, default: int = 0) -> Any:
    """A field of so many bytes at `where` in its header."""
    return field(default=default, metadata={"number": slice(where, where + size)})


def text(index: int) -> Any:
    """A field that is a string, by its place among them."""
    return field(default=b"", metadata={"text": index})


def later(name: bytes) -> Any:
    """A string that the layout has no place for. Versions that do not know it keep it."""
    return field(default=b"", metadata={"later": name})


@dataclass(slots=True)
class Leg:
    """One side of a dialog. The caller's numbers towards a callee are with that callee."""

    tag: bytes = text(at.LEG_TAG)
    contact: bytes = text(at.LEG_CONTACT)  # remote target (RFC 3261 §12.1)
    routes: bytes = text(at.LEG_ROUTES)  # Route values to it, in sending order, ours left out
    socket: bytes = text(at.LEG_SOCKET)  # our listener on its side
    state: int = number(at.LEG_STATE, 1, DialogState.UNCONFIRMED)
    flags: int = number(at.LEG_FLAGS, 1)
    cseq: int = number(at.LEG_CSEQ, 4)  # last CSeq it sent, 0 none
    caller_cseq: int = number(at.LEG_CALLER_CSEQ, 4)  # last CSeq the caller sent to it
    generated: int = number(at.LEG_GENERATED, 4)  # last CSeq we made towards it
    # last CSeq we made towards the caller in its name
    caller_generated: int = number(at.LEG_CALLER_GENERATED, 4)
    answered_ms: int = number(at.LEG_ANSWERED, 8)
    ended_ms: int = number(at.LEG_ENDED, 8)
    end_reason: int = number(at.LEG_END_REASON, 2, EndReason.NONE)
    end_code: int = number(at.LEG_END_CODE, 2)
    since: int = number(at.LEG_SINCE, 4)  # caller_cseq when `generated` was made
    # how far CSeqs of the caller up to `since` are shifted (numbering.py)
    before: int = number(at.LEG_BEFORE, 4)
    caller_since: int = number(at.LEG_CALLER_SINCE, 4)  # cseq when `caller_generated` was made
    caller_before: int = number(at.LEG_CALLER_BEFORE, 4)
    destination: bytes = text(at.LEG_DESTINATION)  # the address that it was called at
    reached: bytes = text(at.LEG_REACHED)  # where it is, if not where its contact says
    sdp: bytes = text(at.LEG_SDP)  # the last it sent, if anything may need it
    unknown: Pairs = field(default_factory=list)  # what only later versions understand

    @property
    def is_confirmed(self) -> bool:
        """Whether it has answered and nobody has hung up."""
        return self.state in (DialogState.CONFIRMED_NA, DialogState.CONFIRMED)


@dataclass(slots=True)
class DialogRecord:
    """Everything known of the dialogs of one INVITE."""

    key: bytes
    node: int = number(at.AT_NODE, 2)
    epoch: int = number(at.AT_EPOCH, 4)
    counter: int = number(at.AT_DID, 8)
    state: int = number(at.AT_STATE, 1, DialogState.UNCONFIRMED)
    version: int = number(at.AT_VERSION, 8)
    owner: int = number(at.AT_OWNER, 2)
    created_ms: int = number(at.AT_CREATED, 8)
    answered_ms: int = number(at.AT_ANSWERED, 8)
    ended_ms: int = number(at.AT_ENDED, 8)
    timeout_at: int = number(at.AT_TIMEOUT, 4)
    lifetime: int = number(at.AT_LIFETIME, 4)
    due: int = number(at.AT_DUE, 4)
    flags: int = number(at.AT_FLAGS, 4)
    user_flags: int = number(at.AT_USER_FLAGS, 4)
    branch: int = number(at.AT_BRANCH, 4)  # a hash of that of the INVITE
    invite_cseq: int = number(at.AT_INVITE_CSEQ, 4)
    end_reason: int = number(at.AT_END_REASON, 2, EndReason.NONE)
    end_code: int = number(at.AT_END_CODE, 2)
    from_uri: bytes = text(at.FROM_URI)
    to_uri: bytes = text(at.TO_URI)
    sharing_tag: bytes = text(at.SHARING_TAG)
    source: bytes = text(at.SOURCE)  # the address that the INVITE came from
    mangled_from_uri: bytes = text(at.MANGLED_FROM)  # as they were sent on, if not as they came
    mangled_to_uri: bytes = text(at.MANGLED_TO)
    media: bytes = later(b"media")  # what its media engine has been told (proxy/features/media)
    heard: bytes = later(b"heard")  # JSON: how much media each side has sent, once it has ended
    variables: dict[bytes, bytes] = field(default_factory=dict)
    profiles: Pairs = field(default_factory=list)
    gateways: bytes = later(b"gateways")  # that were tried, by their names
    sent_number: bytes = later(b"number")  # as it went out, if not to a registered phone
    refuser: bytes = later(b"refuser")  # who has said no (proxy/core/reject_reasons.py)
    phrase: bytes = later(b"phrase")  # in whose words
    hidden_account: bytes = later(b"account")  # user@domain of the caller, if From does not say it
    forwarded_by: bytes = later(b"forwarded_by")  # user@domain of whose phone has sent it elsewhere
    hidden: bytes = later(b"hidden")  # what its sides do not see of each other (hidden.py)
    callee_call_id: bytes = later(b"call_id")  # by which callees know it, if by another
    timers: bytes = later(b"timers")  # of its sides' sessions with us (session_timers.py)
    asked: bytes = later(b"asked")  # the last INVITE within it, if we stand between (offers.py)
    transferred_by: bytes = later(b"transferred_by")  # user@domain of whose REFER it is
    joined: bytes = later(b"joined")  # which of its ends is open (joint.py), and in whose place
    plan: bytes = later(b"plan")  # a transfer that is under way, and how far
    parked: bytes = later(b"parked")  # the caller waits, and nobody but we is the callee
    answered_by: bytes = later(b"answered_by")  # AoR of the binding that answered, if not To's
    caller: Leg = field(default_factory=Leg)
    callees: list[Leg] = field(default_factory=list)
    unknown: Pairs = field(default_factory=list)  # what only later versions understand

    @property
    def call_id(self) -> bytes:
        """The Call-ID."""
        return self.key.split(b"\0", 2)[0]

    @property
    def did(self) -> str:
        """The id that travels in Record-Route."""
        return did_words(self.node, self.epoch, self.counter)

    @property
    def whole_did(self) -> str:
        """One that no other call ever has: a did in OpenSIPS' form may come again after years."""
        return f"{self.node:x}.{self.epoch:x}.{self.counter:x}"

    @property
    def db_id(self) -> int:
        """OpenSIPS' `dlg_id`, which stays with the dialog: what it sorts by, and 32 bits.

        Beyond its table OpenSIPS crashes, so a did of 0.1.0 goes by the size that is the default.
        """
        if self.counter & at.AS_OPENSIPS:
            return self.counter ^ at.AS_OPENSIPS
        low = blake2b(self.did.encode(), digest_size=4).digest()
        return (opensips_hash(self.call_id) & 0xFFF) << 32 | int.from_bytes(low, "big") >> 1

    @property
    def end_words(self) -> str:
        """Why it ended, in OpenSIPS' words."""
        return END_WORDS[EndReason(self.end_reason)]

    def callee(self, tag: bytes) -> Leg | None:
        """The leg of one callee."""
        return next((leg for leg in self.callees if leg.tag == tag), None)


def did_words(node: int, epoch: int, counter: int) -> str:
    """The text of a did (record.did_text makes the same of a payload)."""
    if not counter & at.AS_OPENSIPS:
        return f"{node:x}.{epoch:x}.{counter:x}"
    theirs = counter ^ at.AS_OPENSIPS
    return f"{theirs >> 32:x}"[::-1] + "." + f"{theirs & 0xFFFF_FFFF:x}"[::-1]


class Form:
    """How the fields of a dataclass stand in bytes: a header, and strings behind it."""

    def __init__(self, kind: type[Any], strings: int) -> None:
        said = [(each.name, each.metadata) for each in fields(kind)]
        self.numbers: dict[str, slice] = {n: how["number"] for n, how in said if "number" in how}
        self.texts: dict[str, int] = {n: how["text"] for n, how in said if "text" in how}
        self.later: dict[bytes, str] = {how["later"]: n for n, how in said if "later" in how}
        self.strings = strings  # the last of them has what came later

    def read(self, header: bytes, text_at: Callable[[int], bytes]) -> dict[str, Any]:
        """The fields by their names; `text_at` gives a string by its place."""
        found: dict[str, Any] = {
            name: int.from_bytes(header[where], "little") for name, where in self.numbers.items()
        }
        for name, index in self.texts.items():
            found[name] = text_at(index)
        if rest := pairs(text_at(self.strings - 1)):
            found["unknown"] = [(key, value) for key, value in rest if key not in self.later]
            found |= {self.later[key]: value for key, value in rest if key in self.later}
        return found

    def write(self, header: bytearray, record: Any) -> list[bytes]:
        """Put the numbers into the header; the strings in their order."""
        for name, where in self.numbers.items():
            header[where] = getattr(record, name).to_bytes(where.stop - where.start, "little")
        strings = [b""] * self.strings
        for name, index in self.texts.items():
            strings[index] = getattr(record, name)
        known = [(key, getattr(record, name)) for key, name in self.later.items()]
        strings[-1] = listed([(key, value) for key, value in known if value] + record.unknown)
        return strings


CALL: Final = Form(DialogRecord, at.STRINGS)
LEG: Final = Form(Leg, at.LEG_STRINGS)
CALLER: Final = {  # its strings are among those of the call
    "contact": at.CONTACT,
    "routes": at.ROUTES,
    "socket": at.SOCKET,
    "sdp": at.SDP,
    "reached": at.REACHED,
}


def decode(key: bytes, payload: bytes) -> DialogRecord:
    """The record as objects; CorruptRecord when it is not sound."""
    if not is_sound(payload):
        raise CorruptRecord(f"a dialog record of {len(payload)} bytes is not sound")
    p = payload
    caller = Leg([*key.split(b"\0", 2), b""][1], state=p[at.AT_STATE])
    for name, index in CALLER.items():
        setattr(caller, name, string(p, index))
    return DialogRecord(
        key=key,
        variables=dict(pairs(string(p, at.VARIABLES))),
        profiles=pairs(string(p, at.PROFILES)),
        caller=caller,
        callees=[_decode_leg(p, at.HEAD + index * at.LEG) for index in range(p[at.AT_LEGS])],
        **CALL.read(p, lambda index: string(p, index)),
    )


def _decode_leg(p: bytes, leg: int) -> Leg:
    return Leg(**LEG.read(p[leg : leg + at.LEG], lambda index: leg_string(p, leg, index)))


def encode(record: DialogRecord) -> bytes:
    """The payload that `decode` makes this record of."""
    if len(record.callees) > 0xFF or len(record.profiles) > 0xFF:
        raise CorruptRecord("a dialog has more than 255 legs or profiles")
    head = bytearray(at.HEAD)
    strings = CALL.write(head, record)
    for name, index in CALLER.items():
        strings[index] = getattr(record.caller, name)
    strings[at.VARIABLES] = listed(list(record.variables.items()))
    strings[at.PROFILES] = listed(record.profiles)
    head[0] = at.FORMAT
    head[at.AT_LEGS] = len(record.callees)
    head[at.AT_PROFILES] = len(record.profiles)
    _put_lengths(head, at.AT_LENGTHS, strings)
    legs = []
    for callee in record.callees:
        leg = bytearray(at.LEG)
        put_u32(leg, at.LEG_AT_STRINGS, sum(map(len, strings)))
        texts = LEG.write(leg, callee)
        _put_lengths(leg, at.LEG_LENGTHS, texts)
        legs.append(leg)
        strings += texts
    put_u32(head, at.AT_LENGTH, at.HEAD + at.LEG * len(legs) + sum(map(len, strings)))
    return b"".join([head, *legs, *strings])


def _put_lengths(head: bytearray, where: int, strings: list[bytes]) -> None:
    for index, one in enumerate(strings):
        if len(one) > 0xFFFF:
            raise CorruptRecord("a string of a dialog is longer than 65535 bytes")
        put_u16(head, where + 2 * index, len(one))
