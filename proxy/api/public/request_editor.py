# cython: embedsignature=True, embedsignature.format=clinic
"""The part of `sipherd.Request` that changes a request before it is forwarded."""

from __future__ import annotations

from collections.abc import Awaitable, Collection
from typing import Literal

import cython

from proxy.api.public.operations import anchor_unless_redirected
from proxy.api.public.request_fields import RequestFields
from proxy.api.public.saved_changes import SavedChanges, checkpoint_request_changes, roll_back_request_changes
from proxy.api.public.values import Target, Uri, encode_text, to_internal_target
from proxy.core.header_changes import validate_header_value
from proxy.core.policy_usage import MissingAwaitDetector
from proxy.core.privacy import IDENTITY_HEADERS
from proxy.core.proxy_request import ProxyRequest
from proxy.core.runner import StrOrBytes
from proxy.dialog.encoding.layout import FLAG_USES_MEDIA_RELAY
from proxy.dialog.feature_state.topology_hiding import (
    FLAG_B2BUA,
    FLAG_KEEP_CONTACT_USER,
    FLAG_PARAMS_IN_CONTACT_USER,
    TopologyHidingState,
)
from proxy.errors import BadMessage
from proxy.features.caller_id.screening import apply_screening
from proxy.features.path.edge_proxy import add_path
from proxy.features.policy_tools.auto_answer import remove_auto_answer_headers
from proxy.features.stir_shaken.feature import attest, verify_caller
from proxy.features.stir_shaken.verdict import Verdict
from proxy.features.topology_hiding.b2bua_tags import B2BUA_CALL_ID_PREFIX
from proxy.features.topology_hiding.call_ids import create_hiding_state
from proxy.features.topology_hiding.external_headers import MASKED_CALL_ID_PREFIX, is_valid_call_id_prefix
from proxy.features.topology_hiding.session_timers import reject_if_session_interval_too_small
from proxy.limits.bounds import MAX_EXPIRES_SECONDS
from proxy.sip.grammar import as_bytes, ensure_str
from proxy.sip.header_ids import FROM, ROUTE, TO
from proxy.sip.headers import parse_name_addr, rewrite_name_addr
from proxy.sip.uri import parse_uri, uri_with


