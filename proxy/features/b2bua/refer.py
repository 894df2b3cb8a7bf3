"""REFER parsing (RFC 3515), and construction of the resulting INVITE and NOTIFYs."""

from __future__ import annotations

from typing import Final, NamedTuple
from urllib.parse import unquote_to_bytes

from proxy.constants import ALLOW
from proxy.core.header_changes import check_value
from proxy.dialog.bridge import STEP_CALLING_TARGET, CallEnd, TransferState
from proxy.dialog.decoded import DialogRecord, Leg
from proxy.dialog.record import dialog_key
from proxy.errors import BadMessage
from proxy.registrar.domains import Domains
from proxy.sip.header_ids import REFER_TO
from proxy.sip.headers import parse_name_addr, rewrite_name_addr
from proxy.sip.message import Message
from proxy.sip.uri import parse_uri, uri_with

INITIAL_CSEQ: Final = 1  # can start at 1 because the From tag is new


class ReferTarget(NamedTuple):
    """The content of Refer-To: the transfer target's URI and optional Replaces (RFC 3891)."""

    uri: bytes
    replaces: bytes = b""


def parse_refer_to(refer: Message, domains: Domains) -> ReferTarget | None:
    """Parse a REFER's Refer-To; return None if it is invalid or does not ask for an INVITE.

    Many phones append their own host to the number that the user entered; it is replaced by the
    sender's domain.
    """
    value = refer.header(REFER_TO)
    if value is None:
        return None
    try:
        address = parse_name_addr(value)
        named, _, headers = address.uri.partition(b"?")
        uri, sender = parse_uri(named), parse_uri(refer.from_uri)
        method = uri.param(b"method") or b"INVITE"
        if method.upper() != b"INVITE" or not (uri.is_sip or uri.scheme == b"tel"):
            return None
        own = {
            parse_uri(each).host for each in map(_uri_of_contact, refer.named(b"Contact")) if each
        }
        home = domains.local_domain_of(sender.host)
        if home and (uri.scheme == b"tel" or uri.host in own):
            return ReferTarget(
                uri_with(sender, uri.user, None, None), _replaces_from_uri_headers(headers)
            )
        return ReferTarget(_without_method(named), _replaces_from_uri_headers(headers))
    except (BadMessage, ValueError):
        return None


def is_sip_uri(uri: bytes) -> bool:
    """Return True if `uri` is a valid SIP or SIPS URI."""
    try:
        return parse_uri(uri).is_sip
    except BadMessage:
        return False


def _uri_of_contact(value: bytes) -> bytes:
    """Return the URI of a Contact header value."""
    return parse_name_addr(value).uri


def _without_method(uri: bytes) -> bytes:
    """Return a URI without its `method` parameter."""
    head, *params = uri.split(b";")
    return b";".join([head, *(each for each in params if not each.lower().startswith(b"method="))])


def _replaces_from_uri_headers(headers: bytes) -> bytes:
    """Return the unescaped Replaces value from URI headers (RFC 3261 §19.1.1), or empty bytes.

    Raises ValueError if it contains line breaks or control characters.
    """
    for each in headers.split(b"&"):
        name, _, value = each.partition(b"=")
        if name.lower() == b"replaces":
            plain = unquote_to_bytes(value)
            check_value(plain)
            return plain
    return b""


def has_refer_sub_false(refer: Message) -> bool:
    """Return True if a REFER has `Refer-Sub: false` (RFC 4488)."""
    return any(value.strip().lower() == b"false" for value in refer.named(b"Refer-Sub"))


def transferee_name_addr(refer: Message, record: DialogRecord, end: CallEnd) -> bytes:
    """Return the transferee's display name and URI as the transferor saw them."""
    caller = record.mangled_from_uri or record.from_uri
    uri = caller if end.is_caller else record.to_uri
    shown = refer.to_addr.display if refer.to_addr.uri == uri else None
    return rewrite_name_addr(parse_name_addr(b"<" + uri + b">"), shown or None, uri)


def build_target_invite(
    wish: ReferTarget,
    refer: Message,
    caller: bytes,
    tag: bytes,
    contact: bytes,
    via: bytes,
    offer: bytes,
) -> bytes:
    """Build the INVITE from the transferee to the transfer target; `offer` may be empty."""
    lines = [
        b"INVITE %b SIP/2.0\r\n" % wish.uri,
        via,
        b"Max-Forwards: 70\r\n",
        b"From: %b;tag=%b\r\n" % (caller, tag),
        b"To: <%b>\r\n" % wish.uri,
        b"Call-ID: %b\r\n" % refer.call_id,
        b"CSeq: %d INVITE\r\n" % INITIAL_CSEQ,
        b"Contact: <%b>\r\n" % contact,
        ALLOW,
        # omitted for a command
        b"Referred-By: <%b>\r\n" % refer.from_uri if refer.has(REFER_TO) else b"",
        b"Replaces: %b\r\n" % wish.replaces if wish.replaces else b"",
        b"Content-Type: application/sdp\r\n" if offer else b"",
        b"Content-Length: %d\r\n\r\n%b" % (len(offer), offer),
    ]
    return b"".join(lines)


def synthetic_transfer_plan(
    transferor: CallEnd, target: bytes, token: bytes, command: bytes, transferee_from: bytes = b""
) -> TransferState:
    """Build the plan for a server-initiated transfer, with a synthetic REFER.

    `token` is a unique token for its tag and branch. `transferee_from` overrides the name and URI
    under which the target sees the transferee.
    """
    call_id = transferor.key.split(b"\0")[0]
    lines = [
        b"REFER %b SIP/2.0" % target,
        b"Via: SIP/2.0/UDP invalid;branch=z9hG4bK%b" % token,
        b"From: <sip:invalid>;tag=%b" % token,
        b"To: %b" % (transferee_from or b"<sip:invalid>"),
        b"Call-ID: %b" % call_id,
        b"CSeq: 1 REFER",
        b"\r\n",
    ]
    plan = TransferState(
        STEP_CALLING_TARGET,
        b"\r\n".join(lines),
        refer_cseq=1,
        callee_tag=transferor.tag,
        suppress_notify=1,
        command=command,
    )
    plan.transferor_is_caller, plan.target = int(transferor.is_caller), target
    plan.target_call_key = dialog_key(call_id, token)
    return plan


def refer_notify_content(number: int, status: bytes, is_last: bool) -> tuple[bytes, bytes]:
    """Return the headers and body of a NOTIFY for the REFER with this CSeq (RFC 3515 §2.4.4)."""
    state = b"terminated;reason=noresource" if is_last else b"active;expires=300"
    headers = b"Event: refer;id=%d\r\nSubscription-State: %b\r\n" % (number, state)
    return headers, b"SIP/2.0 %b\r\n" % status


def party_leg(record: DialogRecord, end: CallEnd) -> Leg | None:
    """Return the leg of the party that `end` identifies, or None if it no longer exists."""
    leg = record.find_callee(end.tag)
    return record.caller if leg is not None and end.is_caller else leg
