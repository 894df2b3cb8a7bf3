"""Serves the workers' queries for the user directory: lookups that it cannot answer, and changes of settings."""

from __future__ import annotations

import threading
import time
from collections import deque
from contextlib import suppress
from functools import partial
from typing import Final, NamedTuple

import orjson
from sqlalchemy import Connection

from proxy.features.auth.directory import ANY_DOMAIN
from proxy.features.auth.user_settings import SettingValues
from proxy.storage.queries import FieldValues, QueryStatus, StorageQuery
from workers.provisioning.changes import WriteRequest, write_records
from workers.provisioning.confirmation import CommittedChange
from workers.provisioning.edits import POLICY_AUTHOR, describe_edits
from workers.provisioning.models import User
from workers.provisioning.problems import ApiProblem
from workers.provisioning.store import ApiWriteOperation, ChangedRecords
from workers.provisioning.user_stores import UserStore
from workers.runtime.child import ChildProcessContext
from workers.runtime.peer_commands import APPLY_PROVISIONING_METHOD, PeerRequest, ask_peers, describe_failures
from workers.runtime.user_cache import invalidate_peer_credentials
from workers.storage.aliases import UserAddress
from workers.storage.change_notices import build_notices
from workers.storage.circuit_breaker import DatabaseUnavailable
from workers.storage.database import SqlStatementRejected
from workers.storage.database_set import DatabaseSet
from workers.storage.directory_loader import DirectoryLoader
from workers.storage.directory_rows import read_named_rows, settings_text
from workers.storage.provisioning import ProvisioningReplicator
from workers.storage.query_handlers import StorageQueryHandler
from workers.storage.subscribers import find_user
from workers.system.wakeups import signal_eventfd

_PEER_WAIT_S: Final = 3.0  # a caller listens to silence meanwhile
_MAX_UNCONFIRMED_CHANGES: Final = 50  # one request to the peers holds no more


def look_up_directory_rows(databases: DatabaseSet, query: StorageQuery) -> tuple[int, list[FieldValues]]:
    """Return the status and the rows for a query of the kind `READ_DIRECTORY`."""
    kind, name, domain, scope = (field or b"" for field in query.fields)
    try:
        rows = read_named_rows(databases, kind, [name.decode()], None if scope == ANY_DOMAIN else domain.decode())
    except DatabaseUnavailable:
        return QueryStatus.UNAVAILABLE, []
    except SqlStatementRejected:  # the loader logs it
        return QueryStatus.FAILED, []
    found = [row for row in rows if scope == ANY_DOMAIN or row.domain.encode() == domain]
    return QueryStatus.ANSWERED, [[row.domain.encode(), row.value.encode()] for row in found]


class _StoredChange(NamedTuple):
    """A change whose worker gets the result once the peers use it, or at the deadline."""

    query: StorageQuery
    user: UserAddress
    settings: str
    deadline: float
    is_confirmed: threading.Event


class SettingsWriter:
    """Stores what `User.change` sends, and puts it into effect on all nodes."""

    def __init__(
        self,
        query_handler: StorageQueryHandler,
        loader: DirectoryLoader,
        replicator: ProvisioningReplicator,
        wake_fd: int,
    ) -> None:
        self._query_handler, self._loader, self._replicator, self._wake_fd = query_handler, loader, replicator, wake_fd
        self._process_context: ChildProcessContext = query_handler.process_context
        self._waiting: deque[_StoredChange] = deque()
        self._unsent: list[_StoredChange] = []
        self._peer_request: threading.Thread | None = None

    def on_change_request(self, query: StorageQuery) -> None:
        """Write a user's changed settings to every database that accepts writes."""
        name, domain, changes = ((field or b"").decode() for field in query.fields)
        written = ChangedRecords(author=POLICY_AUTHOR)
        try:
            settings = self._write((name, domain), orjson.loads(changes), written)
        except (DatabaseUnavailable, SqlStatementRejected, ApiProblem, LookupError) as error:
            self._process_context.log.error("user settings not stored", user=f"{name}@{domain}", reason=error)
            self._query_handler.send_result(query, QueryStatus.FAILED, [])
            return
        for action, parameters in describe_edits(written.edits):
            self._process_context.log.audit(
                operator=POLICY_AUTHOR.name, interface=POLICY_AUTHOR.interface, action=action, result="OK", **parameters
            )
        self._loader.mark_changed([(name, domain)], has_same_password=True)
        self._loader.apply_changes()
        change = _StoredChange(query, (name, domain), settings, time.monotonic() + _PEER_WAIT_S, threading.Event())
        if self._process_context.clusterer_mailbox is None:
            self._respond(change)
            return
        for notice in build_notices([(name, domain)]):
            self._replicator.on_peer_message(notice)
        invalidate_peer_credentials(self._process_context, name, domain, False)  # also reaches a peer that is away
        self._waiting.append(change)
        self._unsent.append(change)

    def tick(self, now: float) -> None:
        """Respond to the changes that are confirmed or overdue, and ask the peers to confirm the next ones."""
        while self._waiting and (self._waiting[0].is_confirmed.is_set() or now >= self._waiting[0].deadline):
            self._respond(self._waiting.popleft())
        if self._unsent and not (self._peer_request and self._peer_request.is_alive()):
            current = [change for change in self._unsent if now < change.deadline]
            batch, self._unsent = current[:_MAX_UNCONFIRMED_CHANGES], current[_MAX_UNCONFIRMED_CHANGES:]
            if batch:
                self._ask_peers(batch)

    def _write(self, user: UserAddress, changes: SettingValues, written: ChangedRecords) -> str:
        """Return the user's settings as they are stored. The worker has checked them, because it has the model."""
        entry = ApiWriteOperation("@".join(user), User(settings=changes))
        write = WriteRequest(UserStore, [entry], check_settings=lambda _stored, checked, *_: checked)

        def store(connection: Connection) -> str:
            if find_user(connection, *user) is None:
                raise LookupError("the table subscriber has no such user")
            write_records(connection, self._process_context.config, write, written)
            row = find_user(connection, *user)
            return settings_text(row and row.get("settings"))

        results = []
        for database in self._query_handler.database_set.databases:
            with suppress(DatabaseUnavailable):
                if database.is_writable():
                    results.append(database.run_in_transaction(store))
        if not results:
            raise DatabaseUnavailable("no database accepts writes")
        return results[0]

    def _ask_peers(self, batch: list[_StoredChange]) -> None:
        change = CommittedChange(changed=sorted({each.user for each in batch}))
        with suppress(DatabaseUnavailable, SqlStatementRejected):
            change.checksum, change.profile_checksum = self._query_handler.database_set.run_in_transaction(
                partial(change.compute_checksums, config=self._process_context.config)
            )
        self._peer_request = threading.Thread(target=self._wait_for_peers, args=(change, batch), daemon=True)
        self._peer_request.start()

    def _wait_for_peers(self, change: CommittedChange, batch: list[_StoredChange]) -> None:
        request = PeerRequest(APPLY_PROVISIONING_METHOD, change.model_dump())
        for reason in describe_failures(ask_peers(self._process_context, request)):
            self._process_context.log.warning("user settings not in effect on every node", reason=reason)
        for each in batch:
            each.is_confirmed.set()
        signal_eventfd(self._wake_fd)

    def _respond(self, change: _StoredChange) -> None:
        self._query_handler.send_result(change.query, QueryStatus.ANSWERED, [[change.settings.encode()]])
