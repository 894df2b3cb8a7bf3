"""Toll fraud rules that decide whether a URI supplied by a user agent may route a request to a
gateway or another trusted address (protected.py).

`Target.uri_source_flags` says where the URI came from. A target that the policy built is not
checked.

    TARGET_FROM_REGISTRATION_FLAG    allowed if the REGISTER came from that host
    TARGET_FROM_3XX_OR_REFER_FLAG    never allowed: the policy must route these itself
    TARGET_FROM_SIGNED_ROUTE_FLAG    allowed if the dialog's recipient is at a protected address
    TARGET_FROM_UNSIGNED_ROUTE_FLAG  allowed if the sender is trusted or has authenticated
    TARGET_FROM_REQUEST_URI_FLAG     allowed unless it leads to a gateway, where it would bypass the policy's limits
"""

from __future__ import annotations

import re
from typing import Final

import cython

from proxy.constants import SIP_PORT
from proxy.core.context import WorkerContext
from proxy.core.forwarding import ForwardingState
from proxy.core.next_hop.locate import address_if_ip_literal
from proxy.core.signing.flow_token import sign_callee_contact
from proxy.dialog.billing.rejection_sources import REJECTED_FORBIDDEN_TARGET
from proxy.dialog.dialog import Dialog
from proxy.dialog.encoding.layout import (
    FLAG_CALLER_TLS_VERIFIED,
)
from proxy.dialog.tracker import PLACEHOLDER_DIALOG_ID
from proxy.dialog.view import Party
from proxy.errors import BadMessage
from proxy.features.auth.address_groups import AddressGroups
from proxy.features.auth.authentication import Authentication
from proxy.features.toll_fraud.protected import (
    GatewayAndTrustedAddresses,
    canonical_host,
    canonical_uri_host,
    normalize_host_of_address,
)
from proxy.features.toll_fraud.reporting import log_denied_request
from proxy.limits.counters import REQUESTS_TO_FORBIDDEN_TARGETS
from proxy.registrar.layout import (
    TARGET_DENIED_AS_TOLL_FRAUD_FLAG,
    TARGET_FROM_3XX_OR_REFER_FLAG,
    TARGET_FROM_REGISTRATION_FLAG,
    TARGET_FROM_REQUEST_URI_FLAG,
    TARGET_FROM_SIGNED_ROUTE_FLAG,
    TARGET_FROM_UNSIGNED_ROUTE_FLAG,
)
from proxy.registrar.lookup import Target
from proxy.sip.address import Address
from proxy.sip.headers import parse_name_addr, split_commas
from proxy.sip.uri import parse_uri, unescape_user

if not cython.compiled:
    from proxy.sip.grammar import contains_text

STATUS_FORBIDDEN: Final = 403
STATUS_UNAVAILABLE: Final = 480
_CHARGEABLE_METHODS: Final = ("INVITE", "REFER", "MESSAGE")
# Record-Route parameters of an untracked dialog; route.py collects those that start with "calle".
_TRUSTED_CALLER_ROUTE_PARAM: Final = b";caller-trusted="
_TRUSTED_CALLEE_ROUTE_PARAM: Final = b";callee-trusted="
_DIALLED_NUMBER_PATTERN: Final = re.compile(rb"(?:\d[^a-zA-Z\d]*){3}")


def is_destination_allowed(forwarding_state: ForwardingState, target: Target, address: Address) -> bool:
    """Return True if toll fraud protection allows the request to be sent to `address`.

    If not, the denial is logged and counted, and `target` is marked as denied.
    """
    worker = forwarding_state.worker
    if not is_gateway_or_trusted_address(worker, address) and not _uri_has_gateway_host_name(
        worker, forwarding_state.next_hop(target).raw
    ):
        return True
    if target.uri_source_flags == TARGET_FROM_REGISTRATION_FLAG:
        is_allowed, origin = (_is_address_allowed_for_binding(worker, target, address), "registered contact")
    elif target.uri_source_flags == TARGET_FROM_SIGNED_ROUTE_FLAG:
        is_allowed, origin = (_is_address_allowed_for_dialog(forwarding_state, target, address), "in-dialog target")
    elif target.uri_source_flags == TARGET_FROM_UNSIGNED_ROUTE_FLAG:
        is_known = bool(forwarding_state.authenticated_caller) or is_trusted_source(worker, forwarding_state.source)
        is_allowed = is_known or forwarding_state.message.method not in _CHARGEABLE_METHODS
        origin = "in-dialog target"
    elif target.uri_source_flags == TARGET_FROM_REQUEST_URI_FLAG:
        is_gateway = _is_gateway_host(worker, normalize_host_of_address(address))
        is_allowed = not is_gateway and not _uri_has_gateway_host_name(worker, target.uri)
        is_allowed = is_allowed or (forwarding_state.is_invite and len(target.next_hop) > 0)  # set by the policy
        origin = forwarding_state.message.method + " target"
    else:
        is_allowed, origin = False, "redirect or transfer target"
    if not is_allowed:
        target.uri_source_flags |= TARGET_DENIED_AS_TOLL_FRAUD_FLAG
        worker.counters.add(REQUESTS_TO_FORBIDDEN_TARGETS, 1)
        detail = b"%b %b leads to %b" % (origin.encode(), target.uri, address.hostport)
        log_denied_request(
            forwarding_state, REJECTED_FORBIDDEN_TARGET, sip_status_for_denied_target(target), detail, target.aor
        )
    return is_allowed


