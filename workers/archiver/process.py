"""The archiver's main loop.

It is a process of its own because it waits for the disk, which the clusterer must never do. The clusterer only passes
its messages on, a few per second whatever the call rate.
"""

from __future__ import annotations

import select
import time
from collections.abc import Iterator
from contextlib import contextmanager
from itertools import islice
from typing import Final

from proxy.limits import counters
from proxy.shm.table_integrity import table_intact_since_ms
from workers.archiver.dialog_scan import DialogScan
from workers.archiver.exchange import SegmentExchange
from workers.archiver.indexer import Indexer
from workers.archiver.intake import CdrIntake
from workers.archiver.lost_calls import note_start, settle_table_loss
from workers.archiver.peers import list_dialog_peers, list_peers
from workers.archiver.report import CopyReporter
from workers.cdrs.catalog import DAY_MS
from workers.cdrs.completeness import find_latest_sources
from workers.cdrs.store import CopyStore
from workers.runtime import archiver_link
from workers.runtime.cdr_follower import read_file_signature
from workers.runtime.cdr_journal import CDR_JOURNAL_FILE
from workers.runtime.child import ChildProcessContext
from workers.runtime.internal_messages import CLUSTERER_PSEUDO_WORKER_INDEX, InternalMessage, send_internal_message
from workers.runtime.periodic_loop import run_periodic_loop
from workers.system.clocks import wall_ms

_POLL_INTERVAL_MS: Final = 250
_CATALOG_INTERVAL_S: Final = 2.0
_MIN_CATALOG_INTERVAL_S: Final = 0.2
_SAVE_INTERVAL_S: Final = 30.0
_MIN_SAVE_INTERVAL_S: Final = 2.0
# After a change, saves stay frequent until they include a peer's report of its own save, which can prove a rollback.
_FREQUENT_SAVES_S: Final = _MIN_SAVE_INTERVAL_S + _CATALOG_INTERVAL_S + 1.0
_FILE_CHECK_INTERVAL_S: Final = 10.0
_VERIFICATION_INTERVAL_S: Final = 3_600.0  # one segment each time
_MESSAGES_PER_TICK: Final = 64
_MAX_MESSAGE_BYTES: Final = 1 << 18
_VERIFIED_MEMBERS_PER_TICK: Final = 20
_LAST_COPY_TIMEOUT_S: Final = 1.0


