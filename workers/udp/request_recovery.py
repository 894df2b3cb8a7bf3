"""Resumes the stored requests of a crashed worker or a failed node."""

from __future__ import annotations

import os
import time
from functools import partial
from typing import TYPE_CHECKING, Final

from proxy.features.b2bua.resume import resume_transfer
from proxy.features.dialog_tracking.call_tracker import CallTracker
from proxy.features.stored_requests.request_store import RequestStore, StoredRequest
from proxy.registrar.expire import BindingExpiryCutoffs, standalone_expiry_cutoffs
from proxy.sip.message import parse
from proxy.sip.scanner import datagram_call_id_hash
from workers.runtime.internal_messages import find_call_owner

if TYPE_CHECKING:
    from proxy.core.proxy_core import ProxyCore
    from workers.runtime.child import ChildProcessContext

SWEEP_S: Final = 10.0


class StoredRequestRecovery:
    """Resumes stored requests whose worker has crashed or whose node has failed.

    These are requests that were still waiting for a phone, for example after a push notification.
    """

    def __init__(self, child: ChildProcessContext, core: ProxyCore, kept: RequestStore) -> None:
        self.child = child
        self.core = core
        self.kept = kept
        self.cluster = child.tables.cluster
        self.tag = child.config.location.sharing_tag.encode()
        self.tags = 0 if self.cluster is None else self.cluster.tag_change_count()
        self.swept_at = 0.0
        if CallTracker in core.worker.features:
            core.worker.features[CallTracker].bridges.resume = partial(resume_transfer, core)

    def tick(self) -> None:
        """Take over a failed node's stored requests after a failover, and delete expired ones.

        Stored requests are those waiting for a phone, for example after a push notification. This
        is called once a second.
        """
        if not self.kept.table.count:
            return
        if self.cluster is not None and self.cluster.tag_change_count() != self.tags:
            self.tags = self.cluster.tag_change_count()
            self.resume_orphaned_requests()
        if self.core.worker.now >= self.swept_at + SWEEP_S:
            self.swept_at = self.core.worker.now
            self.kept.delete_expired_requests(self._horizon())

    def resume_orphaned_requests(self) -> None:
        """Route again the stored requests that a crashed worker or failed node has left behind.

        Each worker takes those whose Call-ID it owns.
        """
        child, worker = self.child, self.core.worker
        worker.set_time(time.monotonic(), time.time_ns() // 1_000_000)
        left = [
            row
            for row in self.kept.list_stored_requests()
            if self._is_orphaned(row)
            and find_call_owner(child, datagram_call_id_hash(row.data)) == child.index
        ]
        if CallTracker in worker.features:
            for row in left:
                worker.features[CallTracker].adopt_invite(parse(row.data))
        # no timestamp, because they were not received again
        self.core.receive_batch([(row.listener, row.sockaddr, 0, row.data) for row in left])

    def _is_orphaned(self, row: StoredRequest) -> bool:
        if row.owner_node == self.child.config.node.id:
            return not _is_process_alive(row.owner_pid)
        return self.cluster is not None and self.cluster.is_responsible_for(
            self.tag, row.owner_node
        )

    def _horizon(self) -> BindingExpiryCutoffs:
        now = int(time.time())
        if self.cluster is None:
            return standalone_expiry_cutoffs(self.child.config.node.id, now)
        node, grace, before = self.cluster.expiry_cutoffs(self.tag)
        return BindingExpiryCutoffs(node, now, grace, before)


def _is_process_alive(process: int) -> bool:
    """Return True if a process with this PID exists."""
    try:
        os.kill(process, 0)
    except ProcessLookupError:
        return False
    except PermissionError:
        return True
    return True
