# cython: embedsignature=True, embedsignature.format=clinic
"""The part of `sipherd.Request` that reads the message, its sender and its destination."""

from __future__ import annotations

from typing import Any

import cython

from proxy.api.public.accounts import get_known_user
from proxy.api.public.headers import Headers, create_headers_view
from proxy.api.public.message_snapshot import Snapshot, build_message_snapshot, snapshot_from_message
from proxy.api.public.sdp import Sdp
from proxy.api.public.server import Server
from proxy.api.public.values import (
    Address,
    Gateway,
    Target,
    Uri,
    User,
    decode_text,
    encode_text,
    parse_and_validate_target_uri,
    to_public_address,
    to_public_gateway,
    to_public_uri,
)
from proxy.constants import TRANSPORT_NAMES
from proxy.core.header_changes import change_body
from proxy.core.targets import target_for_request_uri
from proxy.core.withheld import is_withheld
from proxy.features.access.actor import is_in_called_tenant
from proxy.features.auth.address_groups import source_group
from proxy.features.auth.sender import needs_authentication
from proxy.features.gateways.gateway_sets import find_source_gateway
from proxy.registrar.registration import is_behind_nat
from proxy.sip.browsers import list_certificate_names
from proxy.sip.grammar import as_bytes
from proxy.sip.header_ids import FROM, P_ASSERTED_IDENTITY, P_PREFERRED_IDENTITY, REMOTE_PARTY_ID, TO
from proxy.sip.headers import NameAddr, parse_name_addr
from proxy.sip.message import Message
from proxy.sip.uri import parse_uri


