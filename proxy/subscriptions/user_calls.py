"""Index from users and their phones to their calls in the dialog table.

The parties of a call are the users in From and To, the account of an anonymous caller, and the
phones involved, because a call may ring a user whom neither header names. Only this index is kept;
call state is read from the table on demand.

A phone is identified by its contact and the host at which it is reached, because two customers may
use the same private address.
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
    """Normalize a contact URI for comparison by removing the scheme, parameters and :5060."""
    return uri.partition(b":")[2].partition(b";")[0].removesuffix(b":5060").lower()


def telephone_of(phone: Target) -> bytes:
    """Return the phone ID of a registered contact: its normalized URI and real host."""
    place = place_of(phone.uri)
    return place + b" " + host_in(phone.received or first_of(phone.path) or place)


def telephones(contact: bytes, reached: bytes, routes: bytes, seen: bytes) -> set[bytes]:
    """Return the possible phone IDs of a call party whose messages come from address `seen`.

    If its real address `reached` is known, there is exactly one.
    """
    place = place_of(contact)
    if reached:
        return {place + b" " + host_in(reached)}
    return {place + b" " + host_in(each) for each in (first_of(routes) or place, seen) if each}


def host_in(place: bytes) -> bytes:
    """Return the host of an address or of a URI without a scheme."""
    host = place.rpartition(b"@")[2].partition(b";")[0]
    if host.startswith(b"["):
        return host[1:].partition(b"]")[0]
    return host.partition(b":")[0]


def first_of(routes: bytes) -> bytes:
    """Return the normalized URI of the first Route value."""
    return place_of(routes.partition(b">")[0])


class Part(NamedTuple):
    """A user's role in a call: the callee of `leg`, or the caller if `leg` is None."""

    call: DialogRecord
    leg: Leg | None

    @property
    def rings(self) -> bool:
        """True if the call is ringing at this user."""
        return self.leg is not None and not self.leg.is_confirmed


class UserCalls:
    """Index of live calls by party. Call `read` whenever a dialog record changes."""

    def __init__(self, calls: Table, phones: Table, domains: Domains) -> None:
        self._table = calls
        self._phones = phones
        self._domains = domains
        self._parties: dict[bytes, frozenset[bytes]] = {}  # parties by call key
        self._calls: defaultdict[bytes, set[bytes]] = defaultdict(set)  # call keys by party

    def clear(self) -> None:
        """Empty the index."""
        self._parties.clear()
        self._calls.clear()

    def read(self, key: bytes, payload: bytes | None) -> frozenset[bytes]:
        """Update the index from a call's current record and return the affected parties."""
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
        """Yield the key and the parties of each live call."""
        yield from self._parties.items()

    def places(self, aor: bytes, now: int) -> dict[bytes, Target]:
        """Return a user's registered contacts by phone ID."""
        return {telephone_of(phone): phone for phone in lookup(self._phones, aor, "", now)}

    def of(self, aor: bytes, places: dict[bytes, Target]) -> list[Part]:
        """Return the calls of a user with the phones `places`: ringing first, then oldest first."""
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
        except BadMessage:  # a tombstone has empty URIs
            return b""

    def _parts(self, call: DialogRecord, aor: bytes, places: dict[bytes, Target]) -> Iterator[Part]:
        """Yield a user's roles in a call, as the caller or as one of the callees."""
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
    """Return True if a leg goes to one of the user's phones rather than, say, voicemail.

    If the user has no registered phone, any registered callee counts: the number may belong to a
    group, or the registration may have been lost.
    """
    if not places:
        return not leg.flags & at.LEG_ELSEWHERE
    where = leg.destination.removesuffix(b":5060")
    return any(
        where in (phone.received.removesuffix(b":5060"), place_of(phone.uri).rpartition(b"@")[2])
        for phone in places.values()
    )
