"""The limit on the post-dial delay of a fixed contact that has a spare."""

from __future__ import annotations

from typing import TYPE_CHECKING, Final

from proxy.core.branch import Branch
from proxy.core.branch_states import PROCEEDING
from proxy.registrar.lookup import Target, link_spare_contact
from proxy.transaction.timers import TimerOwner

if TYPE_CHECKING:
    from proxy.core.fork import Fork

_RINGING_TIMEOUT_S: Final = 20.0
EMERGENCY_RINGING_TIMEOUT_S: Final = 10.0  # also for gateways


class FixedContactRingingTimer(TimerOwner):
    """Timer that tries the spare of a fixed contact that has sent 100 Trying and nothing else.

    The contact may only be slow, so it becomes the last spare, and then has no time limit.
    """

    def __init__(self, fork: Fork, branch: Branch, now: float) -> None:
        self._fork, self._branch = fork, branch
        is_emergency = fork.worker.emergency_call_matcher.matches_request(fork.forwarding.message)
        timeout_s = EMERGENCY_RINGING_TIMEOUT_S if is_emergency else _RINGING_TIMEOUT_S
        fork.worker.transaction_layer.timers.start(now, timeout_s, self, 0)

    def on_timer(self, timer: int, now: float) -> None:
        """Fail over, unless the branch rings, has ended, or has no untried spare."""
        fork, branch, target = self._fork, self._branch, self._branch.target
        spare = target.fallback_outbound_flow
        if spare is None or branch.state != PROCEEDING or branch.ringing_since or branch.is_failover_stopped:
            return
        if any(each.target is spare for each in fork.branches) or fork.discard_if_owned_by_another_worker():
            return
        _move_behind_spares(target)
        spare.headers, spare.removed_headers = target.headers, target.removed_headers
        fork.start_branch(spare, branch.max_breadth, now)
        fork.on_response_timeout(branch, now)


def _move_behind_spares(target: Target) -> None:
    last = target
    while last.fallback_outbound_flow is not None:
        last = last.fallback_outbound_flow
    link_spare_contact(target, None)
    link_spare_contact(last, target)