@cython.no_gc
@cython.cclass
class RequestFields(Server):
    """The properties of `Request` that describe the message, its sender and its destination."""

    __slots__ = ()

    # -- the message ------------------------------------------------------------------------------

    @property
    def method(self) -> str:
        """The method, such as "INVITE"."""
        return self._request.method

    @property
    def uri(self) -> Uri:
        """The Request-URI. Assign a str or a `Uri` to replace it, or use `change_uri`."""
        return to_public_uri(self._request._parsed_uri())

    @uri.setter
    def uri(self, uri: str | Uri) -> None:
        parsed = parse_and_validate_target_uri(uri.uri if isinstance(uri, Target) else uri)
        self._request.set_request_uri(parsed.raw)
        self._request._uri = parsed

    @property
    def original_uri(self) -> Uri:
        """The Request-URI as it was received, before any change, alias or redirect."""
        return to_public_uri(parse_uri(self._request.message.request_uri))

    @property
    def from_uri(self) -> Uri:
        """The URI in the From header, including changes by `change_from`."""
        return to_public_uri(parse_uri(self._name_addr(FROM).uri))

    @property
    def from_name(self) -> str:
        """The display name in the From header, without quotes; "" if there is none."""
        return decode_text(self._name_addr(FROM).display)

    @property
    def from_tag(self) -> str:
        """The tag of the From header."""
        return decode_text(self._request.message.from_tag)

    @property
    def to_uri(self) -> Uri:
        """The URI in the To header, including changes by `change_to`."""
        return to_public_uri(parse_uri(self._name_addr(TO).uri))

    @property
    def to_name(self) -> str:
        """The display name in the To header, without quotes; "" if there is none."""
        return decode_text(self._name_addr(TO).display)

    @property
    def to_tag(self) -> str:
        """The tag of the To header; "" for an initial request."""
        return decode_text(self._request.message.to_tag)

    @property
    def call_id(self) -> str:
        """The Call-ID."""
        return decode_text(self._request.message.call_id)

    @property
    def cseq(self) -> int:
        """The CSeq number."""
        return self._request.message.cseq

    @property
    def max_forwards(self) -> int | None:
        """The received Max-Forwards value; None if the header is absent."""
        hops = self._request.message.max_forwards
        return None if hops < 0 else hops

    @property
    def headers(self) -> Headers:
        """The headers by name. Changes apply to the forwarded request."""
        return create_headers_view(self._request.forwarding, None, None)

    @property
    def body(self) -> bytes:
        """The body, including changes by the policy; empty if there is none."""
        return self._request.forwarding.message.body

    @property
    def sdp(self) -> Sdp:
        """The SDP in the body, for reading and editing. The object is falsy if the request has no SDP."""
        return Sdp(self._message_to_forward, self._replace_body)

    @property
    def received(self) -> Snapshot:
        """The request as it arrived, without the policy's changes."""
        return snapshot_from_message(self._request.message)

    def snapshot(self) -> Snapshot:
        """Return a read-only copy of the request, with the changes that were made so far.

        Example:
            before = request.snapshot()
            request.change_from(user="anonymous")
            request.log("caller withheld", caller=before.from_uri.user)
        """
        forwarding = self._request.forwarding
        start_line = encode_text(self.method) + b" " + forwarding.request_uri + b" SIP/2.0"
        return build_message_snapshot(start_line, self.headers, forwarding.message.body)

    @property
    def values(self) -> dict[Any, Any]:
        """A dict for the policy's own data, shared with the request's reply and branch handlers."""
        request = self._request
        if request._values_stored_by_policy is None:
            request._values_stored_by_policy = {}
        return request._values_stored_by_policy

    # -- the sender -------------------------------------------------------------------------------

    @property
    def source(self) -> Address:
        """The address from which the request arrived."""
        return to_public_address(self._request.source)

    @property
    def transport(self) -> str:
        """The transport on which the request arrived: "udp", "tcp", "tls", "ws" or "wss"."""
        return TRANSPORT_NAMES[self._request.source.transport].decode()

    @property
    def socket(self) -> str:
        """The listener on which the request arrived, as "host:port"."""
        request = self._request
        return decode_text(request.worker.server_identity.listeners[request.listener].hostport)

    @property
    def gateway(self) -> Gateway | None:
        """The gateway that sent the request, identified by its source address; else None."""
        gateway = find_source_gateway(self._request)
        return None if gateway is None else to_public_gateway(gateway)

    @property
    def source_group(self) -> int | None:
        """The group of the source address in the `address` table; None if it is not listed."""
        group = source_group(self._request)
        return None if group < 0 else group

    @property
    def certificate_names(self) -> tuple[str, ...]:
        """The names in the sender's TLS certificate, if `[tls] client_ca` has verified it."""
        return tuple([name.decode() for name in list_certificate_names(self._request.source)])

    @property
    def behind_nat(self) -> bool:
        """True if the sender advertises another address than the one it sends from."""
        return is_behind_nat(self._request.message, self._request.source, None)

    @property
    def is_from_us(self) -> bool:
        """True if the caller claims to be in a local domain. Only `authorize` proves the claim."""
        return self._request.is_from_us

    @property
    def is_same_domain(self) -> bool:
        """True if the caller is in the called local domain, that is, the same tenant.

        After `authorize`, this is the domain of the authenticated user, whatever From says. Before, it is a claim.
        """
        return is_in_called_tenant(self._request)

    @property
    def must_authenticate(self) -> bool:
        """True if authentication is enabled in `[auth]`, and the request is a REGISTER or its
        caller claims to be a user of a local domain, or it comes from a user's source address.

        It is False for `anonymous@anonymous.invalid` without an identity header, and for a PBX with its own IP
        address in From. If you serve those, call `authorize` for every sender that is no gateway.
        """
        return needs_authentication(self._request)

    @property
    def is_anonymous(self) -> bool:
        """True if the caller withholds its number: by a header such as `Privacy: id`, or by "Anonymous" as the name or
        the URI in From. It is False for `unavailable@unknown.invalid`, which means that the network has no number.
        """
        return is_withheld(self._request.message, self._request.forwarding.pending_header_changes)

    @property
    def has_identity(self) -> bool:
        """True if the request arrived with a P-Asserted-Identity, P-Preferred-Identity or Remote-Party-ID header."""
        message = self._request.message
        return message.has(P_ASSERTED_IDENTITY) or message.has(P_PREFERRED_IDENTITY) or message.has(REMOTE_PARTY_ID)

    @property
    def is_transfer(self) -> bool:
        """True for an INVITE that the server has created for a party of another call, whoever asked for it.

        That is the call to a transfer target, the recall of a parked call, and the call of
        `redirect_on_hang_up` or click-to-dial. It is False for a call that is only forwarded.
        """
        return self._request.is_transfer_invite

    @property
    def transferred_by(self) -> User | None:
        """The user who has transferred or forwarded this call, and to whom it is billed.

        It is None for any other call, and if the transferor is a gateway or no local user. `is_transfer` covers those.
        """
        worker, user = self._request.worker, self._request.forwarded_by
        return None if user is None else get_known_user(worker, user)

    @property
    def is_parallel_forward(self) -> bool:
        """True while the handler routes a `forward_target`, which rings beside other branches.

        Whatever answers at once, such as an IVR, would take the call from those.
        """
        return self._request.parallel_forward is not None

    # -- the destination --------------------------------------------------------------------------

    @property
    def is_for_us(self) -> bool:
        """True if the Request-URI names a local domain, a listener or an emergency service."""
        return self._request._is_for_us()

    @property
    def refused_by(self) -> str:
        """Why the server has rejected the request, as in the CDR field `refused_by`; else "".

        A failed `authorize` sets "password", "other user" or "database". A challenge leaves it "".
        """
        return decode_text(self._request.rejected_by or b"")

    @property
    def is_emergency(self) -> bool:
        """True if the request is an emergency call as defined in `[routing] emergency`. No limits
        apply to such calls.
        """
        return self._request.is_emergency

    @property
    def is_registered(self) -> bool:
        """True if the Request-URI has contacts that support this method, even unreachable ones."""
        request = self._request
        worker = request.worker
        return len(worker.registrar.lookup_targets(request.uri, request.method, worker.wall)) > 0

    @property
    def is_method_unsupported(self) -> bool:
        """True if the user in the Request-URI has registered contacts, but none of them supports
        this request's method.
        """
        request = self._request
        worker = request.worker
        phones = worker.registrar.lookup_targets(request.uri, "", worker.wall)
        return len(phones) > 0 and not self.is_registered

    @property
    def has_route(self) -> bool:
        """True if Route entries remain after this server's own were removed."""
        return len(self._request.forwarding.get_remaining_routes()) > 0

    @property
    def next_hop(self) -> Uri:
        """The URI to which `relay()` without targets would send the request, taken from its Route
        or its Request-URI.
        """
        forwarding = self._request.forwarding
        self._request._dialog()  # a tracked dialog knows the real address of a party behind NAT
        return to_public_uri(forwarding.next_hop(target_for_request_uri(forwarding)))

    def _message_to_forward(self) -> Message:
        return self._request.forwarding.message

    def _replace_body(self, body: bytes | str, content_type: str | None = None) -> None:
        forwarding = self._request.forwarding
        body_and_type = as_bytes(body), as_bytes(content_type or b"")
        forwarding.message = change_body(self._request.message, forwarding.header_changes(), *body_and_type)

    def _name_addr(self, header: int) -> NameAddr:
        """Return From or To as it would be forwarded."""
        forwarding = self._request.forwarding
        new_value = (
            b""
            if forwarding.pending_header_changes is None
            else forwarding.pending_header_changes.new_header_value(header)
        )
        return parse_name_addr(new_value or forwarding.message.value(forwarding.message.first_header_index(header)))
