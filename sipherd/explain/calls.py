"""Describes a call to simulate, from the command line or from a CDR, and builds its INVITE."""

from __future__ import annotations

import re
from collections.abc import Mapping
from contextlib import suppress
from typing import Any, Final, NamedTuple
from urllib.parse import quote, unquote

from proxy.constants import SIP_PORT, TRANSPORT_NAMES
from proxy.core.next_hop.locate import hop_address_if_ip_literal, next_hop
from proxy.dialog.legs.nat import without_flow
from proxy.errors import BadMessage, NextHopUnreachable, SipherdError
from proxy.sip.address import Address, address_with_transport
from proxy.sip.uri import Uri, parse_uri
from sipherd.explain.sandbox import Sandbox
from sipherd.testing.policy_kit import build_via_line

_UNREGISTERED_SOURCE: Final = f"10.255.255.254:{SIP_PORT}"  # private, so that protected mode admits it
_ANONYMOUS_URI: Final = "sip:anonymous@anonymous.invalid"
_URI_SCHEMES: Final = ("sip:", "sips:", "tel:", "urn:")
_UNESCAPED_IN_USER: Final = "+*!'()&=$,;?/%"  # RFC 3261 §25.1
_NOT_IN_URI: Final = re.compile(r"[\x00-\x20<>\ud800-\udfff]")
_LATEST_START: Final = 1 << 33


class Call(NamedTuple):
    """An initial INVITE."""

    request_uri: str
    from_uri: str
    to_uri: str
    source: Address
    username: str = ""
    """The digest username; empty if the caller does not respond to a challenge."""
    unix_time: float | None = None
    """The result of the policy's `now()`; None for the present."""
    headers: tuple[str, ...] = ()
    listener: int = 0
    reuses_challenge: bool = False

    def build_invite(self, serial: int, cseq: int, credentials: str = "") -> bytes:
        """Return the INVITE, with a G.711 offer. `serial` distinguishes calls, and `credentials` is a header line."""
        source = self.source
        address = f"IN IP{6 if source.is_v6 else 4} {source.host.decode().strip('[]')}"
        sdp = f"v=0\r\no=- 1 1 {address}\r\ns=-\r\nc={address}\r\nt=0 0\r\nm=audio 4000 RTP/AVP 8 0\r\n"
        lines = [
            f"INVITE {self.request_uri} SIP/2.0",
            build_via_line(source, 10 * serial + cseq),
            "Max-Forwards: 70",
            f"From: <{self.from_uri}>;tag={serial}",
            f"To: <{self.to_uri}>",
            f"Call-ID: explain-{serial}",
            f"CSeq: {cseq} INVITE",
            f"Contact: <sip:caller@{describe_address(source)}>",
            *self.headers,
            *([credentials] if credentials else []),
            "Content-Type: application/sdp",
            f"Content-Length: {len(sdp)}",
        ]
        return "\r\n".join([*lines, "", sdp]).encode(errors="replace")


def describe_address(address: Address) -> str:
    """Return host:port, with the transport unless it is UDP."""
    return without_flow(address.hostport_with_uri_params).decode()


def build_call(sandbox: Sandbox, number: str, caller: str = "", gateway: str = "", source: str = "") -> Call:
    """Return the call that the command line describes. Raise SipherdError if a value is invalid."""
    identity = sandbox.worker_context.server_identity
    domain = identity.default_host.decode()
    if gateway:
        address, listener = _find_gateway_source(sandbox, gateway, source)
        from_uri = _complete_uri(caller or _ANONYMOUS_URI, address.hostport.decode().rpartition(":")[0])
        uri = _complete_uri(number, domain)
        return Call(uri, from_uri, uri, address, listener=listener)
    from_uri = _complete_uri(caller or _ANONYMOUS_URI, domain)
    user = _parse_uri(from_uri)
    is_local = user.is_sip and identity.is_ours(user)
    uri = _complete_uri(number, user.hostport.decode() if is_local else domain)
    address, listener = (_parse_source(source), 0) if source else _find_phone_source(sandbox, user)
    return Call(uri, from_uri, uri, address, unquote(user.user.decode()) if is_local else "", listener=listener)


