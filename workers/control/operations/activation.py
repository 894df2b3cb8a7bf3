"""Makes the running server use a change that has been committed to the database."""

from __future__ import annotations

from collections.abc import Iterator
from contextlib import contextmanager
from functools import partial
from typing import Final

from proxy.errors import TableError
from proxy.features.auth.directory_records import TENANT_NAME
from proxy.shm.node_health import read_health_indicator
from workers.control.commands import CommandRegistry
from workers.control.commands.command import INVALID_PARAMS, NOT_FOUND, CommandError, CommandGroup
from workers.control.commands.gateways import GatewayTableCommands
from workers.control.commands.spending import forget_spending
from workers.control.operations.hang_up import UserCallTerminator
from workers.control.operators import Operator
from workers.provisioning.store import ChangedRecords
from workers.runtime.child import ChildProcessContext
from workers.runtime.internal_messages import InternalMessage
from workers.runtime.rate_tables import may_have_rate_decks
from workers.runtime.revoked_bindings import BindingRevoker, aors_of
from workers.runtime.spending import open_spending_table
from workers.runtime.user_cache import (
    CacheInvalidationRequest,
    apply_credential_invalidation,
    invalidate_peer_credentials,
)
from workers.runtime.user_directory import DIRECTORY_BACKLOG_KEY, request_directory_refresh
from workers.runtime.worker_sync import refresh_caches_in_all_workers
from workers.system.clocks import wall_ms

_RELOAD_COMMAND_BY_TABLE: Final = {"domain": "domain_reload", "address": "address_reload"}
CLUSTERER_TIMEOUT_S: Final = 5.0
_DIRECTORY_TIMEOUT_S: Final = 5.0


class ProvisioningChangeNotAppliedError(Exception):
    """A change is stored in the database, but the server may still be using the old data."""


class ProvisioningChangeApplier(CommandGroup):
    """Makes a provisioning change take effect on this node, once it has been committed to the database."""

    def __init__(self, process_context: ChildProcessContext, commands: CommandRegistry) -> None:
        super().__init__(process_context)
        self._control_command_registry = commands

    def apply_to_running_server(self, changes: ChangedRecords) -> None:
        """Apply committed provisioning changes and wait until every worker of this node uses them.
        Raise ProvisioningChangeNotAppliedError if that fails.
        """
        with self._applying():
            if changes.table:
                self._reload_table(changes)
            if changes.changed_users_and_aliases or changes.removed_users or changes.tenants:
                self._invalidate_cached_users(changes)
            for aor in aors_of(changes.released_addresses, self._process_context.config):
                self._remove_bindings(aor)
            if changes.revoked_addresses:
                BindingRevoker(self._process_context).revoke(changes.revoked_addresses, lambda _: True)

    def end_calls(self, changes: ChangedRecords) -> None:
        """End the calls that a change asks for. Raise ProvisioningChangeNotAppliedError if that fails."""
        with self._applying():
            if aors := aors_of(changes.addresses_to_hang_up, self._process_context.config):
                UserCallTerminator(self._process_context).end_calls(aors)

    def forget_spending(self, changes: ChangedRecords) -> None:
        """Reset the removed users' spending on all nodes, so that the next owner of a name does not inherit it."""
        if changes.removed_users and (table := open_spending_table(self._process_context, wall_ms)) is not None:
            with self._applying():
                for user in changes.removed_users:
                    forget_spending(table, "@".join(user))

    def erase_history(self, operator: Operator, aor: str, pending: list[str]) -> None:
        """Erase a user's history on all nodes. Raise ProvisioningChangeNotAppliedError if this node fails."""
        with self._applying():
            self._control_command_registry.call_as(operator, "history_erase", [aor], pending)

    def notify_peers(self, changes: ChangedRecords) -> None:
        """Tell the peers to update their caches. This also reaches one that is unreachable now."""
        if changes.table:
            self._notify_peers("", "", False, changes.table)
        for user, domain in changes.changed_users_and_aliases | changes.removed_users:
            self._notify_peers(user, domain, (user, domain) in changes.removed_users)

    @contextmanager
    def _applying(self) -> Iterator[None]:
        try:
            yield
        except (CommandError, TableError) as error:
            raise ProvisioningChangeNotAppliedError(str(error)) from None
        finally:
            # storage and the clusterer pass on removed registrations
            self._process_context.waker_for_table_change_readers.wake_readers()

    def _reload_table(self, changes: ChangedRecords) -> None:
        process_context, table = self._process_context, changes.table
        if table in _RELOAD_COMMAND_BY_TABLE:
            self._control_command_registry.call(_RELOAD_COMMAND_BY_TABLE[table], {})
            # The command can return for an older load. After the first round the first worker has
            # published the latest one, and after the second round all workers use it.
            for _ in range(2):
                refresh_caches_in_all_workers(process_context, InternalMessage.APPLY_AND_CONFIRM_CACHED_TABLES)
        elif may_have_rate_decks(process_context.config):  # gateways, routes and decks are loaded together
            GatewayTableCommands(process_context).reload_tables(changes.list_route_prefixes())
            refresh_caches_in_all_workers(process_context, InternalMessage.APPLY_AND_CONFIRM_GATEWAYS)

    def _invalidate_cached_users(self, changes: ChangedRecords) -> None:
        names = changes.changed_users_and_aliases | changes.removed_users
        tenants = {(TENANT_NAME, domain) for domain in changes.tenants}
        is_requested = request_directory_refresh(self._process_context, names | tenants)
        # This waits for the directory. Also, a lookup that read the old row must be cached before the drop.
        refresh_caches_in_all_workers(self._process_context, InternalMessage.APPLY_AND_CONFIRM_CACHED_TABLES)
        for user, domain in names:
            apply_credential_invalidation(
                self._process_context, CacheInvalidationRequest(user, domain, is_user_deleted=False, issued_at_ms=0)
            )
        if not is_requested or not self._poll_until(self._has_no_directory_backlog, _DIRECTORY_TIMEOUT_S):
            raise ProvisioningChangeNotAppliedError("the storage process could not read the changed users")

    def _has_no_directory_backlog(self) -> bool | None:
        return not read_health_indicator(self._process_context.tables.periodic_task_runs, DIRECTORY_BACKLOG_KEY) or None

    def _remove_bindings(self, aor: str) -> None:
        try:
            self._control_command_registry.call("ul_rm", {"table_name": "location", "aor": aor})
        except CommandError as error:
            # A name that is no valid AoR cannot have registered.
            if error.code not in (NOT_FOUND, INVALID_PARAMS):
                raise

    def _notify_peers(self, user: str, domain: str, is_removed: bool, table: str = "") -> None:
        """Tell the other cluster nodes to drop a user from their caches or, if `table` is given, to reload that table.

        `is_removed` says that the user was deleted rather than changed. If the local `clusterer`
        process, which sends the notification, cannot accept it, retry for a few seconds and then
        raise ProvisioningChangeNotAppliedError.
        """
        send = partial(invalidate_peer_credentials, self._process_context, user, domain, is_removed, table)
        if not send() and not self._poll_until(lambda: send() or None, CLUSTERER_TIMEOUT_S):
            raise ProvisioningChangeNotAppliedError("the other nodes could not be notified")
