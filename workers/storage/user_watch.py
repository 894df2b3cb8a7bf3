"""Makes a change of users take effect within seconds, also if it was made by SQL or on another node.

A thread scans the database. The storage process's main loop then refreshes the caches, and removes the bindings that
a revoked password has registered.
"""

from __future__ import annotations

import queue
import threading
import time
from collections import defaultdict, deque
from collections.abc import Iterable, Iterator
from functools import partial
from itertools import cycle
from typing import Final

from sqlalchemy.engine import make_url
from sqlalchemy.exc import SQLAlchemyError

from proxy.errors import ShmError
from proxy.registrar.binding import Binding
from proxy.storage.queries import FieldValues
from proxy.versions.hlc import version_timestamp_ms
from workers.runtime.child import ChildProcessContext
from workers.runtime.revoked_bindings import BindingRemover, BindingRevoker
from workers.runtime.user_directory import is_directory_in_use
from workers.storage.aliases import column_text
from workers.storage.circuit_breaker import DatabaseUnavailable
from workers.storage.database import SqlStatementRejected, make_engine
from workers.storage.password_fingerprints import compute_fingerprint, is_password_revoked
from workers.storage.query_handlers import SUBSCRIBER_COLUMNS, SubscriberRead
from workers.storage.row_caches import RowCacheInvalidator
from workers.storage.row_writer import split_into_write_chunks
from workers.storage.user_scanner import Revocation, UserChanges, UserTableScanner

_MIN_SCAN_INTERVAL_S: Final = 1.0
_INTERVAL_TO_DURATION_RATIO: Final = 20  # limits the load on this process and on the database
_COMPARED_SCAN_COUNT: Final = 5
_RECORDS_PER_STEP: Final = 500
_WORKER_CLOCK_LAG_MS: Final = 5  # a worker reads its clock shortly before it takes a result from its inbox


class ScanPace:
    """Spaces the scans out while they are expensive. A few slow ones may be due to an import or to a busy machine."""

    def __init__(self) -> None:
        self._durations_s = deque([0.0], _COMPARED_SCAN_COUNT)

    def on_scan_done(self, duration_s: float) -> float:
        """Return the seconds until the next scan."""
        self._durations_s.append(duration_s)
        return max(_MIN_SCAN_INTERVAL_S, _INTERVAL_TO_DURATION_RATIO * min(self._durations_s))


class UserWatch:
    """`reads` are the latest rows that workers have got from this process. `remove_bindings` is for sql-only mode."""

    def __init__(
        self,
        process_context: ChildProcessContext,
        caches: RowCacheInvalidator,
        reads: Iterable[SubscriberRead],
        remove_bindings: BindingRemover | None = None,
    ) -> None:
        self._process_context, self._caches, self._reads = process_context, caches, reads
        self._remove_bindings = remove_bindings
        self._results: queue.SimpleQueue[UserChanges] = queue.SimpleQueue()
        self._steps: Iterator[bool] = iter(())
        self._is_started = False

    def start(self) -> None:
        """Start scanning, once the node authenticates or looks up users in an SQL database."""
        config = self._process_context.config
        if self._is_started or not config.storage.sql_urls:
            return
        if config.auth.enabled or is_directory_in_use(self._process_context):
            self._is_started = True
            threading.Thread(target=self._scan_forever, daemon=True).start()

    def _scan_forever(self) -> None:
        config, logged_error = self._process_context.config, ""
        scanner = UserTableScanner(config.auth, config.node.runtime_dir)
        for engine in cycle([make_engine(make_url(url), True) for url in config.storage.sql_urls]):
            started_at = time.monotonic()
            try:
                with engine.connect() as connection:
                    pace = ScanPace()
                    while True:
                        started_at = time.monotonic()
                        with connection.begin():
                            changes = scanner.scan(connection, started_at)
                            if any(changes):  # before the commit, which fails if the comparison has taken long
                                self._results.put(changes)
                        time.sleep(pace.on_scan_done(time.monotonic() - started_at))
            except Exception as error:  # noqa: BLE001 - nothing would restart this thread
                # The main loop reports outages and missing tables.
                if not isinstance(error, SQLAlchemyError) and repr(error) != logged_error:
                    logged_error = repr(error)
                    self._process_context.log.warning("changes of users are not watched", reason=logged_error)
            time.sleep(_MIN_SCAN_INTERVAL_S + time.monotonic() - started_at)

    def tick(self) -> bool:
        """Apply a part of the changes that were found; return True if more may be waiting."""
        if next(self._steps, False):
            return True
        if self._results.empty():
            return False
        self._steps = self.apply(self._results.get())
        return True

    def apply(self, changes: UserChanges) -> Iterator[bool]:
        """Refresh the caches and then remove bindings, so that an old password cannot register again."""
        if changes.has_new_table:
            self._caches.reload_directory()
        revoked = {each.user for each in changes.revocations}
        for table, keys in changes.keys_by_table.items():
            for chunk in split_into_write_chunks(keys, _RECORDS_PER_STEP):
                has_same_passwords = revoked.isdisjoint(map(tuple, chunk))
                self._caches.on_rows_changed({table: [*chunk]}, has_same_passwords)
                yield True
        for revocations in split_into_write_chunks(changes.revocations, _RECORDS_PER_STEP):
            self._revoke(revocations)
            yield True

    def _revoke(self, revocations: Iterable[Revocation]) -> None:
        revoker, reads_by_name = BindingRevoker(self._process_context, self._remove_bindings), defaultdict(list)
        for read_at_ms, rows in self._reads:
            for row in rows:
                reads_by_name[column_text(row[0])].append((read_at_ms, row))
        for each in revocations:
            since_ms = self._find_first_use(each, reads_by_name[each.user[0]])
            try:
                revoker.revoke([each.user, *each.aliases], partial(self._is_revoked, since_ms))
            except (ShmError, DatabaseUnavailable, SqlStatementRejected) as error:
                self._process_context.log.error("bindings not removed", user="@".join(each.user), reason=error)

    def _find_first_use(self, revocation: Revocation, reads: list[tuple[int, FieldValues]]) -> int | None:
        """Return since when workers have had the new password; None if they have not asked for it.

        A phone may register with it before the scan, and must keep that binding.
        """
        if revocation.fingerprint is None:
            return None
        since_ms, auth = None, self._process_context.config.auth
        for read_at_ms, fields in reversed(reads):
            row = dict(zip(SUBSCRIBER_COLUMNS, map(column_text, fields), strict=False))
            if row["domain"].lower().removesuffix(".") == revocation.user[1]:
                if is_password_revoked(compute_fingerprint(row, auth), revocation.fingerprint):
                    break
                since_ms = read_at_ms - _WORKER_CLOCK_LAG_MS
        return since_ms

    def _is_revoked(self, since_ms: int | None, binding: Binding) -> bool:
        is_older = since_ms is None or version_timestamp_ms(binding.replication_version) < since_ms
        return is_older and self._decides_for(binding.origin_node)

    def _decides_for(self, node: int) -> bool:
        """Return True unless `node` is a peer that serves phones. Only that knows which password it has accepted."""
        state = self._process_context.tables.cluster_state
        clusters = [each for each in self._process_context.config.cluster.clusters if node in each.peers]
        if state is None or not clusters or state.has_adopted(node):
            return True
        return any(
            each.tags and all(state.is_sharing_tag_active_here(x.encode()) for x in each.tags) for each in clusters
        )
