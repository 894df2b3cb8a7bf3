"""Dialog commands: the OpenSIPS `dlg_*` and `profile_*` commands."""

from __future__ import annotations

import time
from collections.abc import Callable
from contextlib import suppress
from typing import Any, Final

from proxy.dialog.billing.ended_call import build_call_history_entry
from proxy.dialog.dialog import Dialog
from proxy.dialog.encoding.decoded import DialogRecord, LegRecord
from proxy.dialog.encoding.opensips_fields import VARIABLE_NAME_FOR_OPENSIPS_DATA
from proxy.dialog.legs.local_requests import HEADER_LINES_PATTERN
from proxy.dialog.profiles import GATEWAY_CALLS_PROFILE
from proxy.errors import CorruptRecord, UnknownDialogProfile
from proxy.registrar.binding import decode_bindings
from proxy.shm.event_ring import normalize_search_term
from proxy.sip.socket_names import to_opensips_socket
from proxy.subscriptions.subscriptions import EVENT_FIELD, WATCHER_URI_FIELD, watched_aor
from workers.control.commands.command import INVALID_PARAMS, NOT_FOUND, CommandError, bytes_to_json_safe_str
from workers.control.commands.declaration import Scope, command
from workers.control.commands.dialog_base import DIALOGS_DISABLED_MESSAGE, DialogCommandBase

_NO_DIALOG_MESSAGE: Final = "No such dialog"
_NO_PROFILE_MESSAGE: Final = "Profile not found"

_DIALOG_FIELDS: Final = {
    "count": "The number of dialogs.",
    "ID": "The dialog ID.",
    "db_id": "The dlg_id of its row in the dialog table.",
    "state": "1 INVITE sent, 2 early, 3 answered but not acknowledged, 4 confirmed, 5 ended.",
    "user_flags": "OpenSIPS' dialog flags, in hexadecimal.",
    "timestart": "When the call was answered, as a Unix time; 0 before that.",
    "datestart": "The same as local time.",
    "timeout": "When the call reaches its maximum duration, as a Unix time.",
    "dateout": "The same as local time.",
    "callid": "The Call-ID.",
    "from_uri": "The caller's URI.",
    "to_uri": "The callee's URI.",
    "caller_tag": "The From tag.",
    "callee_tag": "The To tag. CALLEES has one entry for each branch that has responded.",
    "caller_contact": "The caller's Contact.",
    "callee_contact": "The callee's Contact.",
    "caller_cseq": "The CSeq number of the caller's latest request.",
    "callee_cseq": "The CSeq number of the callee's latest request.",
    "caller_route_set": "The route set towards the caller.",
    "callee_route_set": "The route set towards the callee.",
    "caller_bind_addr": "The listener that the caller uses.",
    "callee_bind_addr": "The listener that the callee uses.",
    "caller_sdp": "The caller's SDP, if it is stored.",
    "callee_sdp": "The callee's SDP, if it is stored.",
    "caller_sent_sdp": "The same as caller_sdp.",
    "callee_sent_sdp": "The same as callee_sdp.",
}


def _format_dialog(record: DialogRecord) -> dict[str, Any]:
    """Format a dialog for the output of `dlg_list`."""
    start, timeout = record.answered_ms // 1000, record.timeout_at
    caller = record.caller
    callees = record.callees
    return {
        "ID": record.did,
        "db_id": str(record.db_id),
        "state": record.state,
        "user_flags": f"{record.user_flags:x}" if record.user_flags else "",
        "timestart": start,
        "datestart": _format_date(start),
        "timeout": timeout,
        "dateout": _format_date(timeout),
        "callid": bytes_to_json_safe_str(record.call_id),
        "from_uri": bytes_to_json_safe_str(record.from_uri),
        "to_uri": bytes_to_json_safe_str(record.to_uri),
        "caller_tag": bytes_to_json_safe_str(caller.tag),
        "caller_contact": bytes_to_json_safe_str(caller.contact),
        "callee_cseq": str(max((leg.cseq for leg in callees), default=0)),
        "caller_route_set": bytes_to_json_safe_str(caller.route_set),
        "caller_bind_addr": _format_socket(caller),
        "caller_sdp": bytes_to_json_safe_str(caller.sdp),
        "caller_sent_sdp": bytes_to_json_safe_str(caller.sdp),
        "CALLEES": [_format_callee(leg) for leg in callees],
    }


def _format_dialog_with_context(record: DialogRecord) -> dict[str, Any]:
    """Format a dialog with its variables and profiles for the output of `dlg_list_ctx`."""
    return {
        **_format_dialog(record),
        "context": {
            "values": [
                {bytes_to_json_safe_str(name): bytes_to_json_safe_str(value)}
                for name, value in record.variables.items()
                if name != VARIABLE_NAME_FOR_OPENSIPS_DATA
            ],
            "profiles": [
                {bytes_to_json_safe_str(name): bytes_to_json_safe_str(value)} for name, value in record.profiles
            ],
        },
    }


