"""Commands that bridge and transfer call legs: the OpenSIPS `b2b_*` commands."""

from __future__ import annotations

import secrets
from contextlib import suppress
from typing import Any, Final, NamedTuple

from proxy.dialog import layout as at
from proxy.dialog.bridge import (
    STARTING,
    End,
    Plan,
    joint_in,
    keep_plan,
    leave_open,
    plan_in,
)
from proxy.dialog.decoded import DialogRecord
from proxy.dialog.dialog import Dialog
from proxy.dialog.record import find_leg, key_of
from proxy.dialog.states import DialogEvent, EndReason
from proxy.dialog.topology_hiding import is_between
from proxy.dialog.tracker import Tracker
from proxy.errors import BadMessage, CorruptRecord
from proxy.features.b2bua.refer import plan_of
from proxy.sip.message import parse
from proxy.sip.uri import parse_uri
from workers.control.commands.command import (
    NOT_FOUND,
    NOT_YET,
    CommandError,
    command,
    text,
)
from workers.control.commands.dialog_base import TrackedCalls
from workers.runtime.internal_messages import InternalMessage, send_to_owner

BAD_REQUEST: Final = 400
BUSY: Final = 409
BRIDGE, TRIGGER = b"b2b_bridge", b"b2b_trigger_scenario"
NO_SESSION: Final = "B2B session not found"
BRIDGING, BRIDGED = 3, 4  # OpenSIPS session states
CONFIRMED: Final = 1  # OpenSIPS leg state
SERVER, CLIENT = 0, 1  # OpenSIPS leg types: the party is the caller, or the callee


class Side(NamedTuple):
    """One party of a B2B session: its end of the call and the dialog record."""

    end: End
    record: DialogRecord

    @property
    def key(self) -> str:
        """The party's dialog id as commands accept it: callid;from-tag;to-tag."""
        call_id, caller = self.end.key.split(b"\0")[:2]
        return text(b";".join([call_id, caller, self.end.tag]))


class Party(NamedTuple):
    """A party that the B2BUA is to call."""

    uri: bytes
    display: bytes  # caller name shown to this party

    def shown(self, caller: bytes) -> bytes:
        """Return the From header value that this party sees in a call from the URI `caller`."""
        return b'"%b" <%b>' % (self.display, caller) if self.display else b"<%b>" % caller


