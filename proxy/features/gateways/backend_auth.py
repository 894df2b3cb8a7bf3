"""Failure responses of a PBX that authenticates the phones itself, behind this server as an edge proxy."""

from __future__ import annotations

from typing import Final

from proxy.core.branch import Branch
from proxy.core.privacy import claimed_caller_uri, describe_offender, is_trusted_address
from proxy.core.proxy_request import ProxyRequest
from proxy.features.policy_tools.services import PolicyServices
from proxy.gateways.gateway import Gateway
from proxy.registrar.devices import list_bindings
from proxy.registrar.layout import DIGEST_USERNAME_FIELD
from proxy.sip.digest_client import parse_challenge
from proxy.sip.header_ids import AUTHORIZATION, PROXY_AUTHENTICATE, PROXY_AUTHORIZATION, REASON, WWW_AUTHENTICATE
from proxy.sip.message import Message, parse
from proxy.sip.uri import Uri, escape_user, parse_uri, unescape_user

_UNAVAILABLE_STATUS_LINE: Final = b"SIP/2.0 480 Temporarily Unavailable\r\n"
DigestParameters = dict[bytes, bytes]


def on_backend_failure(request: ProxyRequest, gateway: Gateway, branch: Branch) -> bool:
    """Handle a gateway's failure response. Return True if the request must not fail over.

    That is so if the gateway has accepted the phone's credentials. Another one would only challenge the phone again.
    """
    response = branch.response
    if response is None or gateway.username or not (credentials := _forwarded_credentials(request)):
        return False
    if not branch.ringing_since and (rejected := _find_rejected_credentials(credentials, response)) is not None:
        _report_wrong_password(request, gateway, rejected)
    if request.method == "REGISTER" or response.named(b"Retry-After"):
        return False
    if response.status == 503 and response.named(b"Reason") and not request.worker.forwards_503:
        # Asterisk reports an offline extension like this, and the phone would get 500 (RFC 3261 §16.7).
        branch.status, branch.response = 480, parse(_UNAVAILABLE_STATUS_LINE + response.data.partition(b"\n")[2])
        branch.forwarded_response = _UNAVAILABLE_STATUS_LINE + branch.forwarded_response.partition(b"\n")[2]
    return True


def find_digest_username(request: ProxyRequest) -> bytes:
    """Return the one user name in the credentials that a request has for a PBX, without a domain; else b""."""
    users = {each.get(b"username", b"").partition(b"@")[0] for each in _forwarded_credentials(request)}
    return users.pop() if len(users) == 1 else b""


def _forwarded_credentials(request: ProxyRequest) -> list[DigestParameters]:
    """Return the sender's digest credentials, unless it has authenticated to this server or is a trunk."""
    message, forwarding = request.message, request.forwarding
    received = [*message.headers(AUTHORIZATION), *message.headers(PROXY_AUTHORIZATION)]
    if not received or forwarding.authenticated_caller or is_trusted_address(request.worker, request.source):
        return []
    changes = forwarding.header_changes()
    sent = changes.values_after_changes(b"Authorization") + changes.values_after_changes(b"Proxy-Authorization")
    return [fields for value in received if value in sent and (fields := parse_challenge(value)).get(b"response")]


def _find_rejected_credentials(credentials: list[DigestParameters], response: Message) -> DigestParameters | None:
    """Return the credentials that a response shows to be wrong, or None."""
    if response.status == 403:
        # A PBX has a cause for a call, such as a barred number, only after it has accepted the credentials.
        return None if response.cseq_method != "REGISTER" and response.has(REASON) else credentials[0]
    challenges = map(parse_challenge, [*response.headers(WWW_AUTHENTICATE), *response.headers(PROXY_AUTHENTICATE)])
    realms = {each.get(b"realm") for each in challenges if each.get(b"stale", b"").lower() != b"true"}
    return next((each for each in credentials if each.get(b"realm") in realms), None)


def _report_wrong_password(request: ProxyRequest, gateway: Gateway, credentials: DigestParameters) -> None:
    """Log the phone's address, which the PBX does not see, and count the failure towards a ban."""
    worker, user, source = request.worker, credentials.get(b"username", b""), request.source.host
    # A registered phone reuses its last nonce, and not every PBX calls an expired or foreign nonce stale. It may also
    # get a plain 403 for a barred number.
    if _is_registered_at_source(request):
        return
    if (bans := worker.features[PolicyServices].bans) is not None:
        bans.count_wrong_password(source.decode())
    realm, reason = credentials.get(b"realm", b""), f"rejected by {gateway.name}"
    worker.log.warning(
        "login refused", **describe_offender(worker, request.source), user=user, realm=realm, reason=reason
    )


def _is_registered_at_source(request: ProxyRequest) -> bool:
    """Return True if the request's sender has a binding at its source address, and names no other user."""
    worker, source, username = request.worker, request.source, find_digest_username(request)
    if not username:
        return False
    aor = _find_sender_aor(request, username)
    is_named = unescape_user(aor.user) == username
    for phone in worker.registrar.lookup_targets(aor, "", worker.wall):
        address = parse_uri(b"sip:" + phone.received if phone.received else phone.uri)
        if address.host == source.host and address.port in (0, source.port):
            bindings = list_bindings(worker.registrar.location_table.read(phone.aor))
            return is_named or any(each.optional_fields.get(DIGEST_USERNAME_FIELD) == username for each in bindings)
    return False


def _find_sender_aor(request: ProxyRequest, username: bytes) -> Uri:
    """Return the URI under which a sender would be registered, also if it withholds its number."""
    message = request.message
    if request.method == "REGISTER":
        return parse_uri(message.to_uri)
    return claimed_caller_uri(message) or parse_uri(b"sip:%b@%b" % (escape_user(username), message.uri.hostport))