def sip_status_for_denied_target(target: Target) -> int:
    """Return the status with which a branch fails if toll fraud protection denies it.

    It is 480 for a registered contact, as if the phone were unreachable, and otherwise 403.
    """
    return STATUS_UNAVAILABLE if target.uri_source_flags & TARGET_FROM_REGISTRATION_FLAG else STATUS_FORBIDDEN


def is_gateway_or_trusted_address(worker: WorkerContext, address: Address) -> bool:
    """Return True if toll fraud protection guards `address`, because it is a gateway, a trusted
    address, this node or a cluster peer.
    """
    protected: GatewayAndTrustedAddresses = worker.features[GatewayAndTrustedAddresses]
    return protected.contains(worker.server_identity, address)


def is_trusted_source(worker: WorkerContext, source: Address) -> bool:
    """Return True if requests from `source` come from a gateway or a trusted address."""
    return worker.features[GatewayAndTrustedAddresses].is_trusted_source(source)


def _is_gateway_host(worker: WorkerContext, host: bytes) -> bool:
    gateways = worker.features[GatewayAndTrustedAddresses].gateways
    return gateways is not None and host in gateways.index_by_source_address.hosts


def _uri_has_gateway_host_name(worker: WorkerContext, uri: bytes) -> bool:
    """Return True if a URI has the host name of a gateway, whatever DNS returns for it now."""
    gateways = worker.features[GatewayAndTrustedAddresses].gateways
    return gateways is not None and canonical_uri_host(uri) in gateways.configured_host_names


def parse_ip_address_from_uri(uri: bytes) -> Address | None:
    """Return the IP address in a URI; None if it has a host name or is malformed."""
    try:
        parsed = parse_uri(uri)
    except BadMessage:
        return None
    return address_if_ip_literal(parsed.maddr or parsed.host, parsed.port or SIP_PORT)


def mark_target_as_redirected(forwarding_state: ForwardingState, target: Target) -> None:
    """Record that the target's URI came from a 3xx Contact or a Refer-To.
    Toll fraud protection then denies the target if it leads to a gateway or another trusted host.

    A target whose host the policy has replaced is not marked.
    """
    if not target.uri_source_flags and canonical_uri_host(target.uri) == canonical_uri_host(
        forwarding_state.uri_from_3xx_or_refer
    ):
        target.uri_source_flags = TARGET_FROM_3XX_OR_REFER_FLAG


def mark_target_as_senders_choice(forwarding_state: ForwardingState, target: Target) -> None:
    """Record that a request goes to the host that its sender has named, unless that sender is trusted."""
    worker = forwarding_state.worker
    if target.uri_source_flags or Authentication not in worker.features:
        return
    is_senders_choice = canonical_uri_host(target.uri) == canonical_uri_host(forwarding_state.addressed_uri)
    if is_senders_choice and (
        forwarding_state.authenticated_caller or not is_trusted_source(worker, forwarding_state.source)
    ):
        target.uri_source_flags = TARGET_FROM_REQUEST_URI_FLAG


# -- bindings --------------------------------------------------------------------------------------


