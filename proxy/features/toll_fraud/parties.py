"""Identification of the local users who are the caller and the callee of a tracked dialog.

From, To and Contact are chosen by the parties, so they prove nothing. The caller is the user who
authenticated, and the callee is the owner of the binding that answered.
"""

from __future__ import annotations

from typing import NamedTuple

from proxy.core.context import WorkerContext
from proxy.dialog.bridge import is_party_still_in_call
from proxy.dialog.decoded import DialogRecord, Leg
from proxy.dialog.dialog import Dialog
from proxy.dialog.ended_call import caller_account
from proxy.dialog.layout import LEG_FLAG_CALLEE_IS_EXTERNAL, LEG_TAG_INDEX
from proxy.dialog.record import read_leg_field
from proxy.errors import BadMessage
from proxy.features.auth.authentication import Authentication
from proxy.features.home_nodes.forwarding import RegistrarNodeRouter
from proxy.features.toll_fraud.destinations import (
    hosts_traversed_by_register,
    is_gateway_or_trusted_address,
    parse_ip_address_from_uri,
)
from proxy.features.toll_fraud.protected import canonical_uri_host
from proxy.registrar.lookup import Target, lookup
from proxy.sip.headers import parse_name_addr, split_commas
from proxy.sip.uri import parse_uri
from proxy.subscriptions.user_calls import normalize_contact


class DialogParty(NamedTuple):
    """The verified identity of a dialog's caller or callee: its AoR, its host and its registered
    binding, as far as known.
    """

    aor: bytes  # user@domain; empty unless it is known to be a local user
    host: bytes  # where the INVITE came from, or was sent to
    binding: Target | None  # the registered contact at that end, if there is one


def find_sender_and_receiver(worker: WorkerContext, dialog: Dialog) -> tuple[DialogParty, DialogParty]:
    """Return the two parties of `dialog`: first the one that sent the current in-dialog request,
    then the one that will receive it.
    """
    record = dialog.record()
    leg = record.find_callee(read_leg_field(dialog.encoded_record, dialog.callee_leg_offset, LEG_TAG_INDEX)) or Leg()
    caller = find_dialog_party(worker, record, leg, True)
    callee = find_dialog_party(worker, record, leg, False)
    return (caller, callee) if dialog.from_caller else (callee, caller)


def find_dialog_party(worker: WorkerContext, record: DialogRecord, leg: Leg, is_caller: bool) -> DialogParty:
    """Return the verified identity of the dialog's caller if `is_caller` is True, or else that of
    the callee on `leg`.
    """
    address = record.source if is_caller else leg.destination
    host = canonical_uri_host(b"sip:" + address) if address else b""
    if not is_party_still_in_call(record, is_caller):
        return DialogParty(b"", host, None)
    if not is_caller:
        aor = record.answered_by_aor or local_aor(worker, record.to_uri)
        binding = _find_binding_at_host(worker, aor, leg.contact, host, bool(leg.flags & LEG_FLAG_CALLEE_IS_EXTERNAL))
        return DialogParty(aor if binding is not None else b"", host, binding)
    account, claimed = caller_account(record), local_aor(worker, record.from_uri)
    binding = _find_binding_at_host(worker, account or claimed, record.caller.contact, host, True)
    # the user has authenticated, so the phone's address does not matter
    if account and binding is None:
        binding = _find_binding_by_contact(get_live_bindings(worker, account), record.caller.contact)
    return DialogParty(account if account or Authentication in worker.features else claimed, host, binding)


def _find_binding_at_host(
    worker: WorkerContext, aor: bytes, contact: bytes, host: bytes, contact_must_match: bool
) -> Target | None:
    """Return a binding of `aor` that is reached at `host`, or None.

    The one whose Contact is `contact` is preferred. With `contact_must_match`, no other is
    accepted.
    """
    targets = [binding for binding in get_live_bindings(worker, aor) if _is_reached_at(worker, binding, host)]
    target = _find_binding_by_contact(targets, contact)
    return target if target is not None or contact_must_match else next(iter(targets), None)


def get_live_bindings(worker: WorkerContext, aor: bytes) -> list[Target]:
    """Return the unexpired bindings of an AoR; an empty list if `aor` is empty."""
    registrar = worker.registrar
    return lookup(registrar.location_table, aor, "", worker.wall, registrar.error_counts) if aor else []


def _find_binding_by_contact(bindings: list[Target], contact: bytes) -> Target | None:
    """Return the binding that has this Contact."""
    return next((binding for binding in bindings if normalize_contact(binding.uri) == normalize_contact(contact)), None)


def _is_reached_at(worker: WorkerContext, binding: Target, host: bytes) -> bool:
    """Return True if `host` belongs to a registered contact. That is the case if it is the source
    of the contact's REGISTER, the next hop towards the contact, or another site, at which any
    of its flows may have registered.
    """
    router = worker.features.get(RegistrarNodeRouter)
    homes = () if router is None else router.peer_addresses.values()
    if any(canonical_uri_host(b"sip:" + home) == host for home in homes):
        return True
    if host in hosts_traversed_by_register(worker, binding):
        return True
    if binding.path:
        hop = parse_name_addr(split_commas(binding.path)[0]).uri
    else:
        hop = b"sip:" + binding.received if binding.received else binding.uri
    if canonical_uri_host(hop) != host:
        return False
    # Any user can register a Contact or a Path at a gateway's address.
    address = parse_ip_address_from_uri(hop)
    return not binding.uri_source_flags or address is None or not is_gateway_or_trusted_address(worker, address)


def local_aor(worker: WorkerContext, uri: bytes) -> bytes:
    """Return the AoR for a URI that has a user part and a local domain; empty bytes for any other URI."""
    domains = worker.registrar.rules.domains
    try:
        parsed = parse_uri(uri)
        return domains.aor_key_for_uri(parsed) if parsed.user and domains.is_local_host(parsed.host) else b""
    except BadMessage:
        return b""


def are_in_same_tenant(worker: WorkerContext, aor: bytes, other_aor: bytes) -> bool:
    """Return True if two AoRs are in the same domain, or if the server is configured to ignore the domain of users."""
    is_same_domain = aor.rpartition(b"@")[2] == other_aor.rpartition(b"@")[2]
    return is_same_domain or not worker.registrar.rules.domains.has_per_domain_users
