# cython: embedsignature=True, embedsignature.format=clinic
"""The part of `sipherd.Request` that changes a request before it is forwarded."""

from __future__ import annotations

from collections.abc import Awaitable, Collection
from typing import Literal

import cython

from proxy.api.public.request_fields import RequestFields
from proxy.api.public.saved_changes import SavedChanges, checkpoint_request_changes, roll_back_request_changes
from proxy.api.public.values import Target, Uri, encode_text, to_internal_target
from proxy.dialog.layout import FLAG_USES_MEDIA_RELAY
from proxy.features.stir_shaken.verdict import Verdict
from proxy.sip.header_ids import ROUTE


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
        self._request.change_uri(user, host, port)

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
        self._request.change_from(name, None if uri is None else encode_text(uri), user, host)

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
        self._request.change_to(name, None if uri is None else encode_text(uri), user, host)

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
        self._request.replace_body(body, content_type)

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
        return self._request.screen_caller_id(number, allowed, name)

    def remove_identity(self) -> int:
        """Remove P-Asserted-Identity, P-Preferred-Identity and Remote-Party-ID.

        Returns:
            The number of lines that were removed.

        Example:
            if not request.gateway:
                request.remove_identity()
        """
        return self._request.remove_identity()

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
        return self._request.attest(level, origid, key)

    def verify_caller(self) -> Awaitable[Verdict]:
        """Verify an initial INVITE with STIR/SHAKEN and set `verstat` in the forwarded request.

        Returns:
            The verdict. A failure does not reject the call; the handler decides.

        Example:
            verdict = await request.verify_caller()
            if verdict.status == 438:
                request.reply(verdict.status, verdict.reason)
        """
        return self._request.verify_caller()

    def remove_auto_answer(self) -> int:
        """Remove the intercom hints that make a phone answer by itself.

        Returns:
            The number of header lines that were changed or removed.

        Example:
            if not request.is_same_domain:
                request.remove_auto_answer()
        """
        return self._request.remove_auto_answer()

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

    def add_path(self) -> None:
        """Add Path to a REGISTER for another registrar, which then calls via this server.

        Raises:
            ValueError: The request is not a REGISTER.

        Example:
            request.add_path()
            await request.relay_to("pbx")
        """
        self._request.add_path()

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
        self._request.hide(call_id, keep_user, dialog_id_in_user)

    def b2bua(self, *, keep_user: bool = False) -> None:
        """Act as a B2BUA: hide the topology, and give each leg its own Call-ID, tags and timers.

        Args:
            keep_user: Keep the user part of each Contact.

        Example:
            request.b2bua()
            await request.relay_to("carriers")
        """
        self._request.stand_between(keep_user)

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
        return self._request.anchor_media(caller, callee, networks, record, relay_set, codecs)