class Bridges(TrackedCalls):
    """Management commands that start, bridge, list and end B2B sessions."""

    @command
    def b2b_bridge(
        self, dialog_id: str, new_uri: str, flag: int | None = None, prov_media_uri: str = ""
    ) -> str:
        """Transfer the caller of a call, or with flag=1 the callee, to `new_uri`.

        The call continues until the transfer target answers; then the replaced party gets a BYE.
        With prov_media_uri, the transferee is connected to that media server while the target
        rings.
        """
        target = callable_uri(new_uri)
        if flag not in (None, 0, 1):
            raise CommandError(NOT_FOUND, "Invalid 'flag' parameter")
        music = callable_uri(prov_media_uri) if prov_media_uri else b""
        dialog = self._session(dialog_id)
        sides = self._sides(dialog)
        if not sides:
            raise CommandError(BUSY, "The call is not established yet")
        if any(side.record.plan for side in sides):
            raise CommandError(BUSY, "A transfer of this call is already in progress")
        leaver = sides[0 if flag else 1]
        if flag is None and ";" in dialog_id and sides[0].end.key != sides[1].end.key:
            leaver = next(side for side in sides if side.end.key == dialog.key)
        self._move(leaver.end, target, music)
        return "OK"

    @command
    def b2b_trigger_scenario(
        self, scenario_id: str, entity1: str, entity2: str, context: list[str] | None = None
    ) -> str:
        """Call `entity1` and connect it to `entity2` (click-to-dial).

        Each entity is ID,URI or ID,URI,DISPLAY-NAME, for example: call alice,sip:alice@example.com
        bob,sip:bob@example.com. `context` sets dialog variables, as name=value.
        """
        first, second = party("entity1", entity1), party("entity2", entity2)
        variables = {b"scenario": scenario_id.encode()}
        for each in context or []:
            name, sign, value = each.partition("=")
            if not sign or not name:
                raise CommandError(BAD_REQUEST, "Bad format for context value")
            variables[name.encode()] = value.encode()
        self._start(first, second, variables)
        return "OK"

    @command
    def b2b_list(self) -> dict[str, Any]:
        """List the B2BUA sessions: bridged calls, calls being transferred, and `stand_between`
        calls.

        `stand_between` corresponds to OpenSIPS' "top hiding" scenario.
        """
        sessions: dict[bytes, dict[str, Any]] = {}
        for dialog in self._all():
            payload = dialog.payload
            if not (is_between(payload) or joint_in(payload) or plan_in(payload)):
                continue
            with suppress(CorruptRecord):
                sides = self._sides(dialog)
                if sides:
                    sessions[sides[0].end.key] = session_shape(sides)
        return {"Tuples": list(sessions.values())}

    @command
    def b2b_terminate_call(self, key: str) -> str:
        """End a call and the call that is bridged to it by sending BYE on all legs."""
        self._end(self._session(key), b"")
        return "OK"

    # -- Internals ----------------------------------------------------------------------------

    def _session(self, name: str) -> Dialog:
        """Return the live dialog for a dialog id or for callid;from-tag;to-tag of either leg."""
        call_id, *tags = name.encode().split(b";")
        if len(tags) != 2:
            found = self._named(name)
        else:
            opened = (self._tracker().open(key_of(call_id, tag)) for tag in tags)
            ways = zip(opened, reversed(tags), strict=True)
            found = next(
                (one for one, tag in ways if one and find_leg(one.payload, tag) >= 0), None
            )
        if found is None or not found.is_live:
            raise CommandError(NOT_FOUND, NO_SESSION)
        return found

    def _sides(self, dialog: Dialog) -> list[Side]:
        """Return the two connected parties, the older leg first, or [] if not connected."""
        record, joint = dialog.record(), joint_in(dialog.payload)
        if joint is None:
            tag = next((leg.tag for leg in record.callees if leg.is_confirmed), None)
            if tag is None:
                return []
            caller = End(dialog.key, dialog.did, tag, True)
            return [Side(caller, record), Side(caller.other, record)]
        partner = joint.partner
        other = None if partner is None else self._tracker().open(partner.key)
        if partner is None or other is None or not other.is_live:
            return []
        here = End(dialog.key, dialog.did, joint.tag, not joint.is_caller)
        sides = [Side(here, record), Side(partner.other, other.record())]
        return sorted(sides, key=lambda side: (side.record.created_ms, side.record.counter))

    def _move(self, leaver: End, target: bytes, music: bytes) -> None:
        """Store a transfer of `leaver`'s peer to `target` in the dialog and notify the worker.

        If the notification is lost, the timekeeper repeats it.
        """
        dialog, now = self._tracker().open(leaver.key), self._tracker().store.wall
        plan = plan_of(leaver, target, secrets.token_hex(8).encode(), BRIDGE)
        plan.music, plan.asks = music, int(self._child.config.dialog.renegotiate)

        def want(record: DialogRecord) -> bool:
            if record.plan or record.flags & at.END_WANTED:
                return False
            keep_plan(record, plan)
            record.due = now
            return True

        if dialog is None or not dialog.is_live or not dialog.change(want):
            raise CommandError(BUSY, "The call is ending, or a transfer is already in progress")
        send_to_owner(self._child, dialog.call_id, InternalMessage.DIALOG, dialog.key)

    def _start(self, first: Party, second: Party, variables: dict[bytes, bytes]) -> None:
        """Create the dialog record for a call to the first party and notify the worker."""
        chances = secrets.token_hex(8).encode(), secrets.token_hex(8).encode()
        asks = self._child.config.dialog.renegotiate
        dialog = begin_call(self._tracker(), first, second, variables, chances, asks)
        if dialog is None:
            raise CommandError(
                NOT_YET, "The dialog table is full, or the context variables are too large"
            )
        send_to_owner(self._child, dialog.call_id, InternalMessage.DIALOG, dialog.key)


