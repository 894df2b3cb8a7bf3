"""Identification of the local users who are the caller and the callee of a tracked dialog.

From, To and Contact are chosen by the parties, so they prove nothing. The caller is the user who
authenticated, and the callee is the owner of the binding that answered.
"""

from __future__ import annotations

from proxy.core.context import WorkerContext
from proxy.core.proxy_request import ProxyRequest
from proxy.core.user import User
from proxy.dialog.encoding.layout import LEG_FLAG_CALLEE_IS_EXTERNAL
from proxy.dialog.view import Party
from proxy.errors import BadMessage
from proxy.features.access.tenants import are_in_same_tenant
from proxy.features.auth.authentication import Authentication
from proxy.features.auth.trunk_accounts import TrunkAccounts
from proxy.features.home_nodes.forwarding import RegistrarNodeRouter
from proxy.features.toll_fraud.destinations import (
    hosts_traversed_by_register,
    is_gateway_or_trusted_address,
    parse_ip_address_from_uri,
)
from proxy.features.toll_fraud.protected import canonical_uri_host
from proxy.registrar.devices import contact_hostport
from proxy.registrar.domains import Domains
from proxy.registrar.lookup import Target, lookup
from proxy.sip.headers import parse_name_addr, split_commas
from proxy.sip.uri import escape_user, parse_uri
from proxy.subscriptions.user_calls import normalize_contact


def verified_aor(worker: WorkerContext, party: Party) -> bytes:
    """Return a party's user@domain; empty unless it is known to be a local user, and still in the call."""
    is_verified = (
        party.account or Authentication not in worker.features if party.is_caller else find_binding_of(worker, party)
    )
    return party.account or local_aor(worker, party.uri) if is_verified and party.is_in_call else b""


def find_binding_of(worker: WorkerContext, party: Party) -> Target | None:
    """Return the registered contact at a party's end of the call, or None."""
    if not party.is_in_call:
        return None
    aor = party.account or local_aor(worker, party.uri)
    contact_must_match = party.is_caller or bool(party.flags & LEG_FLAG_CALLEE_IS_EXTERNAL)
    binding = _find_binding_at_host(worker, aor, party.contact, initial_host_of(party), contact_must_match)
    if binding is not None and contact_must_match and not party.is_caller and not party.account:
        return binding if leads_to_address(binding, party.address) else None  # customers share hosts behind a NAT
    if binding is None and party.is_caller and party.account:  # it has authenticated, so its address does not matter
        return _find_binding_by_contact(get_live_bindings(worker, aor), party.contact)
    return binding


def leads_to_address(binding: Target, address: bytes) -> bool:
    """Return True if a binding's own REGISTER came from an address, so that requests for it go there directly."""
    is_direct = not binding.path and not binding.source_hosts_of_register
    return is_direct and hostport_of_binding(binding) == address.partition(b";")[0]


def hostport_of_binding(binding: Target) -> bytes:
    """Return the host and port to which requests for a binding without a Path are sent."""
    return binding.received.partition(b";")[0] or contact_hostport(binding.uri)


def initial_host_of(party: Party) -> bytes:
    """Return the canonical host that the INVITE came from or was sent to; empty if unknown."""
    return canonical_uri_host(b"sip:" + party.address) if party.address else b""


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
    """Return the unexpired bindings and the fixed contacts of an AoR; an empty list if `aor` is empty."""
    if not aor:
        return []
    registrar, trunks = worker.registrar, worker.features.get(TrunkAccounts)
    bindings = lookup(registrar.location_table, aor, "", worker.wall, registrar.error_counts)
    return bindings if trunks is None else bindings + trunks.list_fixed_contacts(aor)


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
    if binding.is_fixed_contact and worker.features[TrunkAccounts].has_address(binding.aor, host):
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


def find_user_of_party(worker: WorkerContext, party: Party) -> bytes:
    """Return the result of dialog tracking's `find_user_of`, which this package must not import."""
    observer = worker.features.dialog_observer
    return b"" if observer is None else observer.find_user_of(party)


async def may_act_as(request: ProxyRequest, user: User, aor: bytes) -> bool:
    """Return True if `aor` is that of an authenticated user, or one under which that user may register."""
    auth: Authentication = request.worker.features[Authentication]
    owner = auth.user_for_aor(aor)
    uri = parse_uri(b"sip:%b@%b" % (escape_user(owner.name), owner.domain))
    if user.name == owner.name and are_in_same_tenant(request.worker.registrar.rules.domains, user.aor, aor):
        return True
    return auth.is_uri_of_user(request, user, uri) or bool(await auth.user_owns_alias(request, user, uri))


def local_aor(worker: WorkerContext, uri: bytes) -> bytes:
    """Return the AoR for a URI that has a user part and a local domain; empty bytes for any other URI."""
    return local_aor_in(worker.registrar.rules.domains, uri)


def local_aor_in(domains: Domains, uri: bytes) -> bytes:
    """Return the AoR for a URI that has a user part and one of these domains; empty bytes for any other URI."""
    try:
        parsed = parse_uri(uri)
        return domains.aor_key_for_uri(parsed) if parsed.user and domains.is_local_host(parsed.host) else b""
    except BadMessage:
        return b""
