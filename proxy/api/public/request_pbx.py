# cython: embedsignature=True, embedsignature.format=clinic
"""The methods of `sipherd.Request` that provide PBX features: transfer, recording, parking, pickup and BLF."""

from __future__ import annotations

from collections.abc import Awaitable, Collection, Mapping
from typing import Literal

import cython

from proxy.api.public.operations import (
    start_transfer,
)
from proxy.api.public.request_dialog import RequestDialog
from proxy.api.public.values import (
    Uri,
    encode_text,
)
from proxy.core.policy_usage import MissingAwaitDetector
from proxy.core.proxy_request import ProxyRequest
from proxy.features.b2bua.parking import park, retrieve_parked_call, transfer_caller_when_callee_hangs_up
from proxy.features.blf.subscribe import handle_blf_subscribe
from proxy.features.media.quality_reports import accept_quality_report
from proxy.features.pickup.call_pickup import pick_up
from proxy.features.recording.operations import RecordingOptions, find_default_max_gap, record_to
from proxy.sip.grammar import as_bytes


@cython.no_gc
@cython.cclass
class RequestPbx(RequestDialog):
    """A base class of `Request`."""

    __slots__ = ()

    def transfer(
        self,
        *,
        cancel_on_hang_up: bool = False,
        notify: Literal["progress", "result", "never"] = "progress",
        music: str = "",
        renegotiate: bool = False,
        headers: Collection[str] = (),
    ) -> Awaitable[None]:
        """Perform the call transfer that an in-dialog REFER requests, with options that override the server's defaults.

        The call to the transfer target enters the INVITE handler, and is billed to the transferor.

        Args:
            cancel_on_hang_up: Cancel that call if the transferor hangs up before it is answered.
            notify: The transferor gets a NOTIFY for all "progress", only for the "result", or
                "never" and a BYE at once.
            music: The URI of a music-on-hold server for the transferee, or "hold".
            renegotiate: Ask the transferee for a new SDP offer.
            headers: The headers in the Refer-To URI to put into the new INVITE, besides User-to-User, such as
                `["X-Ticket", "X-Agent-*"]`. Identity and routing headers are never passed on.

        Raises:
            ValueError: The request is not an in-dialog REFER, or an option is invalid.
            RuntimeError: `[dialog]` is not enabled.

        Example:
            @sipherd.on_in_dialog("REFER")
            async def refer(request: sipherd.Request) -> None:
                await request.transfer(music="sip:moh@192.0.2.20")
        """
        awaitable = transfer_call(self._request, cancel_on_hang_up, notify, music, renegotiate, headers)
        return MissingAwaitDetector("transfer", awaitable)

    def record_to(
        self,
        recorders: str,
        *,
        profile: str = "",
        headers: Mapping[str, str] | None = None,
        network: str = "",
        caller: str | Uri = "",
        callee: str | Uri = "",
        required: bool = False,
        max_gap: float | None = None,
    ) -> bool:
        """Have a SIPREC recorder record this call, which also needs `anchor_media()`.

        For an initial INVITE, the recording starts at the answer. For an in-dialog request, it starts now. A call has
        one recording: a second `record_to()` replaces the first for an initial INVITE, and changes nothing later.

        Args:
            recorders: The name of a `[gateways.NAME]` section. One of its members records at a time.
            profile: "srtp" always encrypts the audio to the recorder, and "rtp" never. By default it is
                encrypted if a party's is.
            headers: Further headers for the INVITE to the recorder.
            network: The name of the relay's interface from which the recorder gets the audio.
            caller: The caller in the metadata, as a URI or as "Name <URI>". It overrides the caller's Privacy.
            callee: The callee in the metadata, in the same form.
            required: Reject a new call with 503 if no recorder or relay is available, unless it is an emergency call.
                Call `anchor_media()` first.
            max_gap: End the call, unless it is an emergency call, once it has been unrecorded for this many seconds
                in a row: 2 to 3,600, or 0 for never. The default is 0, or with `required` the set's `silence` plus 6,
                but at least 10.

        Returns:
            False if the call has been rejected, is not tracked, or no media relay is configured. For an in-dialog
            request, also if the call is not anchored or has other recorders. With `required`, an emergency call
            always gives True.

        Raises:
            ValueError: There is no such gateway set, or another argument is invalid.

        Example:
            request.anchor_media()
            request.record_to("recorders", headers={"X-Customer": "acme"})
        """
        if max_gap is None:
            max_gap = find_default_max_gap(self._request.worker, recorders) if required else 0
        options = RecordingOptions(recorders, profile, network, str(caller), str(callee), max_gap)
        return record_to(self._request, options, headers or {}, required)

    def park(self, slot: str, *, timeout: int = 120, recall_to: str | Uri | None = None, music: str = "") -> bool:
        """Answer this INVITE and park the caller. This needs `[dialog]`.

        Args:
            slot: The name of the parking slot.
            timeout: Seconds until the call is recalled.
            recall_to: The URI to recall; by default the user who parked the call.
            music: The URI of a music-on-hold server; by default `[media] music` is played.

        Returns:
            False if the slot is occupied.

        Example:
            if request.is_transfer:
                request.park("701")
        """
        return park(
            _unless_parallel(self._request), as_bytes(slot), timeout, encode_text(recall_to or ""), as_bytes(music)
        )

    def unpark(self, slot: str, *, other_domains: bool = False) -> Awaitable[bool]:
        """Connect this INVITE to the call that is parked in a slot.

        Args:
            slot: The name of the parking slot.
            other_domains: Also allow callers who are not users of the same domain.

        Returns:
            False if the slot is empty; no response has then been sent.

        Example:
            if not await request.unpark("701"):
                request.reply(404)
        """
        awaitable = retrieve_parked_call(_unless_parallel(self._request), encode_text(slot), other_domains)
        return MissingAwaitDetector("unpark", awaitable)

    def pick_up(self, user: str, *, other_domains: bool = False) -> Awaitable[bool]:
        """Connect this INVITE to a call that is ringing at another user (call pickup).

        Args:
            user: The user whose phone is ringing.
            other_domains: Also allow callers who are not users of the same domain.

        Returns:
            False if no call is ringing there; no response has then been sent.

        Example:
            if not await request.pick_up(request.uri.user.removeprefix("**")):
                request.reply(404)
        """
        return MissingAwaitDetector("pick_up", pick_up(_unless_parallel(self._request), as_bytes(user), other_domains))

    def redirect_on_hang_up(self, uri: str | Uri) -> None:
        """Connect the caller to `uri` when the callee hangs up. Call this before `relay`.

        The new call enters the INVITE handler. This needs `[dialog]`.

        Example:
            request.redirect_on_hang_up("sip:sales@example.com")
            request.relay("sip:announcement@192.0.2.20")
        """
        transfer_caller_when_callee_hangs_up(self._request, encode_text(uri))

    def accept_subscription(self, *, other_domains: bool = False) -> Awaitable[bool]:
        """Handle a BLF or presence SUBSCRIBE for a local user, including its authentication.

        Args:
            other_domains: Also allow subscribers who are not users of the same domain.

        Returns:
            True if a response was sent. False for any other request, and without `[dialog]`.

        Example:
            if not await request.accept_subscription():
                request.reply(489)
        """
        return MissingAwaitDetector("accept_subscription", handle_blf_subscribe(self._request, other_domains))

    def accept_quality_report(self) -> bool:
        """Store a phone's voice quality report (PUBLISH, RFC 6035) with its call, and reply 200.

        Returns:
            False for any other request; no response has then been sent.

        Example:
            if not request.accept_quality_report():
                request.reply(489)
        """
        return accept_quality_report(self._request)


async def transfer_call(
    refer: ProxyRequest,
    cancel_on_hang_up: bool = False,
    notify: str = "progress",
    music: str = "",
    renegotiate: bool = False,
    headers: Collection[str] = (),
) -> None:
    """Perform the call transfer that a REFER requests.

    The INVITE to the transfer target is routed by the policy. `Request.transfer` describes the options.
    """
    call = await start_transfer(refer, cancel_on_hang_up, notify, as_bytes(music), renegotiate, headers)
    if call is not None:
        assert call.policy is not None
        await call.policy(call)


def _unless_parallel(request: ProxyRequest) -> ProxyRequest:
    """Return a request that this server is about to answer itself. Raise RuntimeError for a parallel forward."""
    if request.parallel_forward is not None:
        raise RuntimeError("a forward_target() cannot be parked, retrieve a parked call or pick one up")
    return request
