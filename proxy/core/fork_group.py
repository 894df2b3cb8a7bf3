"""The forks of an INVITE whose forwards ring beside other branches (rule R41 in ARCHITECTURE.md).

Such a forward is a branch without a transaction. It stands for a copy of the request, which has its own run of the
policy and its own fork. All forks share the server transaction. A copy's 1xx and 2xx go straight to the caller, whereas
its failure only ends its branch.
"""

from __future__ import annotations

import re
from typing import Any, Final

from proxy.core.branch import Branch
from proxy.core.branch_states import FINAL_RESPONSE_RECEIVED, PROCEEDING
from proxy.core.cseq import first_cseq_offset, increase_cseq
from proxy.core.fork import Fork
from proxy.core.proxy_request import ProxyRequest
from proxy.dialog.dialog import Dialog
from proxy.dialog.feature_state.parallel_forwards import end_forward
from proxy.sip.body import with_body
from proxy.sip.header_ids import REQUIRE
from proxy.sip.headers import split_commas
from proxy.sip.message import Message, parse

_BUSY_STATUSES: Final = (486, 600, 603)
_EARLY_MEDIA_OPTIONS: Final = (b"100rel", b"precondition")
_EARLY_MEDIA_HEADERS: Final = re.compile(rb"(?im)^(?:content-type|c|p-early-media)[ \t]*:.*\n(?:[ \t].*\n)*")


class ParallelForward:
    """Connects the copy of a request, which routes one forward, with the branch that stands for it."""

    def __init__(self, starter: ProxyRequest, request: ProxyRequest, branch: Branch, dialog: Dialog) -> None:
        """Make the new `request` a copy of `starter`, whose fork has `branch`. `dialog` shows the forward's terms."""
        fork = starter.fork
        assert fork is not None
        self.group: ForkGroup = fork.group or ForkGroup(fork)
        self.starter, self.request, self.branch = starter, request, branch
        self.key = branch.via_branch = dialog.forward_key
        self._fork, self._dialog = fork, dialog
        self.status = 0  # the forward's result, if its handler has one
        request.copy_from(starter)
        request.parallel_forward, request.forwarding.message = self, fork.offered_request()
        request.forwarding.dialog = dialog
        request.forwarding.forward_number = int(self.key.rpartition(b"/")[2])
        if offset := first_cseq_offset(request.forwarding):
            increase_cseq(request.forwarding, offset)
        _remove_early_media_options(request)
        self.group.forwards.append(self)

    def on_local_response(self, status: int, reason: bytes, headers: bytes) -> None:
        """Pass on a provisional response that the copy sends itself. A final one makes the forward fail."""
        if status >= 200:
            self.request.final_status = status
        elif not self.request.cancelled:
            self.starter.send_response(status, reason, headers, b"")

    def on_handler_ended(self) -> None:
        """End the forward's branch, unless a relay that the handler has not awaited is still running."""
        request = self.request
        if request.dropped or request.final_status >= 300 or (request.final_status and self.branch.status == 0):
            self.cancel(b"")
        elif request.fork is None or not request.fork.open_branch_count:
            self._close_branch()

    def on_call_taken_over_by_peer(self) -> None:
        """Give up the whole call, because the copy has found that another node continues it."""
        self.starter.on_call_taken_over_by_peer()

    def cancel(self, reason: bytes) -> None:
        """Stop the handler, leave the forward's profiles, and cancel its branches."""
        request, starter_dialog = self.request, self.starter.forwarding.dialog
        if request.cancelled or self._fork.final_status:
            return
        request.cancelled = True
        self._dialog.cancelled = starter_dialog is not None and starter_dialog.cancelled
        if request.stored_invite_replay is not None:
            request.stored_invite_replay.restore_remaining_branches()
        self.stop_handler()
        self._end_terms(self.branch.failure_status or request.final_status or 487)
        if request.fork is not None:
            request.fork.cancel(reason, request.worker.now)
        if request.fork is None or not request.fork.open_branch_count:
            self._close_branch()

    def stop_handler(self) -> None:
        """Abandon the copy's run of the policy, which must not change a call that goes on without it."""
        request = self.request
        request.coroutine = request.awaited_operation = request.stored_invite_replay = None
        if request.outcome is not None:
            request.outcome.fork = request.outcome.waiter = None

    def _end_terms(self, status: int) -> None:
        self._dialog.update_or_retry(end_forward, self.key, status)
        if self.starter.forwarding.dialog is not None:
            self.starter.forwarding.dialog.reload()  # it must not seem to be in the forward's profiles

    def _close_branch(self) -> None:
        """Fail the forward's branch. Its status tells the caller no more than whether the callee was busy."""
        fork, branch, own_fork = self._fork, self.branch, self.request.fork
        if fork.final_status or branch.state == FINAL_RESPONSE_RECEIVED:
            return
        callee_status = own_fork.best_failure_status() if own_fork is not None and own_fork.branches else 480
        self._end_terms(self.status or callee_status)
        status = callee_status if callee_status in (408, 487) else 486 if callee_status in _BUSY_STATUSES else 480
        if status == 487 and fork.is_487_of_ring_timeout(branch):
            status = 408
        fork.close_branch(branch, 487 if fork.cancelled else status, None, fork.worker.now)

    def copy_progress(self) -> None:
        """Give the forward's branch the progress of its callees, on which ring timeouts and the policy depend."""
        branch, fork = self.branch, self.request.fork
        for each in fork.branches if fork is not None and branch.state != FINAL_RESPONSE_RECEIVED else ():
            if each.state == PROCEEDING:
                branch.state, branch.has_provisional_response = PROCEEDING, True
                branch.ringing_since = branch.ringing_since or each.ringing_since
                branch.timer_c_deadline = max(branch.timer_c_deadline, each.timer_c_deadline)
        if self.starter.parallel_forward is not None:
            self.starter.parallel_forward.copy_progress()


