"""The calls of a user, found in the dialog table.

Who follows the changes of that table knows the parties of each call: those named in From and To,
the account of who withholds his name, and the telephones, for a call may ring somebody whom neither
names. Nothing else is kept; what a call is like is read when it is asked for.

A telephone is known by its contact and the host where it is reached: two customers may have given
theirs the same private address.
"""

from __future__ import annotations

from collections import defaultdict
from collections.abc import Iterator
from typing import Final, NamedTuple

from proxy.dialog import layout as at
from proxy.dialog.bridge import is_there
from proxy.dialog.decoded import DialogRecord, Leg, decode
from proxy.dialog.record import is_sound, leg_string, string
from proxy.dialog.states import DialogState
from proxy.errors import BadMessage
from proxy.registrar.domains import Domains
from proxy.registrar.lookup import Target, lookup
from proxy.shm.named_values import pairs
from proxy.shm.table import Table
from proxy.sip.uri import parse_uri

NOBODY: Final[frozenset[bytes]] = frozenset()
CALLER: Final = (at.CONTACT, at.REACHED, at.ROUTES, at.SOURCE)
CALLEE: Final = (at.LEG_CONTACT, at.LEG_REACHED, at.LEG_ROUTES, at.LEG_DESTINATION)


def place_of(uri: bytes) -> bytes:
    """A contact as it is the same in REGISTER and in calls: without scheme, parameters and 5060."""
    return uri.partition(b":")[2].partition(b";")[0].removesuffix(b":5060").lower()


def telephone_of(phone: Target) -> bytes:
    """How a registered telephone is known."""
    place = place_of(phone.uri)
    return place + b" " + host_in(phone.received or first_of(phone.path) or place)


def telephones(contact: bytes, reached: bytes, routes: bytes, seen: bytes) -> set[bytes]:
    """What a side of a call whose messages come from the address `seen` may be known as.

    Who is not `reached` at its contact can only be one.
    """
    place = place_of(contact)
    if reached:
        return {place + b" " + host_in(reached)}
    return {place + b" " + host_in(each) for each in (first_of(routes) or place, seen) if each}


def host_in(place: bytes) -> bytes:
    """The host of an address, or of a URI without its scheme."""
    host = place.rpartition(b"@")[2].partition(b";")[0]
    if host.startswith(b"["):
        return host[1:].partition(b"]")[0]
    return host.partition(b":")[0]


def first_of(routes: bytes) -> bytes:
    """The first of some Route values, as a place."""
    return place_of(routes.partition(b">")[0])


class Part(NamedTuple):
    """A user's part in a call: that of one callee, or of the caller."""

    call: DialogRecord
    leg: Leg | None

    @property
    def rings(self) -> bool:
        """Whether it rings at this user."""
        return self.leg is not None and not self.leg.is_confirmed


class UserCalls:
    """Who is in which call; `read` each call when it has changed."""

    def __init__(self, calls: Table, phones: Table, domains: Domains) -> None:
        self._table = calls
        self._phones = phones
        self._domains = domains
        self._parties: dict[bytes, frozenset[bytes]] = {}  # of each live call
        self._calls: defaultdict[bytes, set[bytes]] = defaultdict(set)  # of each party

    def clear(self) -> None:
        """Begin anew."""
        self._parties.clear()
        self._calls.clear()

    def read(self, key: bytes, payload: bytes | None) -> frozenset[bytes]:
        """A call as it is now; whom its change concerns."""
        is_known = payload is not None and is_sound(payload)
        now = frozenset(self._parties_of(payload)) if is_known and payload else NOBODY
        lives = is_known and payload is not None and payload[at.AT_STATE] != DialogState.DELETED
        before = self._parties.pop(key, NOBODY)
        for party in before - now if lives else before:
            self._calls[party].discard(key)
            if not self._calls[party]:
                del self._calls[party]
        if lives:
            self._parties[key] = now
            for party in now - before:
                self._calls[party].add(key)
        return before | now

    def live(self) -> Iterator[tuple[bytes, frozenset[bytes]]]:
        """The key of each call, and its parties."""
        yield from self._parties.items()

    def places(self, aor: bytes, now: int) -> dict[bytes, Target]:
        """The telephones of a user, each as it is known in calls."""
        return {telephone_of(phone): phone for phone in lookup(self._phones, aor, "", now)}

    def of(self, aor: bytes, places: dict[bytes, Target]) -> list[Part]:
        """The calls of a user with these telephones: what rings first, then by age."""
        keys = set().union(*(self._calls.get(party, ()) for party in (aor, *places)))
        found: list[Part] = []
        for key in keys:
            payload = self._table.read(key)
            if payload is not None and is_sound(payload):
                found += self._parts(decode(key, payload), aor, places)
        return sorted(found, key=lambda each: (not each.rings, each.call.created_ms, each.call.key))

    def _parties_of(self, payload: bytes) -> Iterator[bytes]:
        yield self._aor(string(payload, at.FROM_URI))
        yield self._aor(string(payload, at.TO_URI))
        yield dict(pairs(string(payload, at.LATER))).get(b"account", b"")
        yield from telephones(*(string(payload, field) for field in CALLER))
        for leg in range(payload[at.AT_LEGS]):
            place = at.HEAD + leg * at.LEG
            yield from telephones(*(leg_string(payload, place, field) for field in CALLEE))

    def _aor(self, uri: bytes) -> bytes:
        try:
            return self._domains.aor(parse_uri(uri))
        except BadMessage:  # nothing, of a call that is buried
            return b""

    def _parts(self, call: DialogRecord, aor: bytes, places: dict[bytes, Target]) -> Iterator[Part]:
        """What a user has to do with a call: he makes it, or is one of those who are called."""
        if call.state == DialogState.DELETED:
            return
        caller = call.caller
        phones = telephones(caller.contact, caller.reached, caller.routes, call.source)
        is_theirs = aor in (self._aor(call.from_uri), call.hidden_account)
        if (is_theirs or not phones.isdisjoint(places)) and is_there(call, True):
            yield Part(call, None)
        if not is_there(call, False):
            return
        is_called, is_up = self._aor(call.to_uri) == aor, call.state >= DialogState.CONFIRMED_NA
        for leg in call.callees:
            phones = telephones(leg.contact, leg.reached, leg.routes, leg.destination)
            is_theirs = not phones.isdisjoint(places) or (is_called and is_at(leg, places))
            rings = leg.state == DialogState.EARLY and not is_up
            if is_theirs and (leg.is_confirmed or rings):
                yield Part(call, leg)


def is_at(leg: Leg, places: dict[bytes, Target]) -> bool:
    """Whether who answers for a user is one of its telephones, and no voicemail or other number.

    Where none is registered, the number may be one of a group, or the telephone has lost its way.
    """
    if not places:
        return not leg.flags & at.LEG_ELSEWHERE
    where = leg.destination.removesuffix(b":5060")
    return any(
        where in (phone.received.removesuffix(b":5060"), place_of(phone.uri).rpartition(b"@")[2])
        for phone in places.values()
    )
