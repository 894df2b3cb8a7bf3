"""What a worker does with a call in setup, by who owns it (rules R22 and R23 in ARCHITECTURE.md)."""

from __future__ import annotations

from enum import Enum
from typing import Final, NamedTuple

from proxy.dialog.dialog import Dialog
from proxy.dialog.store import DialogStore


class Owner(Enum):
    """The worker that a call's setup state names, as seen from the worker that reads it."""

    THIS_WORKER = 1
    OTHER_WORKER = 2  # of this node: a predecessor or a successor
    PEER = 3
    FAILED_PEER = 4  # it may still be running behind a broken link


class OwnershipRule(NamedTuple):
    """A row of the table. In every row, a CANCEL or a retransmitted INVITE without a transaction resumes the call."""

    resumes_on_response: bool = False  # otherwise a response without a transaction is forwarded statelessly
    claims_call: bool = False  # resuming makes this worker the owner
    drops_own_fork: bool = False  # a fork that this worker still has is outdated
    waits_for_ring_timeout: bool = False  # without a message, the call is resumed only then


_TAKEN_OVER: Final = OwnershipRule(resumes_on_response=True, claims_call=True, drops_own_fork=True)
_RULES: Final = {
    # One node receives all messages of a call, so the call follows them.
    (False, Owner.THIS_WORKER): OwnershipRule(resumes_on_response=True, claims_call=True),
    (False, Owner.OTHER_WORKER): _TAKEN_OVER,
    (False, Owner.PEER): _TAKEN_OVER,
    (False, Owner.FAILED_PEER): _TAKEN_OVER,
    # Anycast: responses follow their Via to the node that sent the INVITE whenever that node is running.
    (True, Owner.THIS_WORKER): OwnershipRule(),
    (True, Owner.OTHER_WORKER): OwnershipRule(resumes_on_response=True),
    (True, Owner.PEER): OwnershipRule(),
    (True, Owner.FAILED_PEER): OwnershipRule(resumes_on_response=True, waits_for_ring_timeout=True),
}


def find_ownership_rule(store: DialogStore, own_pid: int, owner_node: int, owner_pid: int) -> OwnershipRule:
    """Return the rule by which the worker `own_pid` treats a call with this owner."""
    if owner_node == store.rules.node_id:
        owner = Owner.THIS_WORKER if owner_pid == own_pid else Owner.OTHER_WORKER
    else:
        is_adopted = store.cluster is not None and store.cluster.has_adopted(owner_node)
        owner = Owner.FAILED_PEER if is_adopted or store.has_lost_peer() else Owner.PEER
    return _RULES[store.rules.is_anycast_cluster, owner]


def may_anycast_peer_have_all_traffic(dialog: Dialog) -> bool:
    """Return True if a call began on an anycast peer, and this node has received nothing since it lost that peer.

    The peer may be serving the call behind a broken link, so this node must not change the call's course.
    """
    store = dialog.store
    return store.rules.is_anycast_cluster and dialog.node != store.rules.node_id and store.is_isolated()