@cython.no_gc
@cython.cclass
class RequestEditor(RequestFields):
    """The methods of `Request` that change the message or the way in which it is forwarded."""

    __slots__ = ()

    def change_uri(self, *, user: str | None = None, host: str | None = None, port: int | None = None) -> None:
        """Change parts of the Request-URI, for `lookup` and for forwarding.

        A tel URI becomes a SIP URI with `user=phone` when it gets a host.

        Args:
            user: The new user part.
            host: The new host. The old port is dropped with the old host.
            port: The new port; 0 removes it.

        Raises:
            ValueError: The Request-URI cannot have such a part, or a new part is invalid.

        Example:
            request.change_uri(user="+49" + request.uri.user.removeprefix("0"))
        """
        request = self._request
        new_user = None if user is None else as_bytes(user)
        new_host = None if host is None else as_bytes(host)
        uri = request._parsed_uri()
        if uri.scheme == b"tel" and (new_host or (new_user and port is None)):
            as_sip = parse_uri(b"sip:%b@invalid;user=phone" % uri.user)  # RFC 3261 §19.1.6
            changed = uri_with(as_sip, new_user, new_host, port)
            request.set_request_uri(changed if new_host else b"tel:" + parse_uri(changed).user)
        else:
            request.set_request_uri(uri_with(uri, new_user, new_host, port))

    def change_from(
        self, *, name: str | None = None, uri: str | Uri | None = None, user: str | None = None, host: str | None = None
    ) -> None:
        """Change the From header that the callee sees. The caller keeps seeing its own.

        Args:
            name: The new display name; "" removes it.
            uri: The new URI.
            user: The new user part of the URI.
            host: The new host of the URI.

        Raises:
            ValueError: The request is in a dialog, or a new part is invalid.

        Example:
            request.change_from(name="Example Ltd", user="+4930123456")
        """
        _change_name_addr(self._request, FROM, name, None if uri is None else encode_text(uri), user, host)

    def change_to(
        self, *, name: str | None = None, uri: str | Uri | None = None, user: str | None = None, host: str | None = None
    ) -> None:
        """Change the To header that the callee sees. The caller keeps seeing its own.

        Args:
            name: The new display name; "" removes it.
            uri: The new URI.
            user: The new user part of the URI.
            host: The new host of the URI.

        Raises:
            ValueError: The request is in a dialog, or a new part is invalid.

        Example:
            request.change_to(user=request.uri.user)
        """
        _change_name_addr(self._request, TO, name, None if uri is None else encode_text(uri), user, host)

    def replace_body(self, body: bytes | str, content_type: str | None = None) -> None:
        """Replace the body of the forwarded request; an empty one removes it.

        Args:
            body: The new body. A str is encoded as UTF-8.
            content_type: The new Content-Type; by default the existing one.

        Raises:
            ValueError: There is no content type, or the message would be too large.

        Example:
            request.replace_body(request.body.strip(), "text/plain")
        """
        self._replace_body(body, content_type)

    def save_changes(self) -> SavedChanges:
        """Return the present Request-URI, headers and body, for `restore_changes`.

        Example:
            saved = request.save_changes()
        """
        return checkpoint_request_changes(self._request.forwarding, self._request.message)

    def restore_changes(self, saved: SavedChanges, target: Target | None = None) -> None:
        """Undo all changes to the Request-URI, the headers and the body since `save_changes`.

        Args:
            saved: The result of `save_changes`. It can be used again.
            target: Apply the undone header changes to this target only. From, To and the body then
                stay as they are, because they cannot differ between the targets of one relay.

        Raises:
            ValueError: `saved` belongs to another request.

        Example:
            request.restore_changes(saved)
            await request.relay_to("backup")
        """
        request, forwarding = self._request, self._request.forwarding
        core_target = None if target is None else to_internal_target(target)
        uri = roll_back_request_changes(forwarding, request.message, saved, core_target)
        if uri != forwarding.request_uri:
            request.set_request_uri(uri)

    def remove_routes(self) -> None:
        """Remove all Route headers, so that the request is forwarded by its Request-URI.

        Example:
            request.remove_routes()
            request.relay(request.lookup())
        """
        forwarding = self._request.forwarding
        if not forwarding.message.has(ROUTE) and not forwarding.remaining_routes:
            return
        forwarding.get_loop_hash()  # compute it now, because it covers the Route as received
        forwarding.own_route_count = len(forwarding.message.values(ROUTE))
        forwarding.drops_last_route_value = False
        forwarding.remaining_routes = []

    def screen_caller_id(self, number: str = "", *, allowed: Collection[str] = (), name: str | None = None) -> bool:
        """Present a verified number in From and P-Asserted-Identity, and remove what else the sender claims.

        Call it after `authorize`, and before `change_from` and `attest`. A withheld number is only in
        P-Asserted-Identity, except in an emergency call. A gateway's request stays as it is, unless `number` or
        `allowed` is given. docs/trunking.md lists the removed headers.

        Args:
            number: The number to present. The default is the authenticated user's name, or the user's alias in From.
                A forwarded or transferred call keeps its original caller if that is verified.
            allowed: Prefixes of numbers that the sender may choose instead, such as a PBX's number block.
            name: The display name; "" removes it. By default the sender's stays, unless it contains another number.

        Returns:
            False if no number is verified. Nothing is then asserted, and From keeps what the sender wrote.

        Raises:
            ValueError: The request is in a dialog, or `name` has control characters.

        Example:
            request.screen_caller_id("+49305550", allowed=["+4930555"])
            await request.relay_to("carriers")
        """
        if isinstance(allowed, (str, bytes)):
            raise TypeError("allowed takes a list of prefixes, not one string")
        prefixes = tuple(map(as_bytes, allowed)) if allowed else ()
        return apply_screening(
            self._request, as_bytes(number) if number else b"", prefixes, None if name is None else as_bytes(name)
        )

    def remove_identity(self) -> int:
        """Remove P-Asserted-Identity, P-Preferred-Identity and Remote-Party-ID.

        The server does so for all senders but gateways and trusted addresses.

        Returns:
            The number of lines that were removed.

        Example:
            if request.source_group == 2:
                request.remove_identity()
        """
        return sum(self._request.forwarding.header_changes().remove(name) for name in IDENTITY_HEADERS)

    def attest(self, level: Literal["A", "B", "C"], origid: str | None = None, *, key: str | None = None) -> bool:
        """Sign an initial INVITE with STIR/SHAKEN. Call it before `relay`.

        A signed call that is forwarded to another number gets a `div` PASSporT instead.

        Args:
            level: The attestation level.
            origid: The origination identifier. The default is a UUID for this call.
            key: The name of a key in `[stir] keys`. The default is `[stir] key`.

        Returns:
            False if the call stays unsigned because a party has no telephone number.

        Example:
            request.attest("A" if request.from_uri.user in own_numbers else "B")
        """
        return attest(self._request, ensure_str(level), None if origid is None else ensure_str(origid), key)

    def verify_caller(self) -> Awaitable[Verdict]:
        """Verify an initial INVITE with STIR/SHAKEN and set `verstat` in the forwarded request.

        Returns:
            The verdict. A failure does not reject the call; the handler decides.

        Example:
            verdict = await request.verify_caller()
            if verdict.status == 438:
                request.reply(verdict.status, verdict.reason)
        """
        return MissingAwaitDetector("verify_caller", verify_caller(self._request))

    def remove_auto_answer(self) -> int:
        """Remove the intercom hints that make a phone answer by itself.

        With `[auth]`, the server does so for all senders but the callee's tenant, gateways and trusted addresses.

        Returns:
            The number of header lines that were changed or removed.

        Example:
            if request.gateway:
                request.remove_auto_answer()
        """
        return remove_auto_answer_headers(self._request.forwarding.header_changes())

    def record_route(self) -> None:
        """Add Record-Route. The server does so by default for INVITE, SUBSCRIBE and REFER.

        Example:
            @sipherd.on_request("INVITE", record_route=False)
            async def call(request: sipherd.Request) -> None:
                if request.behind_nat:
                    request.record_route()
                request.relay(request.lookup())
        """
        self._request.record_route()

    def force_rport(self) -> None:
        """Treat the request as if its Via had `rport` (RFC 3581).

        Responses then go to the source port even if Via has the source IP address with another
        port, and such a sender counts as behind NAT. Call it before responding or relaying.

        Example:
            request.force_rport()
            request.save()
        """
        request = self._request
        if request.message.wants_rport() or request.reply_address() is request.source:
            return
        request.message.force_rport()
        request.forwarding.top_via = b""
        request.forwarding.top_via_with_received()
        if request.server_transaction is not None:
            request.server_transaction.set_destination_address(request.source)

    def add_path(self, *, expires: int | None = None, contact: Literal["device", "user"] | None = None) -> None:
        """Add Path to a REGISTER for another registrar, which then calls via this server.

        The options make this server a mid-registrar; see docs/edge-proxy.md. They have no effect if the policy has
        changed the Contact.

        Args:
            expires: Ask the registrar for at least this many seconds, while the phone keeps its own expiry. `relay_to`
                then responds to unchanged refreshes itself, in the first half of that time and during an outage.
            contact: Register this server's address, for a registrar that ignores Path: once for each "device", or
                once for each "user". A request to a user's Contact is forked to all of that user's devices.

        Raises:
            ValueError: The request is not a REGISTER, or an option is invalid.

        Example:
            request.add_path(expires=600)
            await request.relay_to("pbx")
        """
        if self._request.method != "REGISTER":
            raise ValueError("Path can be added only to a REGISTER")
        if expires is not None and not (isinstance(expires, int) and 0 < expires <= MAX_EXPIRES_SECONDS):
            raise ValueError(f"expires must be 1 to {MAX_EXPIRES_SECONDS} seconds, not {expires!r}")
        if contact not in (None, "device", "user"):
            raise ValueError(f'contact must be "device" or "user", not {contact!r}')
        add_path(self._request.forwarding, expires or 0, contact or "")

    def hide_topology(
        self, *, call_id: str | bool = False, keep_user: bool = False, dialog_id_in_user: bool = False
    ) -> None:
        """Hide Via, Record-Route and Contact, so that each party sees only this server.

        Args:
            call_id: Also mask the Call-ID towards the callee. A str becomes its prefix.
            keep_user: Keep the user part of each Contact.
            dialog_id_in_user: Put the dialog ID into the user part of each Contact, for user agents
                that drop URI parameters.

        Raises:
            ValueError: The prefix is not valid in a Call-ID.

        Example:
            request.hide_topology(call_id=True)
            await request.relay_to("carriers")
        """
        prefix = MASKED_CALL_ID_PREFIX if call_id is True else as_bytes(call_id or b"")
        if prefix and not is_valid_call_id_prefix(prefix):
            raise ValueError(f"{prefix!r} is not a valid Call-ID prefix")
        flags = FLAG_KEEP_CONTACT_USER if keep_user else b""
        if dialog_id_in_user:
            flags += FLAG_PARAMS_IN_CONTACT_USER
        _hide_topology(self._request, flags, prefix)

    def b2bua(self, *, keep_user: bool = False) -> None:
        """Act as a B2BUA: hide the topology, and give each leg its own Call-ID, tags and timers.

        Args:
            keep_user: Keep the user part of each Contact.

        Example:
            request.b2bua()
            await request.relay_to("carriers")
        """
        request = self._request
        reject_if_session_interval_too_small(request.message)
        _hide_topology(request, FLAG_KEEP_CONTACT_USER if keep_user else b"", B2BUA_CALL_ID_PREFIX)
        hiding = request.forwarding.topology_hiding_state
        if hiding is not None and not hiding.is_b2bua:
            request.forwarding.topology_hiding_state = TopologyHidingState(
                hiding.flags + FLAG_B2BUA, hiding.call_id_prefix
            )

    def anchor_media(
        self,
        *,
        caller: str = "",
        callee: str = "",
        networks: tuple[str, str] | None = None,
        record: bool = False,
        relay_set: int = 0,
        codecs: Collection[str] = (),
    ) -> bool:
        """Route the call's media through a relay (rtpengine) of `[media]`.

        Args:
            caller: The caller's media profile until its own SDP shows it: "rtp", "srtp", "dtls" or "webrtc".
            callee: The callee's media profile.
            networks: The relay's interfaces towards the caller and towards the callee.
            record: Record the call.
            relay_set: The number of the set of relays.
            codecs: Offer the callee only these codecs, and transcode.

        Returns:
            False if there is no such relay, or the request does not start a tracked call.

        Raises:
            ValueError: A profile or codec name is invalid.
            RuntimeError: The request has already been relayed without a media relay.

        Example:
            request.anchor_media(caller="webrtc", callee="rtp")
        """
        dialog = None if self._request.fork is None else self._request._dialog()
        if dialog is not None and dialog.flags & FLAG_USES_MEDIA_RELAY:
            return True  # the options of the first `relay()` still apply
        return anchor_unless_redirected(self._request, caller, callee, networks, record, relay_set, codecs)


