"""Starts dialog tracking for a request's call, and adds the call to or removes it from dialog profiles."""

from __future__ import annotations

from proxy.core.context import WorkerContext
from proxy.core.default_checks import DefaultChecks
from proxy.core.proxy_request import ProxyRequest
from proxy.core.runner import StrOrBytes
from proxy.dialog.billing.rejection_sources import REJECTED_BY_CALL_LIMIT, REJECTED_BY_OVERLOAD_CONTROL
from proxy.dialog.encoding.optional_fields import PING_SUPPORT_FIELD
from proxy.dialog.legs.ping_support import BOTH_SUPPORT_PINGS
from proxy.dialog.rules import parse_dialog_flag_letters
from proxy.dialog.timers.deadlines import PING_FLAGS
from proxy.features.dialog_tracking.call_setup.admission import admit_untracked_call
from proxy.features.dialog_tracking.call_tracker import CallTracker
from proxy.features.dialog_tracking.failover.limit_recheck import SplitBrainCallProber
from proxy.sip.grammar import as_bytes, ensure_str


def require_call_tracker(worker: WorkerContext) -> CallTracker:
    """Return the call tracker of a worker; raise RuntimeError if dialog tracking is off."""
    calls = worker.features.get(CallTracker)
    if calls is None:
        raise RuntimeError("[dialog] is not enabled")
    return calls


def track_call(request: ProxyRequest, flags: str = "", timeout: int = 0, sharing_tag: StrOrBytes = "") -> bool:
    """Start dialog tracking for an initial INVITE; return False if the dialog table is full. See
    `Request.create_dialog` for the options.
    """
    if request.method != "INVITE" or request.in_dialog:
        raise ValueError("only an initial INVITE can create a dialog")
    calls, forwarding = require_call_tracker(request.worker), request.forwarding
    cluster = calls.dialog_tracker.store.cluster
    sharing_tag = as_bytes(sharing_tag)
    if sharing_tag and cluster is not None and not cluster.has_sharing_tag(sharing_tag):
        raise ValueError(f"[cluster] tags has no {ensure_str(sharing_tag)}")
    request.record_route()
    bits = parse_dialog_flag_letters(flags) if flags else 0
    if not calls.create_dialog(forwarding, bits, timeout, sharing_tag):
        request.rejected_by = REJECTED_BY_OVERLOAD_CONTROL
        return False
    if forwarding.dialog is not None:
        forwarding.dialog.cancelled = request.cancelled
        if bits and bits & PING_FLAGS and request.worker.features.get(DefaultChecks) is None:
            forwarding.dialog.queue_optional_field_for_next_write(PING_SUPPORT_FIELD, BOTH_SUPPORT_PINGS)
        fork = request.fork  # the fork of a failed `relay()`, which may have been the policy's last
        if fork is not None and fork.final_status:
            calls.on_invite_rejected(forwarding, fork.final_status)
        elif fork is not None and not fork.open_branch_count:
            fork.dialog_observer = calls
    return True


def add_to_profile(request: ProxyRequest, name: StrOrBytes, value: StrOrBytes, limit: int | None) -> bool:
    """Count a request's call in the dialog profile `name` (a named group of calls) under `value`.
    Return False if `limit` calls are already counted there, or if the dialog table is full. In
    that case a call with a `limit` is rejected with 503. An emergency call always passes.
    """
    dialog = request._dialog()
    if dialog is None:
        if not track_call(request):
            if request._is_emergency():
                return True
            if limit is not None and not request.final_status and not admit_untracked_call(request.forwarding, True):
                request.reject_no_capacity(503)  # the policy would report that the caller's own limit is reached
            return False
        dialog = request._dialog()
    if dialog is not None:
        if (limit is None or limit > 0) and dialog.join_profile(as_bytes(name), as_bytes(value), limit or 0):
            return True
        if limit is not None and request._is_emergency():
            return add_to_profile(request, name, value, None)
        limit_check = request.worker.features.get(SplitBrainCallProber)
        if limit_check is not None and limit is not None and limit > 0:
            limit_check.on_limit_reached(request, as_bytes(name), as_bytes(value))
    request.rejected_by = REJECTED_BY_CALL_LIMIT + as_bytes(name)
    return False


def remove_from_profile(request: ProxyRequest, name: StrOrBytes, value: StrOrBytes) -> bool:
    """Stop counting a request's call in the dialog profile `name` under `value`. Return False if it
    was not counted there.
    """
    dialog = request._dialog()
    return dialog is not None and dialog.leave_profile(as_bytes(name), as_bytes(value))