class Archiver:
    """Copies this node's CDRs into segments, exchanges segments with any peers, and has them indexed."""

    def __init__(self, context: ChildProcessContext, now: float, now_ms: int) -> None:
        config = context.config
        assert config.dialog.cdr_file is not None
        assert config.dialog.cdr_copy_directory is not None
        self._context = context
        self._cdr_file = config.dialog.cdr_file
        self.socket = archiver_link.bind_archiver_socket(config.node.runtime_dir)
        self._store = CopyStore(config.dialog.cdr_copy_directory, config.node.id, now_ms)
        self._intake = CdrIntake(self._store, self._cdr_file, config.node.runtime_dir / CDR_JOURNAL_FILE)
        self._exchange = SegmentExchange(self._store, self._send)
        self._reporter = CopyReporter(context, self._store, self._exchange, now)
        self._indexer = Indexer(self._store.directory, self._reporter.on_index_failure)
        self._counters = context.tables.process_table.counters(context.process_table_row)
        self._nodes_without_cdrs: set[int] = set()
        self._read_signature: object = None  # of the CDR file, when it was last read to its end
        self._catalog_sent_at = self._saved_at = self._next_file_check_at = float("-inf")
        self._changed_at = now
        self._next_verification_at = now + _VERIFICATION_INTERVAL_S
        self._verified_segment = ""
        self._verification: Iterator[None] = iter(())
        assert context.tables.dialogs is not None
        self._dialog_scan = DialogScan(context.tables.dialogs, context.heartbeat_and_yield_cpu)
        note_start(self._store.state, table_intact_since_ms(context.tables.dialogs), now_ms)

    def tick(self, now: float, now_ms: int) -> int:
        """Do the work that is due, and return the ms until the next call."""
        if now >= self._next_file_check_at:
            self._next_file_check_at = now + _FILE_CHECK_INTERVAL_S
            self._check_files(now)
        if now >= self._next_verification_at:
            self._next_verification_at = now + _VERIFICATION_INTERVAL_S
            names = sorted(self._store.catalog.stored_bytes, key=lambda name: (name <= self._verified_segment, name))
            self._start_verification(names[0] if names else "")
        message_count = self._receive_messages(now)
        self._dialog_scan.run_if_due(now, now_ms)
        has_more = self._copy_own_cdrs(now, now_ms)
        has_more |= self._continue_verification(now)
        self._indexer.tick(self._store.catalog.stored_bytes, now, now_ms)
        if self._store.has_changed:
            self._changed_at = now
        interval_s = _MIN_CATALOG_INTERVAL_S if self._store.has_changed else _CATALOG_INTERVAL_S
        is_catalog_due = now >= self._catalog_sent_at + interval_s
        if message_count or is_catalog_due:
            self._review_own_source(now_ms)
            wanted = self._apply_limits(now, now_ms)
            self._exchange.fetch(wanted, now)
            self._exchange.update_lost_segments(wanted, self._store.state.peers, now)
        if is_catalog_due:
            self._send_catalog(now, now_ms)
            self._reporter.publish(now, now_ms)
        is_settled = self._saved_at >= self._changed_at + _FREQUENT_SAVES_S
        if now >= self._saved_at + (_SAVE_INTERVAL_S if is_settled else _MIN_SAVE_INTERVAL_S):
            self._save(now)
        return 0 if has_more or message_count == _MESSAGES_PER_TICK else _POLL_INTERVAL_MS

    def stop(self) -> None:
        """Give the peers a moment to fetch the last CDRs, and save the state."""
        deadline, poll = time.monotonic() + _LAST_COPY_TIMEOUT_S, select.poll()
        poll.register(self.socket, select.POLLIN)
        while (now := time.monotonic()) < deadline:
            self.tick(now, wall_ms())
            if not self._exchange.is_awaiting_live_peer(now):
                break
            poll.poll(_POLL_INTERVAL_MS)
        self._indexer.stop()
        self._store.state.has_stopped_idle = self._dialog_scan.are_all_cdrs_written()
        self._save(now)

    def _review_own_source(self, now_ms: int) -> None:
        """Draw the conclusions about this node's own CDRs that need the peers' catalogs."""
        state, config = self._store.state, self._context.config
        state.peers = tuple(sorted(list_peers(self._context, state.peers) - self._nodes_without_cdrs))
        if state.table_loss is not None:
            settle_table_loss(state, list_dialog_peers(config, state.peers), now_ms)
        if state.table_loss is None and state.catalog.is_source_replaced():
            state.catalog.begin_source(config.node.id, now_ms)

    @contextmanager
    def _reporting_disk_errors(self, now: float) -> Iterator[None]:
        try:
            yield
        except OSError as error:
            if error.errno:  # a rotation of the CDR files has none
                self._reporter.on_disk_error(error, now)

    def _check_files(self, now: float) -> None:
        with self._reporting_disk_errors(now):
            for _ in self._store.compare_with_files():
                self._context.heartbeat()
        self._read_signature = None

    def _start_verification(self, name: str) -> None:
        self._verified_segment, self._verification = name, self._store.verify(name)

    def _continue_verification(self, now: float) -> bool:
        """Verify a slice of a segment, because a large one would hold up new CDRs. Return True if more is left."""
        if self._verified_segment not in self._store.catalog.stored_bytes:
            self._verification = iter(())
        with self._reporting_disk_errors(now):
            return len([*islice(self._verification, _VERIFIED_MEMBERS_PER_TICK)]) == _VERIFIED_MEMBERS_PER_TICK
        return False

    def _send(self, node: int, message: bytes) -> None:
        if not self._context.config.cluster.is_clustering_enabled:
            return
        data = node.to_bytes(2, "little") + message
        send_internal_message(self._context, CLUSTERER_PSEUDO_WORKER_INDEX, InternalMessage.CDR_COPY, data)

    def _receive_messages(self, now: float) -> int:
        """Handle the waiting messages, and return their number."""
        for count in range(_MESSAGES_PER_TICK):
            try:
                datagram = self.socket.recv(_MAX_MESSAGE_BYTES)
            except BlockingIOError:
                return count
            node, message = int.from_bytes(datagram[:2], "little"), datagram[2:]
            if node == archiver_link.THIS_NODE:
                self._on_command(message, now)
            elif message == archiver_link.NO_CDRS_MESSAGE:
                self._nodes_without_cdrs.add(node)
            else:
                self._nodes_without_cdrs.discard(node)
                self._on_peer_message(node, message, now)
        return _MESSAGES_PER_TICK

    def _on_command(self, command: bytes, now: float) -> None:
        if command == archiver_link.READ_COMMAND:
            self._catalog_sent_at = float("-inf")
            return
        if command.startswith(archiver_link.FORGET_GAP_COMMAND):
            key = command.removeprefix(archiver_link.FORGET_GAP_COMMAND).decode(errors="replace")
            self._store.catalog.forgotten_gaps.add(key)
            self._store.has_changed = True
        elif command.startswith(archiver_link.VERIFY_COMMAND):
            self._start_verification(command.removeprefix(archiver_link.VERIFY_COMMAND).decode(errors="replace"))
        self._saved_at = float("-inf")

    def _on_peer_message(self, node: int, message: bytes, now: float) -> None:
        try:
            with self._reporting_disk_errors(now):
                self._exchange.on_message(node, message, now)
        except ValueError:
            self._counters.add(counters.CLUSTER_BAD_FRAMES)

    def _copy_own_cdrs(self, now: float, now_ms: int) -> bool:
        """Copy a batch of new CDRs. Return True if more may be waiting."""
        with self._reporting_disk_errors(now):
            signature = read_file_signature(self._cdr_file)
            if signature != self._read_signature:
                if self._intake.copy_batch(now_ms, self._find_expiry_ms(now_ms), self._context.config.dialog):
                    return True
                self._read_signature = signature
            if self._store.state.table_loss is None:
                self._store.catalog.own_source.complete_until_ms = self._dialog_scan.written_until_ms
            self._reporter.on_own_cdrs_copied(now)
        return False

    def _find_expiry_ms(self, now_ms: int) -> int:
        """Return when CDRs expire. A peer's clock must agree, so that one wrong date deletes nothing."""
        sources = find_latest_sources(self._store.catalog)
        peer_times_ms = [sources[node].reported_ms + DAY_MS for node in self._store.state.peers if node in sources]
        return min(now_ms, max(peer_times_ms, default=now_ms)) - self._context.config.dialog.cdr_copy_days * DAY_MS

    def _apply_limits(self, now: float, now_ms: int) -> list[str]:
        """Delete the segments that are too old or do not fit. Return the others, newest first."""
        catalog = self._store.catalog
        catalog.expire(self._find_expiry_ms(now_ms))
        wanted = catalog.select_wanted(self._context.config.dialog.cdr_copy_bytes)
        with self._reporting_disk_errors(now):
            deleted = self._store.delete_except(wanted)
            self._counters.add(counters.CDR_COPIES_DELETED_EARLY, sum(name in catalog.segments for name in deleted))
        return wanted

    def _send_catalog(self, now: float, now_ms: int) -> None:
        source = self._store.catalog.own_source
        source.version = max(now_ms, source.version + 1)
        source.reported_ms = now_ms
        self._catalog_sent_at, self._store.has_changed = now, False
        self._exchange.send_catalog()
        with self._reporting_disk_errors(now):
            self._exchange.push(self._intake.segment_name)

    def _save(self, now: float) -> None:
        self._saved_at = now
        with self._reporting_disk_errors(now):
            self._store.save()


def run(context: ChildProcessContext) -> int:
    """Run the archiver until it is told to stop; return the exit code."""
    archiver = Archiver(context, time.monotonic(), wall_ms())
    exit_code = run_periodic_loop(context, archiver.tick, archiver.socket.fileno())
    archiver.stop()
    return exit_code
