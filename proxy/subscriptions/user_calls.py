"""Index from users and their phones to their calls in the dialog table.

A call is indexed under the users in From and To, and under the account of an anonymous caller. It
is also indexed under the phones involved, because a call may ring a user whom neither header names.
The index holds no call state; that is read from the dialog table on demand.

A phone is identified by its contact and the host at which it is reached. The contact alone is not
unique, because two customers may use the same private address.
"""

from __future__ import annotations

from collections import defaultdict
from collections.abc import Iterator
from typing import Final, NamedTuple

from proxy.dialog.encoding import layout
from proxy.dialog.encoding.header import read_state
from proxy.dialog.encoding.record import is_record_well_formed
from proxy.dialog.legs.remote_phones import find_remote_phone
from proxy.dialog.states import DialogState
from proxy.dialog.view import DialogView, Party
from proxy.errors import BadMessage
from proxy.registrar.domains import Domains
from proxy.registrar.lookup import Target, lookup
from proxy.shm.table import SharedHashTable
from proxy.sip.uri import parse_uri

_NO_CALL_PARTIES: Final[frozenset[bytes]] = frozenset()


def normalize_contact(uri: bytes) -> bytes:
    """Normalize a contact URI for comparison by removing the scheme, parameters and :5060."""
    return uri.partition(b":")[2].partition(b";")[0].removesuffix(b":5060").lower()


def device_id_of_binding(binding: Target) -> bytes:
    """Return the ID that is used to match a registered phone to its calls, for BLF.

    It consists of the normalized Contact URI and the host at which the phone is really reached.
    """
    contact = normalize_contact(binding.uri)
    return contact + b" " + extract_host(binding.received or _first_route_address(binding.path) or contact)


def possible_device_ids_of_party(
    contact: bytes, nat_address: bytes, routes: bytes, source_address: bytes
) -> set[bytes]:
    """Return the IDs of the registered phones that could be this party of a call, for BLF.

    Each ID is the normalized `contact` plus a host at which the phone may be reached. If the
    party's public address behind NAT, `nat_address`, is known, only its host is used. Otherwise
    there are up to two IDs. One uses the host of the first of the `routes`, or the Contact's host
    if there are no routes. The other uses the host of `source_address`.
    """
    normalized = normalize_contact(contact)
    if nat_address:
        return {normalized + b" " + extract_host(nat_address)}
    return {
        normalized + b" " + extract_host(item)
        for item in (_first_route_address(routes) or normalized, source_address)
        if item
    }


def _device_ids_of(party: Party) -> set[bytes]:
    """Return the IDs of the phones that could be a party, also if a callee's leg leads to its home node."""
    contact, nat_address = party.contact, party.nat_address
    remote_phones = b"" if party.is_caller else party.dialog.remote_phones
    if remote_phones and (phone := find_remote_phone(remote_phones, party.address, contact)):
        contact, nat_address = phone.contact, phone.address
    return possible_device_ids_of_party(contact, nat_address, party.route_set, party.address)


def extract_host(address: bytes) -> bytes:
    """Return the host of an address or of a URI without a scheme."""
    host = address.rpartition(b"@")[2].partition(b";")[0]
    if host.startswith(b"["):
        return host[1:].partition(b"]")[0]
    return host.partition(b":")[0]


def _first_route_address(routes: bytes) -> bytes:
    """Return the normalized URI of the first Route value."""
    return normalize_contact(routes.partition(b">")[0])


class UserRoleInCall(NamedTuple):
    """A user's role in a call: the callee of `callee_leg`, or the caller if `callee_leg` is None."""

    dialog_record: DialogView
    callee_leg: Party | None

    @property
    def is_ringing(self) -> bool:
        """True if the call is ringing at this user."""
        return self.callee_leg is not None and not self.callee_leg.is_confirmed


