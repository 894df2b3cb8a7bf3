"""Puts a provisioning change into effect on all nodes of the cluster, and reports where it is not."""

from __future__ import annotations

from contextlib import suppress
from dataclasses import replace
from typing import Any, Final

from pydantic import ValidationError

from proxy.features.auth.directory_records import TENANT_NAME
from proxy.storage.provisioned import list_replicated_tables
from proxy.storage.queries import encode_storage_query
from workers.control.commands import CommandRegistry
from workers.control.commands.command import INVALID_PARAMS, SERVICE_UNAVAILABLE, CommandError, CommandGroup
from workers.control.operations.activation import ProvisioningChangeApplier, ProvisioningChangeNotAppliedError
from workers.control.operations.kept_resources import KeptResources
from workers.control.operators import Operator
from workers.provisioning.confirmation import Checksums, CommittedChange
from workers.provisioning.edits import describe_edits
from workers.provisioning.problems import ApiProblem
from workers.provisioning.store import ChangedRecords
from workers.runtime.change_log_notices import announce_entries
from workers.runtime.child import ChildProcessContext
from workers.runtime.peer_commands import APPLY_PROVISIONING_METHOD, PeerRequest, ask_peers, describe_failures
from workers.runtime.storage_client import mailbox_for_storage_queries
from workers.storage.change_notices import SCAN_NOTICE, build_notices
from workers.storage.circuit_breaker import DatabaseUnavailable
from workers.storage.database import SqlStatementRejected

_REPLICATION_TIMEOUT_S: Final = 10.0
_USUAL_REPLICATION_S: Final = 0.02
_SHARED_DATABASE_TIMEOUT_S: Final = 0.3  # a table that the cluster does not replicate may never get the change


class ClusterProvisioner(CommandGroup):
    """Applies committed changes on this node, and has the peers apply them once their databases have them."""

    def __init__(
        self, process_context: ChildProcessContext, commands: CommandRegistry, resources: KeptResources
    ) -> None:
        super().__init__(process_context)
        self._resources = resources
        self._applier = ProvisioningChangeApplier(process_context, commands)

    def apply_everywhere(self, changes: ChangedRecords, operator: Operator, is_bulk: bool = False) -> list[str]:
        """Audit and apply changes, and return why they are not known to be in effect on some peers.

        Calls end only after all nodes deny the user, who could otherwise redial in between. Raise
        ProvisioningChangeNotAppliedError if this node fails.
        """
        context, pending = self._process_context, list[str]()
        for action, parameters in describe_edits(changes.edits):
            operator.audit(context.log, action, "OK", parameters)
        is_clustered = context.clusterer_mailbox is not None
        if changes.erased_users or (changes.edits and is_clustered):
            announce_entries(context, bool(changes.erased_users))
        if context.config.cluster.provisioned and is_clustered:
            self._notify_replication(changes, is_bulk)
        # A notice names no rows, so a peer would read all routes. It gets one only if it does not confirm these.
        unconfirmed_table = changes.table if changes.list_route_prefixes() else ""
        if is_clustered and not is_bulk:  # a peer denies a removed user at once, even if its database still has the row
            table = "" if unconfirmed_table else changes.table
            self._applier.notify_peers(ChangedRecords(removed_users=changes.removed_users, table=table))
        self._applier.apply_to_running_server(changes)
        if is_clustered and not is_bulk:
            for portion in CommittedChange.from_changes(replace(changes, edits=set(), erased_users=set())).split():
                # After one failure, waiting for the rows of each further portion would only take time.
                portion.checksum, portion.profile_checksum = Checksums() if pending else self._read_checksums(portion)
                if not pending or portion.to_hang_up:
                    request = PeerRequest(APPLY_PROVISIONING_METHOD, portion.model_dump())
                    pending += describe_failures(ask_peers(context, request))
            if pending:
                users = changes.changed_users_and_aliases - changes.removed_users
                self._applier.notify_peers(ChangedRecords(users, table=unconfirmed_table))
        self._applier.end_calls(changes)
        self._applier.forget_spending(changes)
        for user in sorted(changes.erased_users):  # last, because removing the registrations adds to the history
            self._applier.erase_history(operator, "@".join(user), pending)
        return list(dict.fromkeys(pending))

    def apply_import(self, changes: ChangedRecords, operator: Operator) -> list[str]:
        """Do the work of `apply_everywhere` for an import of any size."""
        pending = []
        is_clustered = self._process_context.clusterer_mailbox is not None
        for portion in CommittedChange.from_changes(changes).split_import(is_clustered):
            pending += self.apply_everywhere(portion.to_changes(), operator, portion.is_bulk)
        return pending

    def _notify_replication(self, changes: ChangedRecords, is_bulk: bool) -> None:
        """Name the written rows to the storage process. If that message is lost, its next scan finds them."""
        addresses = changes.changed_users_and_aliases | {(TENANT_NAME, domain) for domain in changes.tenants}
        notices = [] if is_bulk else [*build_notices(addresses)]
        for notice in notices + ([SCAN_NOTICE] if is_bulk or changes.table else []):
            mailbox_for_storage_queries(self._process_context).put(encode_storage_query(notice))

    def on_request(self, params: Any, operator: Operator, pending: list[str]) -> str:
        """Apply a change that a peer or the command line has committed. Raise CommandError on failure."""
        try:
            change = CommittedChange.model_validate(params)
            if operator.is_peer:
                self._apply_peer_change(change)
            else:
                pending += self.apply_everywhere(change.to_changes(), operator, change.is_bulk)
        except ValidationError:
            raise CommandError(INVALID_PARAMS, "Invalid params") from None
        except ProvisioningChangeNotAppliedError as error:
            raise CommandError(SERVICE_UNAVAILABLE, str(error)) from None
        return "OK"

    def _apply_peer_change(self, change: CommittedChange) -> None:
        config, changes = self._process_context.config, change.to_changes()
        has_rows = not change.checksum or self._wait_for_rows(change)
        # Without the rows, a refresh would only undo what `notify_peers` has done for a deleted user.
        if has_rows:
            self._applier.apply_to_running_server(changes)
        if config.dialog.enabled:
            self._applier.end_calls(changes)
        if not has_rows:
            raise ProvisioningChangeNotAppliedError("its database does not have the change yet")

    def _wait_for_rows(self, change: CommittedChange) -> bool:
        """Return True as soon as this node's database has a peer's change, or False after a timeout."""
        config = self._process_context.config
        is_replicated = (change.table or "subscriber") in list_replicated_tables(config.cluster.provisioned)
        timeout_s = _REPLICATION_TIMEOUT_S if is_replicated else _SHARED_DATABASE_TIMEOUT_S

        def has_rows() -> bool | None:
            return change.has_checksums(self._read_checksums(change)) or None

        return bool(self._poll_until(has_rows, _USUAL_REPLICATION_S, 5) or self._poll_until(has_rows, timeout_s, 25))

    def _read_checksums(self, change: CommittedChange) -> Checksums:
        """Return the checksums of the records in the first reachable database; empty if there are none."""
        config = self._process_context.config
        has_records = change.changed or change.removed or change.tenants or change.record_ids
        for database in self._resources.readers if has_records else ():
            with suppress(DatabaseUnavailable, SqlStatementRejected, ApiProblem):
                return database.run_in_transaction(lambda connection: change.compute_checksums(connection, config))
        return Checksums()
