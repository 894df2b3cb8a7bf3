"""REFER parsing (RFC 3515), and construction of the resulting INVITE and NOTIFYs."""

from __future__ import annotations

from typing import Final, NamedTuple

from proxy.constants import VIA_BRANCH_MAGIC_COOKIE
from proxy.core.header_changes import validate_header_value
from proxy.core.privacy import asks_for_identity_privacy, is_anonymous_uri
from proxy.core.user import User
from proxy.dialog.dialog import Dialog
from proxy.dialog.encoding.record import dialog_key
from proxy.dialog.feature_state.bridge import STEP_CALLING_TARGET, CallPartyReference, TransferState
from proxy.dialog.legs.local_requests import B2BUA_ALLOW_LINE
from proxy.errors import BadMessage
from proxy.features.b2bua.refer_to_headers import split_uri_headers
from proxy.features.caller_id.evidence import bracket_ipv6_host, user_uri
from proxy.features.dialog_tracking.call_setup.identity import header_line
from proxy.features.redirect.diversion import diversion_value
from proxy.features.topology_hiding.call_ids import new_call_id_with_same_worker_hash
from proxy.registrar.domains import Domains
from proxy.sip.header_ids import REFER_TO, REFERRED_BY, TO
from proxy.sip.headers import parse_name_addr, rewrite_name_addr
from proxy.sip.message import Message, parse
from proxy.sip.uri import Uri, parse_uri, uri_with

_TARGET_INVITE_CSEQ: Final = 1  # can start at 1 because the From tag is new
VISUAL_SEPARATORS: Final = b"-.()"  # RFC 3966 §5.1.1


class ReferTarget(NamedTuple):
    """The content of Refer-To: the transfer target's URI and optional Replaces (RFC 3891)."""

    uri: bytes
    replaces: bytes = b""


def parse_refer_to(
    refer: Message, domains: Domains, transferor: User | None = None, is_sender_a_phone: bool = True
) -> ReferTarget | None:
    """Parse a REFER's Refer-To; return None if it is invalid or does not ask for an INVITE.

    A `tel:` URI is converted to a SIP URI in the local domain of the transferor, who is
    `transferor` if known. If `is_sender_a_phone` is set, a number at the sender's own host is
    converted in the same way, because many phones append their address to the number that the user
    entered.
    """
    value = refer.header(REFER_TO)
    if value is None:
        return None
    try:
        address = parse_name_addr(value)
        target_uri, _, headers = address.uri.partition(b"?")
        uri, replaces = parse_uri(target_uri), _replaces_from_uri_headers(headers)
        method = uri.param(b"method") or b"INVITE"
        if method.upper() != b"INVITE" or not (uri.is_sip or uri.scheme == b"tel"):
            return None
        local_uri = _transferor_local_uri(refer, domains, transferor)
        if uri.scheme == b"tel":
            local_uri = local_uri or _default_domain_uri(refer, domains)
            number = uri.user.partition(b";")[0].translate(None, VISUAL_SEPARATORS)
            return ReferTarget(uri_with(local_uri, number, None, None) if local_uri else target_uri, replaces)
        contact_hosts = {parse_uri(item).host for item in map(_uri_of_contact, refer.named(b"Contact")) if item}
        if local_uri is not None and is_sender_a_phone and uri.user and uri.host in contact_hosts:
            return ReferTarget(uri_with(local_uri, uri.user, None, None), replaces)
        return ReferTarget(_without_method_param(target_uri), replaces)
    except (BadMessage, ValueError):
        return None


def _transferor_local_uri(refer: Message, domains: Domains, user: User | None) -> Uri | None:
    """Return the transferor's URI in a local domain, or None if no such URI is known.

    Normally this is the From URI of the REFER. If From has another domain than the known transferor
    `user`, that user's URI is returned instead. This is needed because a callee's From repeats the
    To of the INVITE, where a carrier may have put any URI.
    """
    sender = parse_uri(refer.from_uri)
    domain = domains.local_domain_for_host(sender.host) if sender.is_sip else None
    if user is not None and domain != user.domain and domains.is_local_host(user.domain):
        return parse_uri(build_aor_uri(user))
    return sender if domain else None


