# cython: embedsignature=True, embedsignature.format=clinic
"""The methods of `sipherd.Request` that track, count and validate a request's dialog."""

from __future__ import annotations

import cython

from proxy.api.public.records import Dialog
from proxy.api.public.request_lookup import RequestLookup
from proxy.core.proxy_request import ProxyRequest
from proxy.dialog.validation import Validity
from proxy.features.b2bua.remote_party import InDialogRequestRecipient
from proxy.features.dialog_tracking.call_tracker import CallTracker
from proxy.features.dialog_tracking.profiles import add_to_profile, remove_from_profile, track_call


@cython.no_gc
@cython.cclass
class RequestDialog(RequestLookup):
    """A base class of `Request`."""

    __slots__ = ()

    @property
    def in_dialog(self) -> bool:
        """True for an in-dialog request. Such requests go to `on_in_dialog` handlers, so this is
        always False in an `on_request` handler.
        """
        return self._request.in_dialog

    @property
    def came_by_our_route(self) -> bool:
        """True if the request has the signed Route entry that this server added with Record-Route,
        which proves that it belongs to a dialog set up through this server.
        """
        return self._request.has_own_route

    @property
    def from_caller(self) -> bool:
        """False if this is an in-dialog request that the callee has sent; else True."""
        return self._request.forwarding.is_sent_by_caller

    @property
    def dialog(self) -> Dialog | None:
        """The tracked dialog that this request belongs to or has created; None if there is none."""
        dialog = self._request._dialog()
        return None if dialog is None else Dialog(dialog, self._request)

    def create_dialog(self, flags: str = "", *, timeout: int = 0, tag: str = "") -> bool:
        """Start tracking the call now and set its options. Call this before `relay`.

        Args:
            flags: OpenSIPS' dialog flags: B, P, p, R, r and E. docs/dialogs.md explains each.
            timeout: The maximum call duration in seconds; by default `[dialog] default_timeout`.
            tag: The sharing tag; by default `[dialog] sharing_tag`.

        Returns:
            False if the dialog table is full.

        Raises:
            ValueError: The request is not an initial INVITE, or a flag or the tag is unknown.
            RuntimeError: `[dialog]` is not enabled.

        Example:
            request.create_dialog("B", timeout=3600)
        """
        return track_call(self._request, flags, timeout, tag)

    def join_profile(self, name: str, value: str = "", *, limit: int | None = None) -> bool:
        """Count the call in a dialog profile until it ends. The check and the count are atomic.

        Args:
            name: A profile that `[dialog]` declares.
            value: The value to count under, such as an account.
            limit: The maximum number of concurrent calls. Emergency calls ignore it.

        Returns:
            False if the limit is reached or the dialog table is full.

        Raises:
            RuntimeError: `[dialog]` is not enabled.

        Example:
            if not request.join_profile("caller", user.aor, limit=2):
                request.reply(486, "Too many calls")
        """
        return add_to_profile(self._request, name, value, limit)

    def leave_profile(self, name: str, value: str = "") -> bool:
        """Stop counting the call in a dialog profile; return False if it was not counted there.

        Example:
            request.leave_profile("trunk", "north")
        """
        return remove_from_profile(self._request, name, value)

    def validate_dialog(self) -> Validity:
        """Check the CSeq, Request-URI and Route of an in-dialog request against its dialog.

        Returns:
            `VALID`, `BAD_CSEQ`, `BAD_TARGET`, `BAD_ROUTES` or `NO_DIALOG`.

        Example:
            if request.validate_dialog() == sipherd.Validity.BAD_CSEQ:
                request.reply(403, "Out of order")
        """
        calls = self._request.worker.features.get(CallTracker)
        return Validity.NO_DIALOG if calls is None else calls.validate_in_dialog_request(self._request.forwarding)

    def fix_route(self) -> bool:
        """Restore the Request-URI and Route of an in-dialog request from its tracked dialog.

        Returns:
            False if the dialog is not tracked.

        Example:
            @sipherd.on_in_dialog("BYE")
            async def hang_up(request: sipherd.Request) -> None:
                request.fix_route()
        """
        return _restore_route(self._request)

    def peer_supports(self, method: str) -> bool:
        """Return True if the party that will receive this in-dialog request supports the SIP method `method`.

        In a tracked dialog, the result is True only for a registered phone whose Allow header lists
        the method. Without dialog tracking it is always True, because the server could not handle
        the request itself. For a REFER, it is False whenever the server would perform the transfer
        by default.

        Example:
            @sipherd.on_in_dialog("REFER")
            async def refer(request: sipherd.Request) -> None:
                if not request.peer_supports("REFER"):
                    await request.transfer(music="hold")
        """
        return recipient_supports(self._request, method)


def recipient_supports(request: ProxyRequest, method: str) -> bool:
    """Return True if the recipient of an in-dialog request supports `method`."""
    return InDialogRequestRecipient(request.worker, request._dialog(), request.forwarding).supports(method)


def _restore_route(request: ProxyRequest) -> bool:
    calls = request.worker.features.get(CallTracker)
    request._uri = None
    return calls is not None and calls.restore_route_from_dialog(request.forwarding)
