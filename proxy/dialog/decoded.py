"""Dialog records as objects, for commands, CDRs, replication and infrequent changes.

The two dataclasses define everything that is known about a call. A field added to either is stored,
merged, written to the database and replicated without further code. `number` and `text` fields have
fixed positions in the binary layout. Fields added after version 0.1.0 are extension fields
(`later`), stored by name.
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
    """Declare an integer field of `size` bytes at offset `where` in the record header."""
    return field(default=default, metadata={"number": slice(where, where + size)})


def text(index: int) -> Any:
    """Declare a string field by its index in the record's list of strings."""
    return field(default=b"", metadata={"text": index})


def later(name: bytes) -> Any:
    """Declare an extension field, stored by name. Versions that do not know it preserve it."""
    return field(default=b"", metadata={"later": name})


@dataclass(slots=True)
class Leg:
    """One party of a dialog. A callee's leg also holds the caller's CSeq state towards it."""

    tag: bytes = text(at.LEG_TAG)
    contact: bytes = text(at.LEG_CONTACT)  # remote target (RFC 3261 §12.1)
    # route set to this party, in sending order, without our own entry
    routes: bytes = text(at.LEG_ROUTES)
    socket: bytes = text(at.LEG_SOCKET)  # our listening socket facing this party
    state: int = number(at.LEG_STATE, 1, DialogState.UNCONFIRMED)
    flags: int = number(at.LEG_FLAGS, 1)
    cseq: int = number(at.LEG_CSEQ, 4)  # last CSeq that this party sent, or 0
    # last CSeq that the caller sent to this callee
    caller_cseq: int = number(at.LEG_CALLER_CSEQ, 4)
    generated: int = number(at.LEG_GENERATED, 4)  # CSeq of our last own request to this callee
    # CSeq of our last own request to the caller on this callee's behalf
    caller_generated: int = number(at.LEG_CALLER_GENERATED, 4)
    answered_ms: int = number(at.LEG_ANSWERED, 8)
    ended_ms: int = number(at.LEG_ENDED, 8)
    end_reason: int = number(at.LEG_END_REASON, 2, EndReason.NONE)
    end_code: int = number(at.LEG_END_CODE, 2)
    since: int = number(at.LEG_SINCE, 4)  # value of `caller_cseq` when `generated` was assigned
    # offset added to the caller's CSeqs up to `since`
    before: int = number(at.LEG_BEFORE, 4)
    # value of `cseq` when `caller_generated` was assigned
    caller_since: int = number(at.LEG_CALLER_SINCE, 4)
    caller_before: int = number(at.LEG_CALLER_BEFORE, 4)
    destination: bytes = text(at.LEG_DESTINATION)  # the address to which the INVITE was sent
    reached: bytes = text(at.LEG_REACHED)  # its real address, if it differs from its Contact (NAT)
    sdp: bytes = text(at.LEG_SDP)  # its latest SDP, stored only if it may be needed
    unknown: Pairs = field(default_factory=list)  # extension fields of later versions

    @property
    def is_confirmed(self) -> bool:
        """True if this leg has been answered and has not ended."""
        return self.state in (DialogState.CONFIRMED_NA, DialogState.CONFIRMED)


