"""Rejects or drops new requests while the server or one of its listeners shuts down."""

from __future__ import annotations

import random
from typing import TYPE_CHECKING, Any, Final

import orjson

from proxy.dialog.billing.rejection_sources import REJECTED_AT_SHUTDOWN
from proxy.limits.counters import DROPPED_DURING_SHUTDOWN, REJECTED_DURING_SHUTDOWN

if TYPE_CHECKING:
    from proxy.core.proxy_request import Policy
    from proxy.shm.process_table import Counters
    from workers.runtime.child import ChildProcessContext

_RETRY_AFTER_RANGE_S: Final = (5, 15)  # by then a restarted node is back


def must_senders_fail_over(context: ChildProcessContext) -> bool:
    """Return True if no peer takes over this node's SIP address, but one is running at another address.

    Only then does a 503 help (RFC 3263 §4.3). Otherwise a retransmission reaches the restarted node or its successor.
    """
    config, status = context.config, context.tables.cluster_status
    if status is None or config.cluster.anycast:
        return False
    clusters = orjson.loads(status.read() or b"{}").get("clusters", ())
    running = {peer["node_id"] for cluster in clusters for peer in cluster["status"]["peers"] if peer["next_hop"]}
    homes = [nodes for cluster in config.cluster.clusters for nodes in cluster.homes.values() if running & {*nodes}]
    return bool(homes) and not any(config.node.id in nodes for nodes in homes)


def wrap_policy_to_reject_new_requests(policy: Policy, listeners: frozenset[int] | None, counters: Counters) -> Policy:
    """Return a policy that rejects out-of-dialog requests with 503 and passes the rest to `policy`.

    Only requests that arrive on one of `listeners` are rejected. None means all listeners.
    """

    async def decide(request: Any) -> None:
        if request.in_dialog or (listeners is not None and request.listener not in listeners):
            await policy(request)
            return
        counters.add(REJECTED_DURING_SHUTDOWN, 1)
        request.rejected_by = REJECTED_AT_SHUTDOWN
        request.reply(503, headers=b"Retry-After: %d\r\n" % random.randint(*_RETRY_AFTER_RANGE_S))

    return decide


def wrap_policy_to_drop_new_requests(policy: Policy, counters: Counters) -> Policy:
    """Return a policy that leaves out-of-dialog requests to their retransmission and passes the rest to `policy`."""

    async def decide(request: Any) -> None:
        if request.in_dialog or request.is_resumed_after_takeover:
            await policy(request)
            return
        counters.add(DROPPED_DURING_SHUTDOWN, 1)
        request.drop()

    return decide