class UserCallIndex:
    """An index from users and their phones to their ongoing calls, for BLF and call pickup.

    `update_call` must be invoked whenever a dialog record changes.
    """

    def __init__(self, calls: SharedHashTable, phones: SharedHashTable, domains: Domains) -> None:
        self._dialog_table = calls
        self._location_table = phones
        self._local_domains = domains
        self._parties_by_call_key: dict[bytes, frozenset[bytes]] = {}
        self._call_keys_by_party: defaultdict[bytes, set[bytes]] = defaultdict(set)

    def clear(self) -> None:
        """Empty the index."""
        self._parties_by_call_key.clear()
        self._call_keys_by_party.clear()

    def update_call(self, key: bytes, payload: bytes | None) -> frozenset[bytes]:
        """Update the index from a call's current dialog record. Return the users and phones whose
        BLF state may have changed.
        """
        is_known = payload is not None and is_record_well_formed(payload)
        parties = frozenset(self._parties_of(DialogView(key, payload))) if is_known and payload else _NO_CALL_PARTIES
        is_live = is_known and payload is not None and read_state(payload) != DialogState.DELETED
        old_parties = self._parties_by_call_key.pop(key, _NO_CALL_PARTIES)
        for party in old_parties - parties if is_live else old_parties:
            self._call_keys_by_party[party].discard(key)
            if not self._call_keys_by_party[party]:
                del self._call_keys_by_party[party]
        if is_live:
            self._parties_by_call_key[key] = parties
            for party in parties - old_parties:
                self._call_keys_by_party[party].add(key)
        return old_parties | parties

    def live_calls(self) -> Iterator[tuple[bytes, frozenset[bytes]]]:
        """Yield, for each call that has not ended, its dialog table key and the users and phones
        that take part in it.
        """
        yield from self._parties_by_call_key.items()

    def registered_phones(self, aor: bytes, now: int) -> dict[bytes, Target]:
        """Return a user's registered contacts by phone ID."""
        return {device_id_of_binding(phone): phone for phone in lookup(self._location_table, aor, "", now)}

    def find_calls_of_user(self, aor: bytes, bindings_by_device_id: dict[bytes, Target]) -> list[UserRoleInCall]:
        """Return the calls in which a user takes part, ringing ones first and then oldest first.

        `bindings_by_device_id` holds the user's registered contacts by phone ID.
        """
        keys = set().union(*(self._call_keys_by_party.get(party, ()) for party in (aor, *bindings_by_device_id)))
        roles: list[UserRoleInCall] = []
        for key in keys:
            payload = self._dialog_table.read(key)
            if payload is not None and is_record_well_formed(payload):
                roles += self.roles_in_call(DialogView(key, payload), aor, bindings_by_device_id)
        return sorted(
            roles,
            key=lambda call_role: (
                not call_role.is_ringing,
                call_role.dialog_record.created_ms,
                call_role.dialog_record.key,
            ),
        )

    def list_named_users(self, call: DialogView) -> list[bytes]:
        """Return the AoRs that a call's record names; some may be empty."""
        return [*map(self._aor_for_uri, (call.from_uri, call.to_uri)), call.caller_account, call.answered_by_aor]

    def _parties_of(self, call: DialogView) -> Iterator[bytes]:
        yield from (self._aor_for_uri(call.from_uri), self._aor_for_uri(call.to_uri), call.caller_account)
        for party in (call.caller, *call.callees):
            yield from _device_ids_of(party)

    def _aor_for_uri(self, uri: bytes) -> bytes:
        try:
            return self._local_domains.aor_key_for_uri(parse_uri(uri))
        except BadMessage:  # a tombstone has empty URIs
            return b""

    def roles_in_call(
        self, call: DialogView, aor: bytes, phones_by_id: dict[bytes, Target]
    ) -> Iterator[UserRoleInCall]:
        """Yield each role that the user `aor` has in a call: as the caller, or as a ringing or connected callee.

        `phones_by_id` holds the user's registered contacts, which identify the user even if From
        and To name another user.
        """
        if call.state == DialogState.DELETED:
            return
        phones = _device_ids_of(call.caller)
        is_users_leg = aor in (self._aor_for_uri(call.from_uri), call.caller_account)
        if (is_users_leg or not phones.isdisjoint(phones_by_id)) and call.caller.is_in_call:
            yield UserRoleInCall(call, None)
        if not call.caller.other.is_in_call:
            return
        is_callee = self._aor_for_uri(call.to_uri) == aor
        is_up = call.state >= DialogState.CONFIRMED_NA
        for leg in call.callees:
            phones = _device_ids_of(leg)
            is_users_leg = not phones.isdisjoint(phones_by_id) or (
                is_callee and is_leg_to_users_device(leg, phones_by_id)
            )
            is_ringing = leg.state == DialogState.EARLY and not is_up
            if is_users_leg and (leg.is_confirmed or is_ringing):
                yield UserRoleInCall(call, leg)


def is_leg_to_users_device(leg: Party, bindings_by_device_id: dict[bytes, Target]) -> bool:
    """Return True if a leg goes to one of the user's phones rather than, say, voicemail.

    `bindings_by_device_id` holds the user's registered contacts. If there are none, a leg to any
    registered phone counts, because the dialled number may belong to a group or the user's
    registration may have been lost.
    """
    if not bindings_by_device_id:
        return not leg.flags & layout.LEG_FLAG_CALLEE_IS_EXTERNAL
    destination = leg.address.removesuffix(b":5060")
    return any(
        destination in (phone.received.removesuffix(b":5060"), normalize_contact(phone.uri).rpartition(b"@")[2])
        for phone in bindings_by_device_id.values()
    )