def _format_watchers(aor: bytes, payload: bytes, now: int) -> list[dict[str, Any]]:
    """Format the active subscriptions to one AoR, using the OpenSIPS field names.

    `payload` is the AoR's encoded record from the subscription table. Return [] if it is corrupt.
    """
    with suppress(CorruptRecord):
        return [
            {
                "pres_uri": f"sip:{bytes_to_json_safe_str(aor)}",
                "watcher": bytes_to_json_safe_str(binding.optional_fields.get(WATCHER_URI_FIELD, b"")),
                "event": bytes_to_json_safe_str(binding.optional_fields.get(EVENT_FIELD, b"")),
                "expires": binding.expires_at - now,
                "contact": bytes_to_json_safe_str(binding.contact),
                "callid": bytes_to_json_safe_str(binding.call_id),
                "node": binding.origin_node,
            }
            for binding in decode_bindings(payload)
            if binding.is_live(now)
        ]
    return []


def _format_callee(leg: LegRecord) -> dict[str, Any]:
    return {
        "callee_tag": bytes_to_json_safe_str(leg.tag),
        "callee_contact": bytes_to_json_safe_str(leg.contact),
        "caller_cseq": str(leg.caller_cseq),
        "callee_route_set": bytes_to_json_safe_str(leg.route_set),
        "callee_bind_addr": _format_socket(leg),
        "callee_sdp": bytes_to_json_safe_str(leg.sdp),
        "callee_sent_sdp": bytes_to_json_safe_str(leg.sdp),
    }


def _format_socket(leg: LegRecord) -> str:
    return bytes_to_json_safe_str(to_opensips_socket(leg.socket)) if leg.socket else ""


def _format_date(seconds: int) -> str:
    return time.strftime("%Y-%m-%d %H:%M:%S", time.localtime(seconds)) if seconds else ""


