"""The streams process, which owns the TCP, TLS and WebSocket connections. It does TLS and message
framing, but no SIP routing (rule R15 in ARCHITECTURE.md).
"""

from __future__ import annotations

import gc
import select
import time
from itertools import chain

from proxy.constants import TRANSPORT_SPECS
from proxy.errors import SipherdError
from proxy.limits import counters
from proxy.limits.source_keys import TrustedNetworks
from proxy.shm.flood_guard import FloodGuard
from proxy.shm.flows import (
    STREAMS_PROCESS_STATE_ACCEPTING,
    STREAMS_PROCESS_STATE_DRAINING,
    STREAMS_PROCESS_STATE_STOPPED,
)
from proxy.streams.admission import ConnectionAdmission, ConnectionLimits
from proxy.streams.retransmission import RETRANSMIT_TIMEOUT_S
from workers.runtime.bans import create_ban_manager, create_flood_guard
from workers.runtime.child import ChildProcessContext, ReloadCommitCallback
from workers.runtime.emergency import read_emergency_matcher
from workers.settings.certificates import TlsContexts, stat_tls_files
from workers.settings.sections import Config
from workers.settings.streams import max_connections_by_rlimit
from workers.streams.event_loop import ConnectionEventLoop
from workers.streams.handshake import ConnectionHandshaker
from workers.streams.takeover.resetter import ConnectionResetter
from workers.streams.tls_tickets import set_session_ticket_key
from workers.streams.worker_dispatch import WorkerDispatcher
from workers.system import memory, priority
from workers.system.descriptors import raise_open_file_limit

HEARTBEAT_INTERVAL_S = 0.1
# net allocations between GC runs; freed objects leave no cycles
_ALLOCATIONS_BETWEEN_GC_RUNS = 50_000
_BAN_CHECK_INTERVAL_S = 1.0
_CONNECTIONS_PER_BAN_CHECK = 4  # a banned source needs a connection for an emergency call
_CERT_CHECK_INTERVAL_S = 5.0  # a process of a previous version sees renewed certificates only this way
_IDLE_GRACE_AFTER_MAX_EXPIRES_S = 60.0  # grace beyond the longest registration, for late refreshes
_MAX_PENDING_REQUEST_BYTES = 8 << 20


def run(process_context: ChildProcessContext) -> int:
    """Run a streams process and return its exit status."""
    memory.set_memory_limit(process_context.config.streams.memory_mb)
    raise_open_file_limit()
    process = StreamTransportProcess(process_context)
    gc.freeze()
    gc.set_threshold(_ALLOCATIONS_BETWEEN_GC_RUNS)
    priority.use_batch_scheduling()
    return process.serve()