def build_call_from_cdr(sandbox: Sandbox, cdr: Mapping[str, Any]) -> Call:
    """Return the call that a CDR describes. Raise SipherdError if a field is missing or invalid."""
    for name in ("caller", "callee", "source"):
        if not cdr.get(name) or not isinstance(cdr[name], str):
            raise SipherdError(f"the field {name} is missing or is not text")
    start, account = cdr.get("start"), cdr.get("account") or ""
    if not isinstance(start, int | float) or not 0 <= start < _LATEST_START:
        raise SipherdError("the field start is not a Unix time in seconds")
    if not isinstance(account, str) or not account.isprintable():
        raise SipherdError("the field account is not a user")
    _parse_uri(cdr["caller"])
    uri, callee, source = cdr["callee"], _parse_uri(cdr["callee"]), _parse_source(cdr["source"])
    identity = sandbox.worker_context.server_identity
    gateway = sandbox.gateway_sets.index_by_source_address.find_gateway(source, b"")
    if gateway is not None and callee.is_sip and callee.user and not identity.is_ours(callee):
        uri = f"sip:{callee.user.decode()}@{identity.default_host.decode()}"  # carriers put their own host in To
    listener = 0 if gateway is None else identity.listener_by_socket.get(gateway.socket, 0)
    username = account.rsplit("@", 1)[0]
    return Call(uri, cdr["caller"], cdr["callee"], source, username, start, listener=listener, reuses_challenge=True)


def _parse_uri(text: str) -> Uri:
    with suppress(BadMessage):
        if not _NOT_IN_URI.search(text):
            return parse_uri(text.encode())
    raise SipherdError(f"{text[:80]!a} is not a valid URI")


def _complete_uri(text: str, domain: str) -> str:
    """Return the URI for USER, USER@DOMAIN or a URI."""
    if not text.lower().startswith(_URI_SCHEMES):
        user, _, host = text.partition("@")
        text = f"sip:{quote(user, _UNESCAPED_IN_USER + ' ', errors='replace')}@{host or domain}"
    _parse_uri(text)
    return text


def _find_ip_address(uri: bytes) -> Address | None:
    try:
        return hop_address_if_ip_literal(next_hop(parse_uri(uri), TRANSPORT_NAMES))
    except (BadMessage, NextHopUnreachable):
        return None


def _parse_source(text: str) -> Address:
    if (address := _find_ip_address(b"sip:" + text.encode(errors="replace"))) is None:
        raise SipherdError(f"the source {text[:80]!a} is not an address like 192.0.2.1 or [2001:db8::1]:5060")
    return address_with_transport(address, address.transport)


def _find_phone_source(sandbox: Sandbox, user: Uri) -> tuple[Address, int]:
    """Return the address and the listener of a user's first registered contact, or a placeholder."""
    worker = sandbox.worker_context
    for contact in worker.registrar.lookup_targets(user, "", worker.wall):
        if address := _find_ip_address(
            b"sip:" + contact.received.removeprefix(b"sip:") if contact.received else contact.uri
        ):
            return address, worker.server_identity.listener_by_socket.get(contact.socket, 0)
    return _parse_source(_UNREGISTERED_SOURCE), 0


def _find_gateway_source(sandbox: Sandbox, name: str, source: str) -> tuple[Address, int]:
    gateways = sandbox.gateway_sets
    if (gateway := gateways.gateway(name)) is None:
        raise SipherdError(f"unknown gateway {name!a}: `sipherd ctl gateway_list` lists them")
    known = gateways.index_by_source_address.addresses_by_gateway_name().get(name)
    if not (addresses := [_parse_source(source)] if source else known):
        raise SipherdError(f"the gateway {name} has no address at present: give one with --source")
    return addresses[0], sandbox.worker_context.server_identity.listener_by_socket.get(gateway.socket, 0)
