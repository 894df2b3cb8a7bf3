"""Commands for the spending caps."""

from __future__ import annotations

from typing import Any

from proxy.dialog.billing.rate import format_amount
from proxy.errors import TableError
from proxy.features.spending.alerts import dismiss_alert, find_alert
from proxy.features.spending.habits import make_new_countries_key
from proxy.features.spending.totals import SPENDING_TABLE, encode_account, list_total_keys
from proxy.script_tables.table import ScriptTable
from workers.control.commands.command import NOT_FOUND, SERVICE_UNAVAILABLE, CommandError, CommandGroup
from workers.control.commands.declaration import Scope, command
from workers.runtime.spending import open_spending_table
from workers.system.clocks import wall_ms

_ACCOUNT_HELP = "A user as user@domain, or a tenant's domain."


def forget_spending(table: ScriptTable, account: str) -> bool:
    """Remove an account's totals and its alert, and return True if it had any. Raise TableError."""
    name = encode_account(account.encode())
    has_alert = find_alert(table, name) is not None
    removed = [table.remove(key) for key in list_total_keys(name, wall_ms() // 1_000)]
    table.remove(make_new_countries_key(name))
    if has_alert:
        dismiss_alert(table, name)
    return has_alert or any(removed)


class SpendingCommands(CommandGroup):
    """Management commands for the totals that count against the spending caps, and for their alerts."""

    @command(
        changes=False,
        parameters={"account": _ACCOUNT_HELP},
        fields={
            "spent": "The amount that counts against the cap, with what the current calls have reserved.",
            "alert": "The account's alert; absent if it has none.",
        },
    )
    def spending_show(self, account: str) -> dict[str, Any]:
        """Show how much of its spending cap an account has used. A tenant is counted only while it has a cap."""
        table, name = self._open_table(), encode_account(account.encode())
        totals = [table.get(key) for key in list_total_keys(name, wall_ms() // 1_000)]
        spent = format_amount(sum(max(total, 0) for total in totals if isinstance(total, int)))
        alert = find_alert(table, name)
        return {"spent": spent} if alert is None else {"spent": spent, "alert": alert.describe()}

    @command(changes=True, scope=Scope.REPLICATED, is_for_support=True, parameters={"account": _ACCOUNT_HELP})
    def spending_reset(self, account: str) -> str:
        """Give an account its whole spending cap again, and dismiss its alert."""
        try:
            has_spent = forget_spending(self._open_table(), account)
        except TableError as error:
            raise CommandError(SERVICE_UNAVAILABLE, str(error)) from None
        if not has_spent:
            raise CommandError(NOT_FOUND, "No spending found", "Write a user as user@domain, as the alert does.")
        return "OK"

    def _open_table(self) -> ScriptTable:
        table = open_spending_table(self._process_context, wall_ms)
        if table is None:
            raise CommandError(NOT_FOUND, "Table not found", f"There is no [service] and no [tables.{SPENDING_TABLE}].")
        return table