def _is_address_allowed_for_binding(worker: WorkerContext, binding: Target, address: Address) -> bool:
    """Return True if a request for a registered contact may go to the protected `address`.

    `address` is a gateway or another trusted host. Toll fraud protection allows it if the REGISTER
    came from there, or if the policy has set the next hop. If the binding has a Path, the later
    Path entries and the Contact must not lead on to another protected host.
    """
    if binding.next_hop:  # set by the policy
        return True
    hosts, host = hosts_traversed_by_register(worker, binding), normalize_host_of_address(address)
    if not binding.path:
        return host in hosts
    if host != hosts[0] and not are_same_carrier_or_pbx(worker, hosts[0], host):
        return False
    # The edge proxy forwards along the rest of the Path, and gateways may trust it as well.
    later_uris = [parse_name_addr(value).uri for value in split_commas(binding.path)[1:]]
    hops = [(uri, [host, *hosts]) for uri in later_uris] + [(binding.uri, hosts[-1:])]
    return not any(
        canonical_uri_host(uri) not in allowed_hosts
        and _is_trusted_host_behind_edge_proxy(worker, uri, hosts[0], uri in later_uris)
        for uri, allowed_hosts in hops
    )


def hosts_traversed_by_register(worker: WorkerContext, binding: Target) -> list[bytes]:
    """Return the hosts that a binding's REGISTER is known to have passed, the nearest first.

    The first host is the source address of the REGISTER. A further host comes from a Via header,
    and counts only if a trusted proxy has recorded it there.
    """
    hosts: list[bytes] = []
    for text in binding.source_hosts_of_register.split():
        hosts.append(canonical_host(text))
        address = address_if_ip_literal(hosts[-1], 0)
        if address is None or not _is_own_or_trusted_host(worker, address):
            break
    return hosts


def _is_own_or_trusted_host(worker: WorkerContext, address: Address) -> bool:
    """Return True if a host is this machine, a gateway, a trusted address or a cluster peer.

    The port is ignored.
    """
    is_own_host = any(address.host == host for host, _ in worker.server_identity.local_host_ports)
    return is_own_host or is_gateway_or_trusted_address(worker, address)


def _is_trusted_host_behind_edge_proxy(worker: WorkerContext, uri: bytes, edge: bytes, is_path: bool) -> bool:
    """Return True if the edge proxy `edge` would forward a request to a gateway or another trusted host.

    `uri` is a hop after the edge proxy in a binding: a Path entry if `is_path` is True, and
    otherwise the Contact.

    Two kinds of host do not count. One is a host that is merely inside a trusted network, because a
    phone's private Contact address may fall into that network. The other is a second interface of
    the edge proxy in a Path entry.
    """
    address = parse_ip_address_from_uri(uri)
    if address is None:
        return _uri_has_gateway_host_name(worker, uri)
    if not is_gateway_or_trusted_address(worker, address):
        return False
    host = normalize_host_of_address(address)
    # a second interface of the edge proxy
    if is_path and are_same_carrier_or_pbx(worker, edge, host):
        return False
    if _is_gateway_host(worker, host):
        return True
    row = worker.features[AddressGroups].find_matching_entry(0, host.decode())
    return row is None or row.mask == (128 if b":" in host else 32)


def are_same_carrier_or_pbx(worker: WorkerContext, host: bytes, other_host: bytes) -> bool:
    """Return True if two hosts belong to the same carrier or PBX.

    They must be in the same gateway set or, if `other_host` is not a gateway, in the same group of
    the `address` table.
    """
    gateways = worker.features[GatewayAndTrustedAddresses].gateways
    if gateways is not None and other_host in gateways.index_by_source_address.hosts:
        host_gateways = gateways.index_by_source_address.gateways_at_host(host)
        other_gateways = gateways.index_by_source_address.gateways_at_host(other_host)
        member_sets = (set(item.members) for item in gateways.sets.values())
        return any(members & host_gateways and members & other_gateways for members in member_sets)
    group = worker.features[GatewayAndTrustedAddresses].address_group_id(host)
    return group >= 0 and group == worker.features[GatewayAndTrustedAddresses].address_group_id(other_host)


# -- dialogs ---------------------------------------------------------------------------------------


def _is_address_allowed_for_dialog(forwarding_state: ForwardingState, target: Target, address: Address) -> bool:
    """Return True if toll fraud protection lets an in-dialog request go to `address`.

    That address is a gateway or another trusted host. The request's recipient must be known to be
    there.
    """
    dialog, method = forwarding_state.dialog, forwarding_state.message.method
    if dialog is not None and dialog.has_leg():
        recipient = dialog.recipient()
        seen_at = recipient.address
        is_verified = seen_at == address.hostport_with_uri_params or _needs_no_address_check(recipient)
        if is_verified or seen_at:
            is_party = is_verified or _is_address_allowed_for_party(forwarding_state.worker, seen_at, address, method)
            # on the second pass of a spiral, the Route parameters prove the party
            if not is_party and not _route_proves_recipient_is_trusted(forwarding_state):
                return False
            return not forwarding_state.is_invite or not _reinvite_dials_new_number(dialog, target.uri)
    if method not in _CHARGEABLE_METHODS:
        return True
    peers = forwarding_state.worker.features[GatewayAndTrustedAddresses].cluster_hosts
    # A peer that hides the topology of its call is in the Request-URI instead of the Route.
    is_routed_on = forwarding_state.get_remaining_routes() or forwarding_state.dialog_id == PLACEHOLDER_DIALOG_ID
    if is_routed_on and normalize_host_of_address(address) in peers:
        return True  # that node checks the next hop
    if is_dialog_record_missing(forwarding_state):
        return method != "REFER" and not _dials_number_not_signed_in_route(forwarding_state, target.uri, address)
    return _route_proves_recipient_is_trusted(forwarding_state)