class StreamTransportProcess:
    """The process that owns TCP, TLS and WebSocket connections on behalf of the SIP workers.

    It runs the event loop, and applies renewed certificates, bans and configuration reloads.
    """

    def __init__(self, process_context: ChildProcessContext) -> None:
        assert process_context.stream_tables is not None
        self.process_context = process_context
        self.flow_table = process_context.stream_tables.flow_tables.tables[process_context.index]
        self.shared_ticket_key = process_context.stream_tables.tls_ticket_key
        self.ticket_key = self.shared_ticket_key.current(time.time())
        self.dispatcher_to_workers = WorkerDispatcher(process_context)
        self.tls_file_metadata = stat_tls_files(process_context.config.tls)
        self.loop = ConnectionEventLoop(
            self.flow_table,
            process_context.stream_tables.outgoing_message_queues[process_context.index],
            self.dispatcher_to_workers,
            process_context.stream_tables.listeners,
            ConnectionAdmission(build_stream_limits(process_context.config)),
            self.build_connection_handshaker(process_context),
            process_context.tables.process_table.counters(process_context.process_table_row),
            process_context.log,
        )
        self.loop.flood_guard = _create_flood_guard(process_context)
        self.resetter = ConnectionResetter(process_context, self.loop.connection_by_address)
        process_context.reload_prepare_callback = self.prepare_reload

    def build_connection_handshaker(self, process_context: ChildProcessContext) -> ConnectionHandshaker:
        """Build the object that performs the PROXY, TLS and WebSocket handshakes of new
        connections. Raise CertificateError if a configured certificate cannot be used.
        """
        assert process_context.stream_tables is not None
        uses_tls = any(
            TRANSPORT_SPECS[listener.transport].is_secure for listener in process_context.stream_tables.listeners
        )
        config = process_context.config
        if not uses_tls:
            return ConnectionHandshaker(config.streams, None)
        certificates = TlsContexts(config.tls)
        set_session_ticket_key(certificates.server_contexts, self.ticket_key)
        return ConnectionHandshaker(config.streams, certificates)

    def reload_certificates(self) -> None:
        """Update the certificate expiry gauge and load changed certificates if they are valid."""
        self.update_cert_days_left()
        file_states = stat_tls_files(self.process_context.config.tls)
        if file_states == self.tls_file_metadata:
            return
        self.tls_file_metadata = file_states
        try:
            self.loop.connection_handshaker = self.build_connection_handshaker(self.process_context)
        except (SipherdError, OSError) as error:
            self.process_context.log.error("cannot reload certificate", reason=error)
            return
        self.process_context.log.notice("certificate reloaded", days_left=self.update_cert_days_left())

    def rotate_ticket_key(self, now: float) -> None:
        """Switch to a new TLS session ticket key if the old one has expired by the Unix time `now`."""
        key, certificates = self.shared_ticket_key.current(now), self.loop.connection_handshaker.certificates
        if key != self.ticket_key and certificates is not None:
            set_session_ticket_key(certificates.server_contexts, key)
        self.ticket_key = key

    def enforce_bans(self) -> None:
        """Close the connections of sources that the flood guard has banned, and limit new ones."""
        sources, loop = self.process_context.tables.flood_sources, self.loop
        if sources is None:
            return
        now_ms = int(1_000 * loop.now)
        banned = {source: _CONNECTIONS_PER_BAN_CHECK for source, _ in sources.list_bans(now_ms)}
        loop.connection_limiter.allowance_by_banned_source = banned
        if banned.keys() & loop.connection_limiter.connection_count_by_source.keys():
            for connection in [each for each in loop.connections.values() if each.peer_ip_key_for_limits in banned]:
                loop.close_if_without_call(connection)

    def reset_lost_connections(self) -> None:
        """Continue to reset the connections of a node from which this one has taken over."""
        self.resetter.tick(self.loop.now, int(time.time()), self._is_first_in_states(STREAMS_PROCESS_STATE_ACCEPTING))

    def update_cert_days_left(self) -> int:
        """Update the gauge of days until the first certificate expires, and return that number."""
        certificates = self.loop.connection_handshaker.certificates
        days = 0 if certificates is None else certificates.days_until_expiry
        count = 0 if certificates is None else len(certificates.key_pairs)
        # Statistics are sums over all processes, so only one reports. In released versions, the
        # first process reports the days even while it drains, and never the count.
        reports_days = self._is_first_in_states(STREAMS_PROCESS_STATE_ACCEPTING, STREAMS_PROCESS_STATE_DRAINING)
        reports_count = self._is_first_in_states(STREAMS_PROCESS_STATE_ACCEPTING)
        self.loop.counters.set(counters.TLS_CERTIFICATE_DAYS_LEFT, days if reports_days else 0)
        self.loop.counters.set(counters.TLS_CERTIFICATES, count if reports_count else 0)
        return days

    def _is_first_in_states(self, *states: int) -> bool:
        """Return True if this process has the lowest index of the streams processes in these states."""
        assert self.process_context.stream_tables is not None
        tables = self.process_context.stream_tables.flow_tables.tables
        return next((table for table in tables if table.owner_process_state in states), None) is self.flow_table

    def prepare_reload(self, process_context: ChildProcessContext) -> ReloadCommitCallback:
        """Prepare a configuration reload and return its commit function. Connections stay open."""
        # Read before the certificates, so that one which is renewed during the reload is loaded afterwards.
        tls_file_metadata = stat_tls_files(process_context.config.tls)
        handshaker = self.build_connection_handshaker(process_context)
        limits = build_stream_limits(process_context.config)
        flood_guard = _create_flood_guard(process_context)

        def commit() -> None:
            self.loop.flood_guard = flood_guard
            self.loop.connection_handshaker = handshaker
            self.loop.connection_limiter.limits = limits
            self.tls_file_metadata = tls_file_metadata
            self.update_cert_days_left()

        return commit

    def serve(self) -> int:
        """Run the event loop until the process is told to stop; return 0."""
        process_context, loop = self.process_context, self.loop
        for fd in (loop.wake_fd, process_context.stop_fd, process_context.supervisor_liveness_fd):
            loop.poller.register(fd, select.EPOLLIN | select.EPOLLET)
        self.flow_table.reset()
        self.update_cert_days_left()
        loop.set_accepting(True)
        certs_checked_at = bans_checked_at = loop.now
        while True:
            process_context.heartbeat()
            self.dispatcher_to_workers.refresh_draining_workers()
            self.reset_lost_connections()
            if loop.now - bans_checked_at >= _BAN_CHECK_INTERVAL_S:
                bans_checked_at = loop.now
                self.enforce_bans()
            if loop.now - certs_checked_at >= _CERT_CHECK_INTERVAL_S:
                certs_checked_at = loop.now
                self.reload_certificates()
                self.rotate_ticket_key(time.time())
            if not loop.run_until(loop.now + HEARTBEAT_INTERVAL_S):
                self.flow_table.set_owner_process_state(STREAMS_PROCESS_STATE_STOPPED)
                return 0


def _create_flood_guard(process_context: ChildProcessContext) -> FloodGuard | None:
    # A proxy that does not report its clients' addresses must not be banned for their sum.
    bans = create_ban_manager(process_context, also_trusted=process_context.config.streams.proxies)
    return create_flood_guard(
        process_context, bans, lambda data: read_emergency_matcher(process_context).matches_datagram(data)
    )


def build_stream_limits(config: Config) -> ConnectionLimits:
    """Build the connection limits of one streams process from the configuration."""
    settings = config.streams
    exempt = TrustedNetworks(chain(settings.trusted, settings.proxies))
    return ConnectionLimits(
        max_connections=min(settings.connections, max_connections_by_rlimit()),
        max_connections_per_source=settings.per_source,
        max_pending_handshakes=settings.handshakes,
        is_source_exempt=exempt.__contains__,
        max_pending_request_bytes=_MAX_PENDING_REQUEST_BYTES,
        max_unsent_bytes=settings.unsent_bytes,
        registered_idle_timeout_s=config.registrar.max_expires + _IDLE_GRACE_AFTER_MAX_EXPIRES_S,
        ringing_call_idle_timeout_s=config.limits.timer_c_seconds + RETRANSMIT_TIMEOUT_S,
        idle_timeout_s=settings.idle_seconds,
        max_call_duration_s=config.dialog.default_timeout,
    )
