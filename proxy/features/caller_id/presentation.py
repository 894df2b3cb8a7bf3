"""What the server does to the caller ID of each relayed request, whether or not the policy screens it.

It removes the identities that an untrusted sender claims (RFC 3325 §5), and keeps a withheld number from untrusted
parties (RFC 3323 §5). Whatever the policy has set itself stays, except an extension that would leave its tenant.
"""

from __future__ import annotations

from proxy.constants import SIP_PORT
from proxy.core.default_checks import DefaultChecks
from proxy.core.forwarding import ForwardingState
from proxy.core.next_hop.locate import address_if_ip_literal
from proxy.core.privacy import is_anonymous_uri, is_trusted_address
from proxy.core.proxy_request import ProxyRequest
from proxy.core.targets import target_for_request_uri
from proxy.core.withheld import is_withheld, is_withheld_address
from proxy.dialog.feature_state.topology_hiding import FLAG_B2BUA, FLAG_KEEP_CONTACT_USER, TopologyHidingState
from proxy.features.access.sender_check import are_phones, is_trusted_sender
from proxy.features.access.transit import Destination
from proxy.features.auth.authentication import Authentication
from proxy.features.auth.caller_numbers import number_in
from proxy.features.auth.known_users import get_profile
from proxy.features.caller_id.claims import remove_unverified_claims
from proxy.features.caller_id.display_names import find_display_name
from proxy.features.caller_id.public_numbers import present_public_numbers
from proxy.features.caller_id.recipients import find_recipients
from proxy.features.caller_id.screening import (
    apply_screening,
    find_verified_uri,
    is_acceptable_name,
    request_identity_privacy,
)
from proxy.features.caller_id.unverified import is_marked_as_unverified, mark_unverified_caller
from proxy.features.caller_id.voicemail import name_mailbox
from proxy.features.toll_fraud.protected import GatewayAndTrustedAddresses
from proxy.features.topology_hiding.b2bua_tags import B2BUA_CALL_ID_PREFIX
from proxy.features.topology_hiding.call_ids import create_hiding_state
from proxy.features.topology_hiding.external_headers import MASKED_CALL_ID_PREFIX
from proxy.features.topology_hiding.withheld import contains_any, list_revealing_headers, list_revealing_texts
from proxy.gateways.gateway import GatewaySet
from proxy.registrar.lookup import Target
from proxy.sip.header_ids import CONTACT, FROM, P_ASSERTED_IDENTITY, VIA
from proxy.sip.headers import parse_name_addr, rewrite_name_addr, split_commas
from proxy.sip.uri import parse_uri


def protect_caller_id(request: ProxyRequest, targets: list[Target] | None, gateways: str | GatewaySet | None) -> None:
    """Prepare an initial request for `targets`, for `gateways`, or with neither for its own Route or Request-URI."""
    if request.in_dialog or request.worker.features.get(DefaultChecks) is None:
        return
    forwarding = request.forwarding
    if not forwarding.is_invite and request.method == "REGISTER":
        return
    is_user = len(forwarding.authenticated_caller) > 0
    is_asserted = not is_user and (request.is_transfer_invite or is_trusted_sender(forwarding))
    has_auth = is_user or request.worker.features.get(Authentication) is not None
    has_claimed = not is_asserted and remove_unverified_claims(forwarding, has_auth)
    if is_user and request._is_emergency():
        _identify_emergency_caller(request)
    elif is_user and not _has_asserted_identity(forwarding):
        _remove_other_number_from_name(request)
        if has_claimed or is_withheld(forwarding.message, forwarding.pending_header_changes):
            _assert_identity(forwarding, find_verified_uri(request))
        if forwarding.is_invite or request.method == "MESSAGE":
            _present_display_name(request)
    elif has_auth and request.forwarded_by is not None and (targets is None or not are_phones(targets)):
        _screen_forwarded_call(request, is_user or is_asserted)
    if is_withheld(forwarding.message, forwarding.pending_header_changes) and not request._is_emergency():
        untrusted = _list_untrusted(forwarding, targets) if gateways is None else []
        if untrusted or (has_auth and (is_user or is_asserted)):
            _withhold(forwarding, is_asserted, len(untrusted) > 0)
        if untrusted:
            _remove_revealing_headers(forwarding, untrusted, targets is None)
            _hide_topology(forwarding, is_asserted)
    if has_auth and (forwarding.is_invite or request.method == "MESSAGE"):
        _adapt_to_recipients(request, targets if gateways is None else gateways, is_user or is_asserted)