def _default_domain_uri(refer: Message, domains: Domains) -> Uri | None:
    """Return a URI with the domain to append to a phone number in Refer-To.

    This is used if the transferor is not in a local domain. The domain is the transferee's local
    domain, or else this server's default domain. The result is None if there is no local domain.
    """
    transferee = parse_uri(refer.to_addr.uri)
    host = domains.local_domain_for_host(transferee.host) if transferee.is_sip else None
    host = host or domains.default_domain or b"".join(domains.configured_domains[:1])
    return parse_uri(b"sip:" + bracket_ipv6_host(host)) if host else None


def build_aor_uri(user: User) -> bytes:
    """Return the address of record of a local user as a SIP URI."""
    return user_uri(user.name, user.domain)


def decode_billed_user(text: bytes) -> User | None:
    """Decode the user who pays for a transfer from the stored transfer state; None if there is none."""
    return User(*text.split(b"\0")) if text else None


def build_referred_by_and_diversion(refer: Message, user: User | None, domains: Domains) -> bytes:
    """Return the Referred-By and Diversion lines that name the transferor to the target.

    Referred-By is copied from the REFER (RFC 3892 §2.2). Diversion is needed because the new call
    shows the transferee's caller ID. Carriers accept a caller ID that is not their customer's only
    if Diversion has one of the customer's numbers. The same holds for a call that a 3xx has
    forwarded.
    """
    sender = parse_uri(refer.from_uri)
    is_anonymous = sender.is_sip and is_anonymous_uri(sender)
    is_own_from = is_anonymous or (sender.is_sip and domains.is_local_host(sender.host))
    transferor_uri = refer.from_uri if user is None else build_aor_uri(user)
    referrer = refer.header(REFERRED_BY) or b"<%b>" % (refer.from_uri if is_own_from else transferor_uri)
    is_private = is_anonymous or asks_for_identity_privacy(refer, None)
    return header_line(b"Referred-By", referrer) + build_diversion_header_line(transferor_uri, is_private)


def build_diversion_header_line(transferor_uri: bytes, is_private: bool = False) -> bytes:
    """Return the Diversion header line for a call that `transferor_uri` transfers."""
    value = diversion_value(transferor_uri, b"deflection")
    return header_line(b"Diversion", value + (b";privacy=full" if is_private else b""))


def derive_dialog_key_for_new_call(existing_dialog_key: bytes, token: bytes) -> bytes:
    """Return the dialog key for a new call that the server places on behalf of the existing dialog
    `existing_dialog_key`, such as the call to a transfer target.

    The call has its own Call-ID, because a trunk that has seen the old one rejects it with 482.
    """
    return dialog_key(new_call_id_with_same_worker_hash(token, existing_dialog_key.partition(b"\0")[0]), token)


def is_sip_uri(uri: bytes) -> bool:
    """Return True if `uri` is a valid SIP or SIPS URI."""
    try:
        return parse_uri(uri).is_sip
    except BadMessage:
        return False


def _uri_of_contact(value: bytes) -> bytes:
    """Return the URI of a Contact header value."""
    return parse_name_addr(value).uri


def _without_method_param(uri: bytes) -> bytes:
    """Return a URI without its `method` parameter."""
    head, *params = uri.split(b";")
    return b";".join([head, *(param for param in params if not param.lower().startswith(b"method="))])


def _replaces_from_uri_headers(headers: bytes) -> bytes:
    """Return the unescaped Replaces value from URI headers (RFC 3261 §19.1.1), or empty bytes.

    Raises ValueError if it contains line breaks or control characters.
    """
    for name, value in split_uri_headers(headers):
        if name.lower() == b"replaces":
            validate_header_value(value)
            return value
    return b""


def has_refer_sub_false(refer: Message) -> bool:
    """Return True if a REFER has `Refer-Sub: false` (RFC 4488)."""
    return any(value.strip().lower() == b"false" for value in refer.named(b"Refer-Sub"))