class DialogCommands(DialogCommandBase):
    """Management commands for the dialog table and dialog profiles."""

    @command(
        changes=False,
        parameters={
            "callid": "Show only the dialog with this Call-ID.",
            "from_tag": "The caller's tag, if several dialogs have that Call-ID.",
        },
        fields=_DIALOG_FIELDS,
    )
    def dlg_list(self, callid: str = "", from_tag: str = "", index: int = 0, counter: int = 0) -> dict[str, Any]:
        """List dialogs: all, `counter` of them starting at `index`, or the one with a given Call-ID."""
        return self._list_dialogs(callid, from_tag, index, counter, _format_dialog)

    @command(
        changes=False,
        parameters={
            "callid": "Show only the dialog with this Call-ID.",
            "from_tag": "The caller's tag, if several dialogs have that Call-ID.",
        },
        fields={
            "values": "The dialog variables.",
            "profiles": "The profiles that count the call, each with its value.",
            **_DIALOG_FIELDS,
        },
    )
    def dlg_list_ctx(self, callid: str = "", from_tag: str = "", index: int = 0, counter: int = 0) -> dict[str, Any]:
        """List dialogs with their variables and profiles, including those that have just ended."""
        return self._list_dialogs(callid, from_tag, index, counter, _format_dialog_with_context, include_ended=True)

    @command(
        changes=False,
        parameters={"about": "An AoR, a number, an IP address or a Call-ID."},
        fields={"account": "The authenticated caller.", **_DIALOG_FIELDS},
    )
    def dlg_find(self, about: str) -> dict[str, Any]:
        """Find dialogs by AoR, number, IP address or Call-ID."""
        search_bytes, dialogs, tracker = about.strip().encode(), [], self._require_dialog_tracker()
        text = normalize_search_term(search_bytes)
        for key, payload in self._scan_records(tracker.store.table):
            # a cheap prefilter that rules out most dialogs
            dialog = tracker.get_dialog(key) if text in key or text in payload else None
            if dialog is not None and dialog.is_live:
                record = dialog.record()
                if build_call_history_entry(record).matches_search(search_bytes):
                    dialogs.append(_format_dialog(record) | {"account": bytes_to_json_safe_str(dialog.account)})
        return {"Dialogs": dialogs}

    @command(
        changes=True,
        scope=Scope.ACTIVE_NODE,
        is_for_support=True,
        secret="extra_hdrs",
        parameters={
            "dialog_id": "The dialog's ID, db_id or Call-ID.",
            "extra_hdrs": "Header lines for the BYE, separated by \\r\\n.",
        },
    )
    def dlg_end_dlg(self, dialog_id: str, extra_hdrs: str = "") -> str:
        """End a call, given by dialog ID, db_id or Call-ID: send BYE to both parties, or CANCEL if
        it is still ringing.
        """
        headers = extra_hdrs.replace("\\r\\n", "\r\n")
        if headers and not headers.endswith("\r\n"):
            headers += "\r\n"
        if headers and not HEADER_LINES_PATTERN.fullmatch(headers.encode()):
            raise CommandError(INVALID_PARAMS, "Invalid params: extra_hdrs must be SIP header lines")
        self._terminate_dialog(self._require_dialog(dialog_id), headers.encode())
        return "OK"

    @command(
        changes=False,
        opensips4_name="dialog:profile_get_size",
        fields={
            "name": "The profile.",
            "value": "The value that was asked for.",
            "count": "The number of calls.",
            "shared": "Always no.",
            "replicated": "Whether the calls of other nodes are counted too.",
        },
    )
    def profile_get_size(self, profile: str, value: str = "") -> dict[str, Any]:
        """Count the dialogs in a profile, in total or for one value."""
        tracker = self._require_dialog_tracker()
        size = self._run_profile_operation(
            lambda: tracker.store.profiles.count_dialogs(profile.encode(), value.encode() or None, int(time.time()))
        )
        result = {"name": profile, "value": value or None, "count": size}
        config = self._process_context.config
        is_replicated = config.is_data_kind_replicated("dialogs") or config.is_data_kind_replicated("profiles")
        common_fields = {"shared": "no", "replicated": "yes" if is_replicated else "no"}
        return {"Profile": {**result, **common_fields}}

    @command(
        changes=False,
        opensips4_name="dialog:profile_get_values",
        fields={"value": "The value.", "count": "The number of calls with it."},
    )
    def profile_get_values(self, profile: str) -> list[dict[str, Any]]:
        """List the values of a profile with the number of dialogs for each."""
        tracker = self._require_dialog_tracker()
        counts = self._run_profile_operation(
            lambda: tracker.store.profiles.dialog_counts_by_value(profile.encode(), int(time.time()))
        )
        return [{"value": bytes_to_json_safe_str(value) or None, "count": size} for value, size in counts]

    @command(changes=False, opensips4_name="dialog:profile_list_dlgs", fields=_DIALOG_FIELDS)
    def profile_list_dlgs(self, profile: str, value: str = "") -> dict[str, Any]:
        """List the dialogs in a profile."""
        dialogs = [_format_dialog(dialog.record()) for dialog in self._profile_members(profile, value)]
        return {"Dialogs": dialogs}

    @command(
        changes=False,
        fields={
            "pres_uri": "The watched user.",
            "watcher": "The subscriber.",
            "event": "The event package: dialog for BLF, or presence.",
            "expires": "The seconds until the subscription expires.",
            "contact": "The subscriber's Contact.",
            "callid": "The Call-ID of the subscription.",
            "node": "The node that accepted it.",
        },
    )
    def subscriptions_list(self, aor: str = "") -> dict[str, Any]:
        """List BLF and presence subscriptions: all, or those that watch one AoR (user@domain)."""
        table, now = self._process_context.tables.subscriptions, int(time.time())
        if table is None:
            raise CommandError(NOT_FOUND, DIALOGS_DISABLED_MESSAGE)
        subscriptions: list[dict[str, Any]] = []
        for key, payload in self._scan_records(table):
            watched_key = watched_aor(key)
            if aor.removeprefix("sip:") in {"", bytes_to_json_safe_str(watched_key)}:
                subscriptions += _format_watchers(watched_key, payload, now)
        return {"Subscriptions": subscriptions}

    @command(
        changes=False,
        opensips4_name="dialog:list_all_profiles",
        fields={"name": "The profile.", "has value": "Whether it counts calls per value."},
    )
    def list_all_profiles(self) -> dict[str, Any]:
        """List the dialog profiles."""
        config = self._process_context.config
        names = self._require_dialog_tracker().store.profiles.takes_value_by_profile_name
        configured = {*config.dialog.profiles, *config.dialog.profiles_no_value}
        if config.gateways:
            configured.add(bytes_to_json_safe_str(GATEWAY_CALLS_PROFILE))
        profiles = [(bytes_to_json_safe_str(name), has_value) for name, has_value in names.items()]
        return {"Profiles": [{"name": name, "has value": t} for name, t in profiles if name in configured]}

    @command(changes=True, scope=Scope.ACTIVE_NODE, opensips4_name="dialog:profile_end_dlgs")
    def profile_end_dlgs(self, profile: str, value: str = "") -> str:
        """End all calls in a profile."""
        for dialog in self._profile_members(profile, value):
            self._terminate_dialog(dialog, b"")
            self._process_context.heartbeat()
        return "OK"

    @command(
        changes=True,
        scope=Scope.ACTIVE_NODE,
        secret="dlg_val_value",
        parameters={
            "dlg_val_name": "The name of the variable.",
            "dlg_val_value": "Its new value.",
            "DID": "The dialogs, each by ID, db_id or Call-ID.",
        },
    )
    def dlg_push_var(self, dlg_val_name: str, dlg_val_value: str, DID: list[str]) -> str:
        """Set a variable in one or more dialogs. DID lists them by dialog ID, db_id or Call-ID."""
        if not dlg_val_name or not DID:
            raise CommandError(INVALID_PARAMS, "Invalid params: dlg_val_name and DID are required")
        # look up all first, so that an unknown id changes nothing
        for dialog in [self._require_dialog(item) for item in DID]:
            if not dialog.set_variable(dlg_val_name.encode(), dlg_val_value.encode()):
                raise CommandError(INVALID_PARAMS, "The variable does not fit into the dialog")
        return "OK"

    @command(
        changes=True,
        scope=Scope.ACTIVE_NODE,
        parameters={"clear_values": "First remove the dialog from the profile's other values."},
    )
    def dlg_set_profile(self, dlg_id: str, profile: str, value: str = "", clear_values: bool = False) -> str:
        """Add a dialog to a profile, ignoring limits. clear_values first removes it from the profile's other values."""
        dialog = self._require_dialog(dlg_id)
        name, value_bytes = profile.encode(), value.encode()
        # validate the profile before leaving any
        self._run_profile_operation(
            lambda: self._require_dialog_tracker().store.profiles.make_table_key(name, value_bytes)
        )
        if clear_values:
            for profile_name, profile_value in dialog.profiles():
                if profile_name == name and profile_value != value_bytes:
                    dialog.leave_profile(profile_name, profile_value)
        if not self._run_profile_operation(lambda: dialog.join_profile(name, value_bytes, 0)):
            raise CommandError(INVALID_PARAMS, "The dialog could not be added to the profile")
        return "OK"

    @command(changes=True, scope=Scope.ACTIVE_NODE)
    def dlg_unset_profile(self, dlg_id: str, profile: str, value: str = "") -> str:
        """Remove a dialog from a profile."""
        dialog = self._require_dialog(dlg_id)
        if not self._run_profile_operation(lambda: dialog.leave_profile(profile.encode(), value.encode())):
            raise CommandError(NOT_FOUND, _NO_PROFILE_MESSAGE)
        return "OK"

    # -- Lookup -------------------------------------------------------------------------------

    def _run_profile_operation(self, operation: Callable[[], Any]) -> Any:
        try:
            return operation()
        except UnknownDialogProfile as error:
            raise CommandError(NOT_FOUND, f"{_NO_PROFILE_MESSAGE}: {error}") from None

    def _list_dialogs(
        self,
        callid: str,
        from_tag: str,
        index: int,
        counter: int,
        formatter: Callable[[DialogRecord], dict[str, Any]],
        include_ended: bool = False,
    ) -> dict[str, Any]:
        if callid:
            dialog_records = [
                record
                for record in (dialog.record() for dialog in self._iter_dialogs(include_ended))
                if bytes_to_json_safe_str(record.call_id) == callid
                and from_tag in {"", bytes_to_json_safe_str(record.caller.tag)}
            ]
            if not dialog_records:
                raise CommandError(NOT_FOUND, _NO_DIALOG_MESSAGE)
            return {"Dialog": formatter(min(dialog_records, key=lambda record: record.state))}
        if index < 0 or counter < 0:
            raise CommandError(INVALID_PARAMS, "Invalid params: index and counter must not be negative")
        early, active = self._require_dialog_tracker().store.table.count_early_and_active()
        formatted: list[dict[str, Any]] = []
        seen_count = 0
        for seen_count, dialog in enumerate(self._iter_dialogs(include_ended), 1):
            if counter and seen_count > index + counter:
                break
            if seen_count > index:
                formatted.append(formatter(dialog.record()))
        return {"count": early + active if counter else seen_count, "Dialogs": formatted}

    def _profile_members(self, profile: str, value: str) -> list[Dialog]:
        """Return the live dialogs that are in a dialog profile with the given value, or with any
        value if `value` is empty.
        """
        profiles = self._require_dialog_tracker().store.profiles
        name = profile.encode()
        if name not in profiles.takes_value_by_profile_name:
            raise CommandError(NOT_FOUND, _NO_PROFILE_MESSAGE)
        if value:
            members = self._run_profile_operation(lambda: profiles.local_dialog_ids(name, value.encode()))
        else:
            values = [item for item, _ in profiles.dialog_counts_by_value(name, int(time.time()))]
            members = [did for item in values for did in profiles.local_dialog_ids(name, item)]
        dids = set(members)
        return [dialog for dialog in self._iter_dialogs() if dialog.binary_id in dids]