def begin_call(
    tracker: Tracker,
    first: Party,
    second: Party,
    variables: dict[bytes, bytes],
    chances: tuple[bytes, bytes],
    asks: bool = False,
) -> Dialog | None:
    """Create the dialog record for a call that a worker will originate.

    `chances` holds a random token for the call to each party. With `asks`, the second party answers
    the first party's SDP offer. Return None if there is no capacity for the call.
    """
    invite = first_invite(first, second, chances[0])
    dialog = tracker.create(parse(invite), b"", at.JOINT)
    if dialog is None:
        return None
    end = End(dialog.key, dialog.did, b"", True)
    follows = plan_of(end, second.uri, chances[1], TRIGGER, second.shown(first.uri))
    follows.left = 1
    plan = Plan(STARTING, invite, silent=1, command=TRIGGER, then=follows.encode())
    plan.asks = int(asks)

    def want(record: DialogRecord) -> bool:
        leave_open(record, end)
        keep_plan(record, plan)
        record.due = tracker.store.wall
        return True

    if all(dialog.set_variable(*each) for each in variables.items()) and dialog.change(want):
        return dialog
    dialog.end(DialogEvent.GONE, EndReason.FAILED, 0)
    return None


def party(parameter: str, said: str) -> Party:
    """Parse an OpenSIPS entity parameter: an id, a URI and the caller name to display."""
    name, _, rest = said.partition(",")
    uri, _, display = rest.partition(",")
    if not name.strip():
        raise CommandError(BAD_REQUEST, f"Missing ID for {parameter}")
    if not uri.strip():
        raise CommandError(BAD_REQUEST, f"Missing destination URI for {parameter}")
    if not display.isprintable() or set(display) & set('"\\'):
        raise CommandError(BAD_REQUEST, f"Bad format for {parameter}")
    return Party(callable_uri(uri.strip()), display.strip().encode())


def first_invite(first: Party, second: Party, chance: bytes) -> bytes:
    """Build the INVITE to the first party, with the second party as the caller."""
    lines = [
        b"INVITE %b SIP/2.0" % first.uri,
        b"Via: SIP/2.0/UDP invalid;branch=z9hG4bK%b" % chance,
        b"Max-Forwards: 70",
        b"From: %b;tag=%b" % (first.shown(second.uri), chance),
        b"To: <%b>" % first.uri,
        b"Call-ID: %b@b2b" % chance,
        b"CSeq: 1 INVITE",
        b"Contact: <%b>" % second.uri,
        b"Content-Length: 0",
        b"\r\n",
    ]
    return b"\r\n".join(lines)


def callable_uri(said: str) -> bytes:
    """Validate a Request-URI for an INVITE and return it, or raise CommandError."""
    try:
        uri = parse_uri(said.encode())
    except BadMessage:
        uri = None
    if uri is None or not uri.is_sip or uri.headers or uri.param(b"method"):
        advice = "Use the form sip:NUMBER@DOMAIN."
        raise CommandError(NOT_FOUND, "Invalid uri for the new destination", advice)
    return uri.raw


def session_shape(sides: list[Side]) -> dict[str, Any]:
    """Format one session for the output of `b2b_list`."""
    first = sides[0].record
    shapes = [side_shape(index, side, sides[1 - index]) for index, side in enumerate(sides)]
    return {
        "id": first.counter,
        "key": first.did,
        "state": BRIDGING if any(side.record.plan for side in sides) else BRIDGED,
        "lifetime": first.timeout_at,
        "db_flag": 0,
        "scenario": text(first.variables.get(b"scenario", b"")),
        "SERVERS": [shape for shape in shapes if shape["type"] == SERVER],
        "CLIENTS": [shape for shape in shapes if shape["type"] == CLIENT],
        "BRIDGE_ENTITIES": shapes,
    }


def side_shape(index: int, side: Side, peer: Side) -> dict[str, Any]:
    """Format one party of a session for the output of `b2b_list`."""
    return {
        "index": index,
        "key": side.key,
        "disconnected": 0,
        "state": CONFIRMED,
        "no": index,
        "type": SERVER if side.end.is_caller else CLIENT,
        "peer": peer.key,
        "to_uri": text(side.record.to_uri),
        "from_uri": text(side.record.from_uri),
    }
