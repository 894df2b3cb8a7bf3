"""Describes a management command for the change log: its parameters, its effect, and the accounts that it concerns."""

from __future__ import annotations

from collections.abc import Callable, Mapping
from contextlib import suppress
from typing import Any, Final

from proxy.dialog.encoding.optional_fields import CALLED_USER_FIELD
from proxy.errors import CorruptRecord, TableFull
from proxy.limits.bounds import MAX_AOR_BYTES
from workers.control.commands.command import CommandError, bytes_to_json_safe_str
from workers.control.commands.dialog_base import DialogCommandBase
from workers.control.commands.gateways import GatewayCommands
from workers.provisioning.edits import GATEWAY_ACCOUNT_PREFIX, Edit, FieldChanges, compare_records, encode_values
from workers.runtime.child import ChildProcessContext

_USER_PARAMETERS: Final = ("aor", "user")
_DIALOG_PARAMETER_BY_COMMAND: Final = {"b2b_terminate_call": "key"}
_DIALOG_PARAMETERS: Final = ("dialog_id", "dlg_id")
_ERASING_COMMAND: Final = "history_erase"

StateByAccount = dict[str, dict[str, Any]]


class CommandChange:
    """The change by one command. Create it before the command runs, because that may end the call that it names.

    `call` runs a command, and `arguments` are those of this one, in which the parameter `secret` is masked.
    """

    def __init__(
        self,
        context: ChildProcessContext,
        call: Callable[[str, list[Any]], Any],
        name: str,
        arguments: Mapping[str, object],
        secret: str,
    ) -> None:
        self._context = context
        self._call = call
        self._name = name
        self._arguments = arguments
        self._secret = secret
        self._accounts = [account[:MAX_AOR_BYTES] for account in self._find_accounts()]
        self._before = self._read_states()

    def list_edits(self) -> list[Edit]:
        """Return an edit for each account that the command has concerned, or else one without an account."""
        if self._name == _ERASING_COMMAND:  # the entry must not bring the name back
            return [Edit(self._name, "", "command", account) for account in self._accounts]
        parameters: FieldChanges = {
            name: None if name == self._secret else (None, value if isinstance(value, list) else str(value))
            for name, value in self._arguments.items()
            if value not in ("", None)
        }
        effects = {x: compare_records(self._before.get(x, state), state) for x, state in self._read_states().items()}
        named = {f"{GATEWAY_ACCOUNT_PREFIX}{value}" for value in self._arguments.values()}
        accounts = self._accounts or [account for account, effect in effects.items() if effect or account in named]
        return [
            Edit(
                self._name,
                account.removeprefix(GATEWAY_ACCOUNT_PREFIX),
                "command",
                account,
                encode_values(effects.get(account, {}) | parameters),
            )
            for account in accounts or [""]
        ]

    def _find_accounts(self) -> list[str]:
        """Return the users or the tenant that the parameters name."""
        if self._name in vars(GatewayCommands):  # its `aor` is that of a carrier account
            return []
        for name, value in self._arguments.items():
            if name == "account" and value:
                user, at_sign, domain = str(value).rpartition("@")
                return [user + at_sign + domain.lower()]
            if name in _USER_PARAMETERS and value:
                return [self._complete_aor(str(value))]
            if name in _DIALOG_PARAMETERS or name == _DIALOG_PARAMETER_BY_COMMAND.get(self._name):
                return _CallParties(self._context).list_users(str(value))
        return []

    def _complete_aor(self, text: str) -> str:
        user, _, domain = text.removeprefix("sips:").removeprefix("sip:").partition("@")
        domains = self._context.config.node.domains or (self._context.config.listen.udp[0].host,)
        return f"{user}@{domain.partition(';')[0].lower() or domains[0]}"

    def _read_states(self) -> StateByAccount:
        """Return the values that the command may change, as far as they are worth an old and a new one."""
        with suppress(CommandError, TableFull):
            if self._name == "spending_reset" and self._accounts:
                return {self._accounts[0]: {"spent": self._call("spending_show", self._accounts)["spent"]}}
            if self._name in vars(GatewayCommands):
                gateways = self._call("gateway_list", [])["Gateways"]
                return {GATEWAY_ACCOUNT_PREFIX + each["name"]: {"enabled": each["enabled"]} for each in gateways}
        return {}


class _CallParties(DialogCommandBase):
    def list_users(self, dialog_id: str) -> list[str]:
        """Return the users who make, forward or receive a call; none if it is not found."""
        with suppress(CommandError, CorruptRecord):
            call = self._require_dialog(dialog_id)
            users = call.account, call.forwarded_by, call.get(CALLED_USER_FIELD) or call.record().answered_by_aor
            return [*dict.fromkeys(bytes_to_json_safe_str(user) for user in users if b"@" in user)]
        return []