def _dials_number_not_signed_in_route(forwarding_state: ForwardingState, request_uri: bytes, address: Address) -> bool:
    """Return True if the Request-URI of an in-dialog request contains a phone number that the sender may have made up.

    The number is genuine if the Request-URI is the callee's Contact. A signed parameter in this
    server's Route entry proves that.
    """
    if not _dials_new_number(request_uri, b"", b""):
        return False
    token = sign_callee_contact(
        forwarding_state.worker.branch_and_route_signer, forwarding_state.message, request_uri, address.host
    )
    return not (forwarding_state.is_sent_by_caller and contains_text(forwarding_state.flow_tokens, token))


def _reinvite_dials_new_number(dialog: Dialog, request_uri: bytes) -> bool:
    """Return True if the Request-URI of a re-INVITE dials a number that is new to its dialog."""
    return _dials_new_number(request_uri, dialog.recipient().contact, dialog.outgoing_called_number)


def _needs_no_address_check(party: Party) -> bool:
    """Return True for a caller that its TLS certificate identified, and in calls of OpenSIPS, which have no source."""
    return (party.is_caller and party.dialog.has_flag(FLAG_CALLER_TLS_VERIFIED)) or not party.dialog.source


def _route_proves_recipient_is_trusted(forwarding_state: ForwardingState) -> bool:
    """Return True if an in-dialog request's Route proves that its recipient is a trusted host.

    Gateways count as trusted hosts. The proof is a signed parameter that this server put into its
    Record-Route.
    """
    param_prefix = _TRUSTED_CALLEE_ROUTE_PARAM if forwarding_state.is_sent_by_caller else _TRUSTED_CALLER_ROUTE_PARAM
    message = forwarding_state.message
    caller_tag = message.from_tag if forwarding_state.is_sent_by_caller else message.to_tag
    return contains_text(
        forwarding_state.flow_tokens, _signed_trusted_host_route_param(forwarding_state, param_prefix, caller_tag)
    )


def is_dialog_record_missing(forwarding_state: ForwardingState) -> bool:
    """Return True if an in-dialog request carries a dialog ID, and so should have a dialog record.

    This function does not look the record up. If there is none, the call has ended, the request has
    an invented tag, or the record was lost in a failover.
    """
    return forwarding_state.dialog_id not in (b"", PLACEHOLDER_DIALOG_ID)


def is_pstn_number_at_trusted_host(forwarding_state: ForwardingState, target: Target) -> bool:
    """Return True if a request would dial a phone number at a gateway or another trusted host."""
    worker, hop = forwarding_state.worker, forwarding_state.next_hop(target).raw
    address = parse_ip_address_from_uri(hop)
    if address is None:
        return _uri_has_gateway_host_name(worker, hop) and _dials_new_number(target.uri, b"", b"")
    return is_gateway_or_trusted_address(worker, address) and _dials_number_not_signed_in_route(
        forwarding_state, target.uri, address
    )


def _is_address_allowed_for_party(worker: WorkerContext, party_address: bytes, address: Address, method: str) -> bool:
    """Return True if an in-dialog request may go to `address`, a gateway or trusted host.

    The recipient's Contact is not trusted. Instead, `address` is compared with `party_address`,
    which the initial INVITE came from or was sent to.

    The same host is always allowed. Another host is denied if `party_address` is an IP address that
    toll fraud protection does not guard. In the remaining cases only INVITE, REFER and MESSAGE are
    restricted, by `_is_allowed_alternate_host`.
    """
    if party_address == address.hostport_with_uri_params:
        return True
    seen_address = parse_ip_address_from_uri(b"sip:" + party_address)
    if seen_address is None:
        return method not in _CHARGEABLE_METHODS
    host = normalize_host_of_address(seen_address)
    if host == normalize_host_of_address(address):
        return True
    if not is_gateway_or_trusted_address(worker, seen_address):
        return False
    return method not in _CHARGEABLE_METHODS or _is_allowed_alternate_host(
        worker, host, normalize_host_of_address(address)
    )