def _change_name_addr(
    request: ProxyRequest,
    header: int,
    display: StrOrBytes | None,
    uri: StrOrBytes | None,
    user: StrOrBytes | None,
    host: StrOrBytes | None,
) -> None:
    """Change the display name or URI in the From or To header, keeping the tag and other parameters."""
    if request.in_dialog:
        raise ValueError("From and To cannot be changed within a dialog (RFC 3261 §12.2.1.1)")
    display = None if display is None else as_bytes(display)
    uri = None if uri is None else as_bytes(uri)
    if display is not None:
        validate_header_value(display)
    if uri is not None:
        try:
            parse_uri(uri)
        except BadMessage as error:
            raise ValueError(f"{uri!r} is not a valid URI: {error.reason}") from None
    # the value that an earlier call of this method has set, if any
    current_value = request.forwarding.header_changes().new_header_value(header)
    address = parse_name_addr(current_value or request.message.value(request.message.first_header_index(header)))
    if user is not None or host is not None:
        user = None if user is None else as_bytes(user)
        host = None if host is None else as_bytes(host)
        uri = uri_with(parse_uri(address.uri if uri is None else uri), user, host, None)
    request.forwarding.rewrite_from_to_or_call_id(header, rewrite_name_addr(address, display, uri))


def _hide_topology(request: ProxyRequest, flags: bytes, call_id_prefix: bytes) -> None:
    if not request.in_dialog and request.method != "REGISTER":  # a REGISTER must keep its Contact
        request.record_route()
        signer = request.worker.branch_and_route_signer
        request.forwarding.topology_hiding_state = create_hiding_state(signer, flags, call_id_prefix)
