"""Resumes the calls in setup and the stored requests of a crashed worker or a failed node."""

from __future__ import annotations

import os
import time
from contextlib import suppress
from functools import partial
from ipaddress import ip_address
from typing import TYPE_CHECKING, Final

from proxy.constants import SIP_PORT
from proxy.dialog.encoding.layout import FLAG_HAS_BRIDGE_STATE, FLAG_RECORDED
from proxy.features.b2bua.bridges import BridgeManager
from proxy.features.b2bua.resume import resume_transfer
from proxy.features.dialog_tracking.call_tracker import CallTracker
from proxy.features.dialog_tracking.failover.lost_connection import poll_lost_branches
from proxy.features.dialog_tracking.failover.takeover import CallSetupFailover, resume_stored_request
from proxy.features.dialog_tracking.failover.takeover_scan import RowHandler, TakeoverScan
from proxy.features.dialog_tracking.failover.virtual_ip import VirtualIpWatcher
from proxy.features.media.anchoring import MediaAnchor
from proxy.features.stored_requests.request_store import RequestStore, StoredRequest, make_stored_request_key
from proxy.features.uac.resumption import resume_answered_calls
from proxy.registrar.expire import BindingExpiryCutoffs, expiry_cutoffs_without_cluster
from proxy.shm.shared_cluster_state import PEERS_IN_SYNC
from proxy.shm.worker_table import WorkerCommand, WorkerPhase
from proxy.sip.address import address_from_sockaddr, parse_address
from proxy.sip.message import parse
from proxy.sip.scanner import datagram_call_id_hash
from workers.runtime.internal_messages import InternalMessage, worker_index_for_call
from workers.system.kernel_addresses import read_local_addresses
from workers.system.kernel_routes import is_local_by_route
from workers.tables.streams import STREAMS_PROCESS_ROLE_NAME
from workers.udp.cluster_wait import ClusterWait
from workers.udp.lease_fence import LeaseFence
from workers.udp.repeated_invites import watch_repeated_invites

if TYPE_CHECKING:
    from proxy.core.proxy_core import ProxyCore
    from workers.runtime.child import ChildProcessContext

EXPIRY_SWEEP_INTERVAL_S: Final = 10.0
_STREAMS_START_S: Final = 10  # until a streams process has started, its table lists its predecessor's connections
_MAX_CLUSTER_SYNC_WAIT_S: Final = 10.0  # a node whose peers are down may never become synced