def _is_allowed_alternate_host(worker: WorkerContext, party_host: bytes, other_host: bytes) -> bool:
    """Return True if in-dialog requests may go to `other_host`, although the call with their
    recipient was set up through `party_host`.

    Both hosts are gateways or trusted addresses. A carrier may use several hosts, but a customer's
    PBX must not name the carrier as its Contact.
    """
    if _is_gateway_host(worker, party_host):
        return not _is_gateway_host(worker, other_host) or are_same_carrier_or_pbx(worker, party_host, other_host)
    protected = worker.features[GatewayAndTrustedAddresses]
    is_cluster_node = party_host in protected.cluster_hosts or protected.address_group_id(party_host) < 0
    return is_cluster_node or are_same_carrier_or_pbx(worker, party_host, other_host)


def is_dialled_number(user: bytes) -> bool:
    """Return True if a gateway might dial the user part of a URI."""
    return _DIALLED_NUMBER_PATTERN.search(unescape_user(user)) is not None


def _dials_new_number(request_uri: bytes, contact: bytes, number: bytes) -> bool:
    """Return True if the Request-URI of an in-dialog request contains a phone number that the
    dialog has not used before.

    The known numbers are `number`, which is stored with the dialog, and the one in `contact`, the
    recipient's Contact URI. Either may be empty. A new number matters because some gateways treat
    an INVITE with an unknown To tag as a new call (RFC 3261 §12.2.2).
    """
    user = parse_uri(request_uri).user
    if user == number or not is_dialled_number(user):
        return False
    return not contact or user != parse_uri(contact).user


def build_route_params_for_trusted_parties(
    forwarding_state: ForwardingState, is_caller_trusted: bool, is_callee_trusted: bool
) -> bytes:
    """Return the signed Record-Route parameters that mark a call's parties as trusted hosts.

    The flags `is_caller_trusted` and `is_callee_trusted` are True if that party is at a gateway or
    another trusted address. Without dialog tracking, the parameters are what permits later
    in-dialog requests to be sent to that address.
    """
    message = forwarding_state.message
    if message.to_tag:
        return b""
    tokens = (
        _signed_trusted_host_route_param(forwarding_state, _TRUSTED_CALLER_ROUTE_PARAM, message.from_tag)
        if is_caller_trusted
        else b""
    )
    return (
        tokens + _signed_trusted_host_route_param(forwarding_state, _TRUSTED_CALLEE_ROUTE_PARAM, message.from_tag)
        if is_callee_trusted
        else tokens
    )


def _signed_trusted_host_route_param(forwarding_state: ForwardingState, name: bytes, caller_tag: bytes) -> bytes:
    """Return the signed Record-Route parameter which says that a party of the call is a gateway or
    another trusted host.

    `name` is the start of the parameter, and says whether it refers to the caller or to the callee.
    The signature ties it to this call.
    """
    return name + forwarding_state.worker.branch_and_route_signer.sign_record_route(
        forwarding_state.message.call_id, caller_tag, name + forwarding_state.dialog_id
    )


# -- requests that the server originates -----------------------------------------------------------


def may_send_generated_in_dialog_request(worker: WorkerContext, party: Party, method: str, address: Address) -> bool:
    """Return True if toll fraud protection lets a server-generated in-dialog request go to
    `address`. A denial is logged.
    """
    if not is_gateway_or_trusted_address(worker, address) or _needs_no_address_check(party):
        return True
    is_allowed = _is_address_allowed_for_party(worker, party.address, address, method)
    return is_allowed or _deny_server_originated_request(worker, method, address)


def may_send_generated_request_to_contact(
    worker: WorkerContext, binding: Target, method: str, address: Address
) -> bool:
    """Return True if toll fraud protection lets a server-generated request for a registered contact
    go to `address`. A denial is logged.
    """
    if not binding.uri_source_flags or not is_gateway_or_trusted_address(worker, address):
        return True
    return _is_address_allowed_for_binding(worker, binding, address) or _deny_server_originated_request(
        worker, method, address
    )


def _deny_server_originated_request(worker: WorkerContext, method: str, address: Address) -> bool:
    """Log and count a server-generated request that toll fraud protection has denied. The result is always False."""
    worker.counters.add(REQUESTS_TO_FORBIDDEN_TARGETS, 1)
    worker.log.warning("forbidden target", method=method, destination=address.hostport)
    return False