def _adapt_to_recipients(request: ProxyRequest, destination: Destination, is_verified: bool) -> None:
    """Apply the rules that depend on who receives a request. The usual call needs none, and no lookup."""
    forwarding = request.forwarding
    is_unverified = not is_verified and not _has_asserted_identity(forwarding)
    may_show_extension = _may_show_extension(request, destination)
    if not (is_unverified or may_show_extension or _may_be_voicemail(forwarding, destination)):
        return
    recipients = find_recipients(request, destination)
    if is_unverified:
        mark_unverified_caller(request, recipients)
    if forwarding.is_invite and recipients.mailbox:
        name_mailbox(request, recipients.mailbox)
    if may_show_extension:
        present_public_numbers(request, recipients)


def _may_show_extension(request: ProxyRequest, destination: Destination) -> bool:
    """Return False if a request certainly shows only public numbers, or stays within its sender's domain."""
    if request.forwarded_by is not None or request.is_transfer_invite:
        return True
    account, alias = request.forwarding.authenticated_caller, request.verified_caller_uri
    if len(account) == 0:
        return False
    if account.startswith(b"+") and (len(alias) == 0 or alias.startswith(b"sip:+")):
        return get_profile(request.worker, account).number.encode() not in (b"", account.partition(b"@")[0])
    if not isinstance(destination, list):
        return True
    domain = account[account.rfind(b"@") :]
    for target in destination:  # noqa: SIM110 - no closures in cdef
        if not target.aor.endswith(domain):
            return True
    return False


def _may_be_voicemail(forwarding: ForwardingState, destination: Destination) -> bool:
    if isinstance(destination, list) and are_phones(destination):
        return False
    gateways = forwarding.worker.features[GatewayAndTrustedAddresses].gateways
    if gateways is None or not gateways.roles.voicemail_sets:
        return False
    return not isinstance(destination, str) or ":" in destination or destination in gateways.roles.voicemail_sets


def _has_asserted_identity(forwarding: ForwardingState) -> bool:
    """Return True if a request will be sent with P-Asserted-Identity."""
    changes, is_received = forwarding.pending_header_changes, forwarding.message.has(P_ASSERTED_IDENTITY)
    if changes is None:
        return is_received
    if changes.has_added_header(P_ASSERTED_IDENTITY):
        return True
    return is_received and len(changes.values_after_changes(b"P-Asserted-Identity")) > 0


def _assert_identity(forwarding: ForwardingState, uri: bytes) -> None:
    forwarding.header_changes().add(b"P-Asserted-Identity", b"<" + uri + b">")


def _identify_emergency_caller(request: ProxyRequest) -> None:
    """Present a user's number even if it is withheld, so that the emergency centre can call back."""
    forwarding, changes = request.forwarding, request.forwarding.header_changes()
    new_from = changes.new_header_value(FROM)
    has_identity = _has_asserted_identity(forwarding)
    if not has_identity and (not new_from or is_withheld_address(parse_name_addr(new_from))):
        apply_screening(request, b"", (), None)
    elif not has_identity:  # the policy has chosen the number
        _assert_identity(forwarding, parse_name_addr(new_from).uri)
    changes.remove(b"Privacy")


def _remove_other_number_from_name(request: ProxyRequest) -> None:
    """Remove a user's display name if it shows another number. `authorize` has verified only the URI."""
    forwarding = request.forwarding
    received = forwarding.message.from_addr
    name = received.display
    if len(name) == 0 or name.lower() == b"anonymous" or is_acceptable_name(name, received.uri):
        return
    new_from = forwarding.header_changes().new_header_value(FROM)
    sender = parse_name_addr(new_from) if new_from else received
    if sender.display == name and not is_acceptable_name(name, find_verified_uri(request)):
        forwarding.rewrite_from_to_or_call_id(FROM, rewrite_name_addr(sender, b"", None))


def _present_display_name(request: ProxyRequest) -> None:
    """Put a user's stored name into From, unless the call is withheld or the policy has set a name."""
    forwarding, name = request.forwarding, find_display_name(request)
    if not name or is_withheld(forwarding.message, forwarding.pending_header_changes):
        return
    received, new_from = forwarding.message.from_addr, forwarding.header_changes().new_header_value(FROM)
    sender = parse_name_addr(new_from) if new_from else received
    if sender.display != name and sender.display in (b"", received.display):
        forwarding.rewrite_from_to_or_call_id(FROM, rewrite_name_addr(sender, name, None))