@dataclass(slots=True)
class DialogRecord:
    """Decoded state of all dialogs created by one INVITE, with one leg per forked callee."""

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
    branch: int = number(at.AT_BRANCH, 4)  # hash of the INVITE's Via branch
    invite_cseq: int = number(at.AT_INVITE_CSEQ, 4)
    end_reason: int = number(at.AT_END_REASON, 2, EndReason.NONE)
    end_code: int = number(at.AT_END_CODE, 2)
    from_uri: bytes = text(at.FROM_URI)
    to_uri: bytes = text(at.TO_URI)
    sharing_tag: bytes = text(at.SHARING_TAG)
    source: bytes = text(at.SOURCE)  # source address of the INVITE
    # From and To URIs as forwarded, if they were rewritten
    mangled_from_uri: bytes = text(at.MANGLED_FROM)
    mangled_to_uri: bytes = text(at.MANGLED_TO)
    media: bytes = later(b"media")  # media relay state of the call (proxy/features/media)
    heard: bytes = later(b"heard")  # JSON: RTP statistics per party, set when the call has ended
    variables: dict[bytes, bytes] = field(default_factory=dict)
    profiles: Pairs = field(default_factory=list)
    gateways: bytes = later(b"gateways")  # names of the gateways that were tried
    # the number as sent, unless the callee is a registered phone
    sent_number: bytes = later(b"number")
    refuser: bytes = later(b"refuser")  # the source of the rejection (proxy/core/reject_reasons.py)
    phrase: bytes = later(b"phrase")  # reason phrase of the rejection
    hidden_account: bytes = later(b"account")  # the caller's user@domain, if From does not show it
    # user@domain of the user whose phone redirected the call
    forwarded_by: bytes = later(b"forwarded_by")
    hidden: bytes = later(b"hidden")  # topology hiding state (see `Hidden`)
    callee_call_id: bytes = later(b"call_id")  # the Call-ID that callees see, if it was rewritten
    timers: bytes = later(b"timers")  # session timers of both legs (see `SessionTimer`)
    asked: bytes = later(b"asked")  # the last re-INVITE, in B2BUA mode
    transferred_by: bytes = later(b"transferred_by")  # user@domain of the transferor
    joined: bytes = later(b"joined")  # which end is vacant and the call bridged to it (see `Joint`)
    plan: bytes = later(b"plan")  # state of a transfer in progress (see `Plan`)
    parked: bytes = later(b"parked")  # state of a parked call (see `Parked`)
    answered_by: bytes = later(b"answered_by")  # AoR of the binding that answered, if not To's
    caller: Leg = field(default_factory=Leg)
    callees: list[Leg] = field(default_factory=list)
    unknown: Pairs = field(default_factory=list)  # extension fields of later versions

    @property
    def call_id(self) -> bytes:
        """The Call-ID of the INVITE."""
        return self.key.split(b"\0", 2)[0]

    @property
    def did(self) -> str:
        """The dialog ID that is carried in Record-Route."""
        return did_words(self.node, self.epoch, self.counter)

    @property
    def whole_did(self) -> str:
        """A dialog ID that is never reused; an ID in OpenSIPS' format can recur after years."""
        return f"{self.node:x}.{self.epoch:x}.{self.counter:x}"

    @property
    def db_id(self) -> int:
        """OpenSIPS' `dlg_id` for the database: a hash table index and a 32-bit number.

        OpenSIPS crashes on an index beyond its table, so a dialog ID from version 0.1.0 is mapped
        using the default table size.
        """
        if self.counter & at.AS_OPENSIPS:
            return self.counter ^ at.AS_OPENSIPS
        low = blake2b(self.did.encode(), digest_size=4).digest()
        return (opensips_hash(self.call_id) & 0xFFF) << 32 | int.from_bytes(low, "big") >> 1

    @property
    def end_words(self) -> str:
        """The reason why the dialog ended, as OpenSIPS words it."""
        return END_WORDS[EndReason(self.end_reason)]

    def callee(self, tag: bytes) -> Leg | None:
        """Return the callee leg with this To tag, or None."""
        return next((leg for leg in self.callees if leg.tag == tag), None)


def did_words(node: int, epoch: int, counter: int) -> str:
    """Format a dialog ID as text, as `did_text` does for an encoded record."""
    if not counter & at.AS_OPENSIPS:
        return f"{node:x}.{epoch:x}.{counter:x}"
    theirs = counter ^ at.AS_OPENSIPS
    return f"{theirs >> 32:x}"[::-1] + "." + f"{theirs & 0xFFFF_FFFF:x}"[::-1]


class Form:
    """Binary layout of a dataclass: integers in a fixed header, followed by strings."""

    def __init__(self, kind: type[Any], strings: int) -> None:
        said = [(each.name, each.metadata) for each in fields(kind)]
        self.numbers: dict[str, slice] = {n: how["number"] for n, how in said if "number" in how}
        self.texts: dict[str, int] = {n: how["text"] for n, how in said if "text" in how}
        self.later: dict[bytes, str] = {how["later"]: n for n, how in said if "later" in how}
        self.strings = strings  # the last string holds the extension fields

    def read(self, header: bytes, text_at: Callable[[int], bytes]) -> dict[str, Any]:
        """Decode the fields into a dict by name; `text_at` returns the string at an index."""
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
        """Write the record's integers into `header` and return its strings in layout order."""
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
CALLER: Final = {  # the caller's strings are stored among those of the dialog
    "contact": at.CONTACT,
    "routes": at.ROUTES,
    "socket": at.SOCKET,
    "sdp": at.SDP,
    "reached": at.REACHED,
}


def decode(key: bytes, payload: bytes) -> DialogRecord:
    """Decode a stored dialog record; raise `CorruptRecord` if it is malformed."""
    if not is_sound(payload):
        raise CorruptRecord(f"corrupt dialog record of {len(payload)} bytes")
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
    """Serialize a dialog record to its stored binary form."""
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
