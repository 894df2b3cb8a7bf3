"""Replaces an extension by its user's public number when a call leaves the tenant, where it means somebody else."""

from __future__ import annotations

from proxy.core.context import WorkerContext
from proxy.core.privacy import is_anonymous_uri
from proxy.core.proxy_request import ProxyRequest
from proxy.errors import BadMessage
from proxy.features.access.tenants import is_any_in_other_tenant
from proxy.features.auth.directory_records import is_public_number
from proxy.features.auth.known_users import get_number_owner, get_profile
from proxy.features.caller_id.evidence import user_uri
from proxy.features.caller_id.recipients import Recipients
from proxy.gateways.roles import CARRIER
from proxy.sip.header_ids import FROM
from proxy.sip.headers import parse_name_addr, rewrite_name_addr, split_commas
from proxy.sip.uri import parse_uri, unescape_user


def present_public_numbers(request: ProxyRequest, recipients: Recipients) -> None:
    """Replace the extensions in From, P-Asserted-Identity and Diversion for the recipients outside their tenants."""
    forwarding, worker, changes = request.forwarding, request.worker, request.forwarding.header_changes()
    verified = unescape_user(parse_uri(request.verified_caller_uri).user) if request.verified_caller_uri else b""
    chosen = verified if _is_public(verified) else b""  # a PBX has many numbers, and names one in any identity header
    sender = changes.new_header_value(FROM) or request.message.header(FROM) or b""
    if (public_sender := _make_public(worker, sender, recipients, chosen)) != sender:
        forwarding.rewrite_from_to_or_call_id(FROM, public_sender)
    _replace_in_header(request, b"P-Asserted-Identity", recipients, chosen)
    _replace_in_header(request, b"Diversion", recipients._replace(mailbox=b""), b"")  # voicemail needs the user's name


def _replace_in_header(request: ProxyRequest, name: bytes, recipients: Recipients, chosen: bytes) -> None:
    changes = request.forwarding.header_changes()
    try:
        values = [value for line in changes.values_after_changes(name) for value in split_commas(line)]
        public_values = [_make_public(request.worker, value, recipients, chosen) for value in values]
    except BadMessage:  # a gateway's malformed header passes unchanged
        return
    if public_values != values:
        changes.remove(name)
        for value in public_values:
            changes.add(name, value)


def _make_public(worker: WorkerContext, value: bytes, recipients: Recipients, chosen: bytes) -> bytes:
    """Return a header value with `User.number` in place of a local user name. For an extension, `chosen` beats that."""
    address = parse_name_addr(value)
    uri = parse_uri(address.uri)
    name, domain = unescape_user(uri.user), worker.registrar.rules.domains.local_domain_for_host(uri.host)
    if not domain or is_anonymous_uri(uri) or not _leaves_tenant(worker, domain, recipients):
        return value
    user = name.partition(b";")[0]
    owner = b"" if _is_public(user) else get_number_owner(worker, uri.user, domain)
    number = (owner and chosen) or get_profile(worker, owner or user + b"@" + domain).number.encode()
    if number in (b"", user):
        return value
    return rewrite_name_addr(address, b"" if address.display == name else None, user_uri(number, domain))


def _leaves_tenant(worker: WorkerContext, domain: bytes, recipients: Recipients) -> bool:
    domains, users = worker.registrar.rules.domains, recipients.list_users()
    return CARRIER in recipients.roles or is_any_in_other_tenant(domains, domain, users)


def _is_public(name: bytes) -> bool:
    return is_public_number(name.partition(b";")[0].decode("utf-8", "replace"))