def transferee_display(state: TransferState) -> bytes:
    """Return the name and URI by which the transferor or the command has called the transferee; may be empty."""
    return (parse(state.refer_request).header(TO) or b"") if state.refer_source else state.transferee_name


def transferee_name_addr(display: bytes, record: Dialog, call_party: CallPartyReference) -> bytes:
    """Return the transferee's URI, with the display name in `display` if that has the same URI."""
    uri = (record.mangled_from_uri or record.from_uri) if call_party.is_caller else record.to_uri
    known = parse_name_addr(display or b"<" + uri + b">")
    return rewrite_name_addr(parse_name_addr(b"<" + uri + b">"), (known.uri == uri and known.display) or None, uri)


def transfer_seed(key: bytes, state: TransferState) -> bytes:
    """Return what identifies the transfer in the call `key`, so that any worker builds the same INVITEs."""
    if state.refer_source:
        refer = parse(state.refer_request)
        return refer.branch + refer.call_id + refer.from_tag
    token = state.target_call_key.split(b"\0")[1]
    return VIA_BRANCH_MAGIC_COOKIE + token + key.partition(b"\0")[0] + token


def build_target_invite(
    refer_target: ReferTarget, key: bytes, caller: bytes, headers: bytes, contact: bytes, via: bytes, offer: bytes
) -> bytes:
    """Build the INVITE from the transferee to the transfer target; `offer` may be empty.

    `key` is the key of the new dialog, and `headers` are extra header lines.
    """
    call_id, tag = key.split(b"\0")[:2]
    lines = [
        b"INVITE %b SIP/2.0\r\n" % refer_target.uri,
        via,
        b"Max-Forwards: 70\r\n",
        b"From: %b;tag=%b\r\n" % (caller, tag),
        b"To: <%b>\r\n" % refer_target.uri,
        b"Call-ID: %b\r\n" % call_id,
        b"CSeq: %d INVITE\r\n" % _TARGET_INVITE_CSEQ,
        b"Contact: <%b>\r\n" % contact,
        B2BUA_ALLOW_LINE,
        headers,
        b"Replaces: %b\r\n" % refer_target.replaces if refer_target.replaces else b"",
        b"Content-Type: application/sdp\r\n" if offer else b"",
        b"Content-Length: %d\r\n\r\n%b" % (len(offer), offer),
    ]
    return b"".join(lines)


def make_server_initiated_transfer(
    transferor: CallPartyReference, target: bytes, token: bytes, command: bytes, transferee_name: bytes = b""
) -> TransferState:
    """Build the state of a transfer that this server starts itself.

    Args:
        transferor: The party that the transfer target replaces.
        target: The URI of the transfer target.
        token: A unique string, which becomes the From tag of the call to the target.
        command: What has started the transfer, for the CDR.
        transferee_name: The name and URI under which the target sees the transferee, if they are to be overridden.
    """
    state = TransferState(STEP_CALLING_TARGET, suppress_notify=1, control_command=command, target=target)
    state.callee_tag, state.transferor_is_caller = transferor.callee_tag, int(transferor.is_caller)
    state.target_call_key = derive_dialog_key_for_new_call(transferor.dialog_key, token)
    state.transferee_name = transferee_name
    return state


def build_refer_notify_headers_and_body(
    refer_cseq: int, status_and_reason: bytes, terminates_subscription: bool
) -> tuple[bytes, bytes]:
    """Return the headers and the sipfrag body of a NOTIFY that reports the progress of a transfer
    (RFC 3515 §2.4.4). `refer_cseq` is the REFER's CSeq, and `status_and_reason` the status code and
    reason to report. `terminates_subscription` terminates the subscription.
    """
    state = b"terminated;reason=noresource" if terminates_subscription else b"active;expires=300"
    headers = b"Event: refer;id=%d\r\nSubscription-State: %b\r\n" % (refer_cseq, state)
    return headers, b"SIP/2.0 %b\r\n" % status_and_reason