def _screen_forwarded_call(request: ProxyRequest, is_verified: bool) -> None:
    """Keep a user from presenting any number by forwarding or transferring an unauthenticated call to a carrier."""
    forwarding = request.forwarding
    if FROM in forwarding.headers_before_rewrite and not is_marked_as_unverified(forwarding):
        return
    if not _has_asserted_identity(forwarding):
        apply_screening(request, b"", (), None)
    elif not is_verified:  # the identity is the policy's, but many carriers present From
        _show_asserted_identity(forwarding)


def _show_asserted_identity(forwarding: ForwardingState) -> None:
    """Replace the caller in From by the one in P-Asserted-Identity, or by nobody if the call is withheld."""
    if is_withheld(forwarding.message, forwarding.pending_header_changes):
        forwarding.anonymize_from()
        return
    values = forwarding.header_changes().values_after_changes(b"P-Asserted-Identity")
    identity = parse_name_addr(split_commas(values[0])[0])
    sender = rewrite_name_addr(forwarding.message.from_addr, identity.display, identity.uri)
    forwarding.rewrite_from_to_or_call_id(FROM, sender)


def _list_untrusted(forwarding: ForwardingState, targets: list[Target] | None) -> list[Target]:
    """Return the targets that are phones, or whose next hop is neither a gateway nor in the `address` table."""
    candidates = [target_for_request_uri(forwarding)] if targets is None else targets
    return [target for target in candidates if target.aor or not _leads_to_trusted_server(forwarding, target)]


def _leads_to_trusted_server(forwarding: ForwardingState, target: Target) -> bool:
    hop = forwarding.next_hop(target)
    address = address_if_ip_literal(hop.maddr or hop.host, hop.port or SIP_PORT)
    if address is not None:
        return is_trusted_address(forwarding.worker, address)
    gateways = forwarding.worker.features[GatewayAndTrustedAddresses].gateways
    return gateways is not None and (hop.maddr or hop.host) in gateways.configured_host_names


def _withhold(forwarding: ForwardingState, is_asserted: bool, is_for_untrusted: bool) -> None:
    """Make From anonymous, and move a number that the trust domain has put there into P-Asserted-Identity."""
    uri = forwarding.message.from_uri
    if is_asserted and not _has_asserted_identity(forwarding) and not is_anonymous_uri(parse_uri(uri)):
        _assert_identity(forwarding, uri)
    if is_for_untrusted or FROM not in forwarding.headers_before_rewrite:  # a carrier may need the policy's From
        forwarding.anonymize_from()
    request_identity_privacy(forwarding)


def _remove_revealing_headers(forwarding: ForwardingState, targets: list[Target], is_default_target: bool) -> None:
    """Keep the identity headers, and any other header that has the caller's number, from `targets`."""
    names = list_revealing_headers(forwarding.message, _list_caller_texts(forwarding))
    for name in names if is_default_target else ():
        forwarding.header_changes().remove(name)
    flows = [*targets]
    for target in flows:
        target.removed_headers = (*(target.removed_headers or ()), *names)
        if target.fallback_outbound_flow is not None:
            flows.append(target.fallback_outbound_flow)


def _hide_topology(forwarding: ForwardingState, is_asserted: bool) -> None:
    """Hide Contact, Via, the SDP's names, and a Call-ID or tag with the number, unless a trusted sender has done so."""
    message, signer = forwarding.message, forwarding.worker.branch_and_route_signer
    hiding = forwarding.topology_hiding_state or create_hiding_state(signer, b"", b"")
    texts, flags = _list_caller_texts(forwarding), hiding.flags.replace(FLAG_KEEP_CONTACT_USER, b"")
    prefix = hiding.call_id_prefix
    if contains_any(message.from_tag, texts):  # only B2BUA mode replaces tags
        flags, prefix = flags if hiding.is_b2bua else flags + FLAG_B2BUA, prefix or B2BUA_CALL_ID_PREFIX
    elif contains_any(message.call_id, texts):
        prefix = prefix or MASKED_CALL_ID_PREFIX
    elif is_asserted and not contains_any(b"".join([*message.headers(VIA), message.body]), texts):
        users = {number_in(message.header(header)).lower() for header in (FROM, CONTACT)}
        if users <= {b"", b"anonymous"} and not contains_any(b"".join(message.headers(CONTACT)), texts):
            return
    forwarding.adds_record_route = True
    forwarding.topology_hiding_state = TopologyHidingState(flags, prefix)


def _list_caller_texts(forwarding: ForwardingState) -> list[bytes]:
    """Return the texts by which a message would reveal the caller."""
    users = [number_in(forwarding.message.header(header)) for header in (FROM, CONTACT, P_ASSERTED_IDENTITY)]
    return list_revealing_texts([*users, forwarding.authenticated_caller.rpartition(b"@")[0]])
