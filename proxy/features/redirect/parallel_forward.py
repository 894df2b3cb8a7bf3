"""Forwards that ring beside other branches: the targets of `request.forward_target()` (rule R41 in ARCHITECTURE.md)."""

from __future__ import annotations

from functools import partial
from typing import NamedTuple
from urllib.parse import quote_from_bytes

from proxy.core.branch import Branch
from proxy.core.fork import Fork
from proxy.core.fork_group import ParallelForward
from proxy.core.proxy_request import ProxyRequest, make_proxy_request
from proxy.dialog.feature_state.parallel_forwards import KEY_PREFIX, add_forward, list_terms
from proxy.errors import CorruptRecord
from proxy.features.access.transit import Destination, list_gateway_roles
from proxy.features.dialog_tracking.call_tracker import CallTracker
from proxy.features.dialog_tracking.profiles import track_call
from proxy.features.redirect.call_forwarding import make_forward, route_in_parallel
from proxy.features.redirect.forward_record import Forward, encode_cdr_entry
from proxy.features.stir_shaken.feature import StirShaken
from proxy.gateways.roles import VOICEMAIL
from proxy.limits.bounds import MAX_FORWARDS_PER_CALL
from proxy.registrar.lookup import Target, target_for_forward


class ForwardTarget(NamedTuple):
    """What a target has in place of an address if it stands for a forward."""

    forward: Forward
    max_forwards: int

    def start(self, fork: Fork, branch: Branch) -> None:
        """Store the forward's terms, and run the policy for it. Its branch fails if the dialog record has no room."""
        starter = fork.owner
        assert isinstance(starter, ProxyRequest)
        key = self._store_terms(starter)
        dialog = starter.forwarding.dialog.open_forward(key) if key and starter.forwarding.dialog else None
        if dialog is None or fork.dialog_observer is None:
            fork.close_branch(branch, 480, None, fork.worker.now)
            return
        request = make_proxy_request(starter.worker, starter.message, starter.source, starter.listener)
        forward = ParallelForward(starter, request, branch, dialog)
        fork.report_branches_changed()
        self.run_handler(forward)

    def _store_terms(self, starter: ProxyRequest) -> bytes:
        """Return the key under which the forward's terms are stored; empty if they are not."""
        dialog = starter.forwarding.dialog
        if dialog is None or not dialog.reload():
            return b""
        number = len([key for key in list_terms(dialog) if key]) + 1
        key, entry = b"%b%b%d" % (dialog.forward_key, KEY_PREFIX, number), encode_cdr_entry(starter, self.forward, 0)
        try:
            is_stored = number <= MAX_FORWARDS_PER_CALL and dialog.update(add_forward, key, self.forward.user, entry)
        except CorruptRecord:  # too large
            return b""
        return key if is_stored else b""

    def run_handler(self, forward: ParallelForward) -> None:
        """Run the policy for the copy of the request, as a call of the forwarding user."""
        if (stir_shaken := forward.request.worker.features.get(StirShaken)) is not None:
            stir_shaken.copy_call_state(forward.starter, forward.request)
        forward.request.start(partial(route_in_parallel, self.forward, self.max_forwards))


def make_forward_target(request: ProxyRequest, number: bytes, user: bytes, reason: bytes, max_forwards: int) -> Target:
    """Return the target of `request.forward_target()`. `user` is written as user@domain."""
    forward = make_forward(request, number, user, reason)
    if request.dialog is None and CallTracker in request.worker.features:
        track_call(request)
    # A resumed call finds a stored branch's target by its URI, and two users may forward to the same number.
    uri = b"%b;by=%b" % (forward.target.raw, quote_from_bytes(user, safe="+").encode())
    return target_for_forward(uri, user, ForwardTarget(forward, max_forwards))


def is_relay_running(request: ProxyRequest) -> bool:
    """Return True if a forward would ring beside other branches, or did so before the call was taken over."""
    replay = request.stored_invite_replay
    if replay is not None and replay.peek_next_branch_to_restore().via_branch.startswith(KEY_PREFIX):
        return True
    return request.fork is not None and request.fork.open_branch_count > 0


def leads_to_voicemail(request: ProxyRequest, destination: Destination) -> bool:
    """Return True for a voicemail server, which would answer a parallel forward before the phones have rung."""
    return VOICEMAIL in list_gateway_roles(request.forwarding, destination)