class RequestRecoveryAfterCrash:
    """The component that resumes requests left behind by a crashed worker or a failed node.

    It resumes calls that were still being set up, if they have a dialog record. It also resumes
    requests that were stored in shared memory while they waited for a phone, for example after a
    push notification.
    """

    def __init__(
        self, process_context: ChildProcessContext, proxy_core: ProxyCore, request_store: RequestStore
    ) -> None:
        self.process_context = process_context
        self.proxy_core = proxy_core
        self.request_store = request_store
        self.cluster_state = process_context.tables.cluster_state
        self.sharing_tag = process_context.config.location.sharing_tag.encode()
        self.last_expiry_sweep_at = 0.0
        self._streams_pid_by_row: dict[int, int] = {}
        self._streams_restarted_at_s = 0
        # the running workers of older generations, and whether each had unfinished requests when it was last seen
        self._is_busy_by_predecessor = dict.fromkeys(process_context.listener_ids_by_draining_worker, True)
        self.cluster_sync_deadline = 0.0  # until then, a node that is not synced resumes nothing
        self.is_waiting_for_cluster_sync = False
        self.virtual_ip_watcher: VirtualIpWatcher | None = None
        if self.cluster_state is not None:
            addresses = _virtual_ips(process_context)
            self.virtual_ip_watcher = VirtualIpWatcher(proxy_core, self.cluster_state, addresses, self._on_failover)
        self.orphaned_call_takeover: CallSetupFailover | None = None
        if CallTracker in proxy_core.worker.features:
            proxy_core.worker.features[BridgeManager].resume_transfer_callback = partial(resume_transfer, proxy_core)
            self.orphaned_call_takeover = CallSetupFailover(
                proxy_core, request_store.worker_pid, self._is_call_owned_by_this_worker
            )
            self.orphaned_call_takeover.virtual_ip_watcher = self.virtual_ip_watcher
            self.orphaned_call_takeover.has_own_address = process_context.config.has_own_home
            proxy_core.worker.internal_message_handlers[InternalMessage.CALLS_ADOPTED] = lambda _: self._resume_all()

    def create_lease_fence(self) -> LeaseFence | None:
        """Return the fence for the listeners on virtual IPs, or None if no sharing tag has an address."""
        watcher, worker = self.virtual_ip_watcher, self.proxy_core.worker
        if watcher is None or not watcher.virtual_ips_by_sharing_tag:
            return None
        tag_by_host = {  # an address that is never assigned gets no lease, and would stay closed
            host: tag
            for tag, host in watcher.virtual_ips_by_sharing_tag.items()
            if not is_local_by_route(ip_address(host.decode().strip("[]")))
        }
        hosts = {number: address.host for number, address in enumerate(worker.server_identity.listeners)}
        tag_by_listener = {number: tag_by_host[host] for number, host in hosts.items() if host in tag_by_host}
        return LeaseFence(watcher.cluster, tag_by_listener, worker.counters, watcher.poll, _read_own_hosts)

    def create_cluster_wait(self) -> ClusterWait | None:
        """Return what holds the worker back after its start or a pause, or None without a cluster."""
        if self.cluster_state is None:
            return None
        wait = ClusterWait(self.cluster_state, self._is_synced)
        is_replacing_worker = bool(self.process_context.listener_ids_by_draining_worker)
        if self.process_context.config.cluster.anycast and not is_replacing_worker:
            wait.on_anycast_start(time.monotonic())
        return wait

    def tick(self, now: float = 0.0) -> None:
        """Run the periodic work: react to a failover by taking over or giving up pending requests,
        and delete the stored requests that have expired.
        """
        if self._is_busy_by_predecessor:
            self._take_over_from_exited_predecessors()
        if self.virtual_ip_watcher is not None:
            self.virtual_ip_watcher.poll()
            if self.is_waiting_for_cluster_sync:
                self._resume_all()
            if self.orphaned_call_takeover is not None:
                self.orphaned_call_takeover.tick()
        if self.proxy_core.worker.now >= self.last_expiry_sweep_at + EXPIRY_SWEEP_INTERVAL_S:
            self.last_expiry_sweep_at = self.proxy_core.worker.now
            if self.request_store.shared_request_table.count:
                self.request_store.delete_expired_requests(self._expiry_cutoffs())

    def watch_streams_processes(self) -> None:
        """Poll the ringing calls whose connections a crashed streams process has lost. Call this every second."""
        table, worker = self.process_context.tables.process_table, self.proxy_core.worker
        for row, pid in table.pids().items():
            if table.read_role(row).startswith(STREAMS_PROCESS_ROLE_NAME):
                if self._streams_pid_by_row.get(row, pid) != pid:
                    self._streams_restarted_at_s = table.read_row(row).started_at
                self._streams_pid_by_row[row] = pid
        if worker.wall <= self._streams_restarted_at_s + _STREAMS_START_S:
            poll_lost_branches(worker, self._streams_restarted_at_s)

    def resume_orphaned_requests(self) -> None:
        """Route again the requests that a crashed worker or failed node has left behind.

        Each worker takes those whose Call-ID it owns. A planned hand-over leaves none behind, so the
        tables are not searched while requests wait, unless the cluster is recovering from a fault.
        """
        self.proxy_core.worker.set_time(time.monotonic(), time.time_ns() // 1_000_000)
        self.cluster_sync_deadline = self.proxy_core.worker.now + _MAX_CLUSTER_SYNC_WAIT_S
        is_planned = self._is_busy_by_predecessor and not self.process_context.predecessor_last_heartbeat_at
        has_all_peers = self.cluster_state is None or self.cluster_state.peer_sync_state() == PEERS_IN_SYNC
        if not (is_planned and has_all_peers and self._is_synced()):
            self._take_over_requests()
        else:
            self._resume_recordings()

    def _resume_recordings(self) -> None:
        """Start the jobs of the recorded calls that no replaced worker has. Nothing else would remind this worker."""
        if MediaAnchor in self.proxy_core.worker.features:  # a command can start a recording under any policy
            self._scan_dialogs(self._handle_answered_calls(FLAG_RECORDED))

    def _take_over_from_exited_predecessors(self) -> None:
        predecessor_count = len(self._is_busy_by_predecessor)
        if self._has_busy_predecessor_exited():
            self._take_over_requests()
        elif len(self._is_busy_by_predecessor) < predecessor_count:
            self._resume_recordings()

    def _has_busy_predecessor_exited(self) -> bool:
        """Return True if a replaced worker has crashed or been stopped with unfinished requests since the last call."""
        table, has_exited = self.process_context.tables.worker_table, False
        for index in [*self._is_busy_by_predecessor]:
            is_reused = table.generation(index) >= table.generation(self.process_context.index)
            if not is_reused:
                has_reported = table.lifecycle_phase(index) in (WorkerPhase.DRAINING, WorkerPhase.EMPTY)
                self._is_busy_by_predecessor[index] = not has_reported or table.active_calls(index) > 0
            if is_reused or table.get_supervisor_command(index) is WorkerCommand.NO_WORKER:
                has_exited |= self._is_busy_by_predecessor.pop(index)
        return has_exited

    def _is_synced(self) -> bool:
        state = self.cluster_state
        return state is None or all(map(state.is_synced, self.process_context.config.cluster.cluster_ids))

    def _take_over_requests(self) -> None:
        takeover = self.orphaned_call_takeover
        self._resume_all(*[] if takeover is None else [takeover.resend_final_responses])

    def _on_failover(self) -> None:
        watch_repeated_invites(self.proxy_core.worker)
        self._resume_all()

    def _handle_answered_calls(self, flags: int) -> RowHandler:
        return partial(resume_answered_calls, self.proxy_core.worker, flags, self._is_call_owned_by_this_worker)

    def _scan_dialogs(self, *handlers: RowHandler) -> None:
        worker = self.proxy_core.worker
        if handlers and worker.dialog_tracker is not None:
            TakeoverScan(worker, worker.dialog_tracker.store.table, handlers, includes_answered=True).start_now()

    def _resume_all(self, *other_handlers: RowHandler) -> None:
        """Take over a failed node's pending calls and stored requests.

        A change between active and backup may have made this node responsible for those requests.
        If this node has just restarted, it first waits until its replicated data is in sync.
        `other_handlers` share the scan of the dialog table, but never wait.
        """
        may_wait = self.proxy_core.worker.now < self.cluster_sync_deadline
        self.is_waiting_for_cluster_sync = may_wait and not self._is_synced()
        if self.is_waiting_for_cluster_sync:
            self._scan_dialogs(*other_handlers)
        elif self.orphaned_call_takeover is None:
            self._resume_stored_requests()
        else:
            handlers = *other_handlers, self._handle_answered_calls(FLAG_HAS_BRIDGE_STATE | FLAG_RECORDED)
            self.orphaned_call_takeover.resume_orphaned_calls(handlers, self._resume_stored_requests)

    def _resume_stored_requests(self) -> None:
        for row in self.request_store.list_stored_requests() if self.request_store.shared_request_table.count else ():
            if self._is_orphaned(row) and self._is_call_owned_by_this_worker(datagram_call_id_hash(row.raw_message)):
                try:
                    self._resume(row)
                except Exception as error:  # noqa: BLE001 - one request must not cost the others
                    self.proxy_core.log_internal_error(error)

    def _resume(self, row: StoredRequest) -> None:
        if row.is_fallback_response:
            self.request_store.send_stored_failure_response(row)
            return
        request, source = parse(row.raw_message), address_from_sockaddr(row.source_sockaddr)
        expires_at = self.request_store.stored_request_expiry(make_stored_request_key(request))
        self.request_store.remove_reinvite(request)
        resume_stored_request(self.proxy_core, request, source, row.listener, expires_at)

    def _is_call_owned_by_this_worker(self, call_id_hash: int) -> bool:
        return worker_index_for_call(self.process_context, call_id_hash) == self.process_context.index

    def _is_orphaned(self, row: StoredRequest) -> bool:
        """Return True if a request stored in shared memory has lost its worker and must be resumed
        here. This node must be responsible for the request, and no other running worker of this
        node may be handling it.
        """
        is_own_node = row.owner_node == self.process_context.config.node.id
        if self.cluster_state is None:
            is_responsible = is_own_node
        else:
            is_responsible = self.cluster_state.is_this_node_responsible_for_record(self.sharing_tag, row.owner_node)
        is_other_worker = is_own_node and row.owner_pid != self.request_store.worker_pid
        return is_responsible and not (is_other_worker and _is_process_alive(row.owner_pid))

    def _expiry_cutoffs(self) -> BindingExpiryCutoffs:
        now = int(time.time())
        if self.cluster_state is None:
            return expiry_cutoffs_without_cluster(self.process_context.config.node.id, now)
        node, grace, tombstone_cutoff = self.cluster_state.expiry_cutoffs(self.sharing_tag)
        return BindingExpiryCutoffs(node, now, grace, tombstone_cutoff)


def _virtual_ips(process_context: ChildProcessContext) -> dict[bytes, bytes]:
    """Return the virtual IP address of each sharing tag that is tied to one, in the same notation
    as a listener's host.
    """
    addresses = process_context.config.cluster.virtual_ips
    return {name.encode(): parse_address(str(ip).encode(), SIP_PORT).host for name, ip in addresses.items()}


def _is_process_alive(pid: int) -> bool:
    """Return True if a process with this PID exists."""
    try:
        os.kill(pid, 0)
    except ProcessLookupError:
        return False
    except PermissionError:
        return True
    return True


def _read_own_hosts() -> set[bytes]:
    with suppress(OSError):
        return {parse_address(str(each).encode(), 0).host for each in read_local_addresses().list_all_addresses()}
    return set()