class _EndedForward:
    """Replaces a `ParallelForward` in its request once the call has its final response. It ignores the handler."""

    def _ignore(self, *_: object) -> None:
        pass

    on_local_response = on_handler_ended = on_call_taken_over_by_peer = cancel = copy_progress = _ignore


class ForkGroup:
    """All forks of one INVITE, which end together."""

    def __init__(self, fork: Fork) -> None:
        self.forks: list[Fork] = []  # the first is that of the received request
        self.forwards: list[ParallelForward] = []
        self.add_fork(fork)

    def add_fork(self, fork: Fork) -> None:
        """Make a new fork a member."""
        fork.group = self
        self.forks.append(fork)

    def cancel_forward(self, fork: Fork, branch: Branch) -> None:
        """Cancel the forward for which a branch of `fork` stands."""
        forward = next(each for each in self.forwards if each.branch is branch)
        forward.cancel(fork.cancel_reason_headers if fork.cancelled else b"")

    def filter_response(self, fork: Any, response: Message) -> Message | None:
        """Return a response as `fork` is to process it; None to wait for its retransmission.

        A 2xx waits while that of another fork passes the media relay, because only then is it known to be late.
        After a takeover, it waits until the branches that it must cancel have been restored.
        """
        if 200 <= response.status < 300:
            is_second = any(each is not fork and each.has_queued_answer() for each in self.forks)
            return None if is_second or self.is_restoring() else response
        if fork is self.forks[0] or not 100 < response.status < 200:
            return response
        return _without_early_media(response, fork.status_not_counted_as_ringing == 183)

    def is_restoring(self) -> bool:
        """Return True while the policy runs again for a forward after a takeover, and has not restored its branches."""
        return any(each.request.stored_invite_replay is not None for each in self.forwards)

    def on_progress(self, fork: Fork) -> None:
        """Handle a provisional response that `fork` has processed."""
        for forward in self.forwards:
            if forward.request.fork is fork:
                forward.copy_progress()

    def end_other_forks(self, ended: Fork, now: float) -> None:
        """End all other forks, because `ended` has the final response. After a 2xx, the handlers that wait go on."""
        status, waiting = ended.final_status, []
        forward = getattr(ended.owner, "parallel_forward", None)
        while forward is not None:
            forward.branch.status = status
            waiting.append(forward)
            forward = forward.starter.parallel_forward
        requests = [each.request for each in waiting] + [each.starter for each in waiting]
        for fork in reversed(self._dissolve(waiting, status)):
            if fork is ended or fork.final_status:
                continue
            if fork.owner not in requests:
                fork.owner = None
            elif fork.forwarding.dialog is not None:
                fork.forwarding.dialog.reload()
            fork.end_with_other_fork(ended, now)

    def discard(self) -> None:
        """Free all forks without sending anything, because another worker or node continues the call."""
        for fork in self._dissolve([], 500):
            fork.discard_without_sending()

    def _dissolve(self, winners: list[ParallelForward], status: int) -> list[Fork]:
        """Stop the handlers of all forwards but `winners`, break the reference cycles, and return the forks."""
        for forward in self.forwards:
            forward.branch.state, forward.branch.fork = FINAL_RESPONSE_RECEIVED, None
            if forward not in winners:
                forward.stop_handler()
                forward.request.final_status, forward.request.fork = status, None
            forward.request.parallel_forward = _EndedForward()
        for fork in self.forks:
            fork.group = None
        forks, self.forks, self.forwards = self.forks, [], []
        return forks


def _remove_early_media_options(request: ProxyRequest) -> None:
    """Keep a callee from sending its SDP in a reliable provisional response, from which it could not be removed."""
    changes = request.forwarding.header_changes()
    options = [option for line in changes.values_after_changes(b"Supported") for option in split_commas(line)]
    kept = [option for option in options if option.lower() not in _EARLY_MEDIA_OPTIONS]
    if kept != options:
        changes.remove(b"Supported")
        if kept:
            changes.add(b"Supported", b", ".join(kept))


def _without_early_media(response: Message, keeps_183: bool) -> Message:
    """Return a provisional response as ringing without SDP, unless it is reliable (RFC 3262).

    Otherwise the caller would hear the carrier's "not available" while the user's phones ring, and might hang up.
    """
    if any(option.lower() == b"100rel" for option in response.values(REQUIRE)):
        return response
    emptied = with_body(response, b"")
    status_line, _, headers = emptied.data[emptied.start :].partition(b"\n")
    if response.status == 183 and not keeps_183:
        status_line = b"SIP/2.0 180 Ringing\r"
    return parse(status_line + b"\n" + _EARLY_MEDIA_HEADERS.sub(b"", headers))
