"""Dialog commands: the OpenSIPS `dlg_*` and `profile_*` commands."""

from __future__ import annotations

import time
from collections.abc import Callable
from contextlib import suppress
from typing import Any, Final

from proxy.dialog.decoded import DialogRecord, Leg
from proxy.dialog.dialog import Dialog
from proxy.dialog.ended_call import account_of, event_of
from proxy.dialog.local_requests import HEADER_LINES
from proxy.dialog.opensips_fields import KEPT
from proxy.dialog.profiles import GATEWAY
from proxy.dialog.record import did_of
from proxy.errors import CorruptRecord, ProfileUnknown
from proxy.registrar.binding import decode as bindings_of
from proxy.shm.event_ring import stem
from proxy.sip.socket_names import socket_name
from proxy.subscriptions.subscriptions import EVENT, WATCHER, watched_in
from workers.control.commands.command import (
    INVALID_PARAMS,
    NOT_FOUND,
    CommandError,
    command,
    text,
)
from workers.control.commands.dialog_base import DISABLED, TrackedCalls

NO_DIALOG: Final = "No such dialog"
NO_PROFILE: Final = "Profile not found"


def dialog_shape(record: DialogRecord) -> dict[str, Any]:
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
        "datestart": _date(start),
        "timeout": timeout,
        "dateout": _date(timeout),
        "callid": text(record.call_id),
        "from_uri": text(record.from_uri),
        "to_uri": text(record.to_uri),
        "caller_tag": text(caller.tag),
        "caller_contact": text(caller.contact),
        "callee_cseq": str(max((leg.cseq for leg in callees), default=0)),
        "caller_route_set": text(caller.routes),
        "caller_bind_addr": _socket(caller),
        "caller_sdp": text(caller.sdp),
        "caller_sent_sdp": text(caller.sdp),
        "CALLEES": [_callee(leg) for leg in callees],
    }


def context_shape(record: DialogRecord) -> dict[str, Any]:
    """Format a dialog with its variables and profiles for the output of `dlg_list_ctx`."""
    return {
        **dialog_shape(record),
        "context": {
            "values": [
                {text(name): text(value)}
                for name, value in record.variables.items()
                if name != KEPT
            ],
            "profiles": [{text(name): text(value)} for name, value in record.profiles],
        },
    }


def _watchers(aor: bytes, payload: bytes, now: int) -> list[dict[str, Any]]:
    """Format the active subscriptions to one AoR, using the OpenSIPS field names."""
    with suppress(CorruptRecord):
        return [
            {
                "pres_uri": f"sip:{text(aor)}",
                "watcher": text(each.later.get(WATCHER, b"")),
                "event": text(each.later.get(EVENT, b"")),
                "expires": each.expires - now,
                "contact": text(each.contact),
                "callid": text(each.call_id),
                "node": each.origin,
            }
            for each in bindings_of(payload)
            if each.is_live(now)
        ]
    return []


def _callee(leg: Leg) -> dict[str, Any]:
    return {
        "callee_tag": text(leg.tag),
        "callee_contact": text(leg.contact),
        "caller_cseq": str(leg.caller_cseq),
        "callee_route_set": text(leg.routes),
        "callee_bind_addr": _socket(leg),
        "callee_sdp": text(leg.sdp),
        "callee_sent_sdp": text(leg.sdp),
    }


def _socket(side: Leg) -> str:
    return text(socket_name(side.socket)) if side.socket else ""


def _date(seconds: int) -> str:
    return time.strftime("%Y-%m-%d %H:%M:%S", time.localtime(seconds)) if seconds else ""


class Dialogs(TrackedCalls):
    """Management commands for the dialog table and dialog profiles."""

    @command
    def dlg_list(
        self, callid: str = "", from_tag: str = "", index: int = 0, counter: int = 0
    ) -> dict[str, Any]:
        """List dialogs: all, `counter` of them starting at `index`, or the one with a given
        Call-ID.
        """
        return self._list(callid, from_tag, index, counter, dialog_shape)

    @command
    def dlg_list_ctx(
        self, callid: str = "", from_tag: str = "", index: int = 0, counter: int = 0
    ) -> dict[str, Any]:
        """List dialogs with their variables and profiles, including those that have just ended."""
        return self._list(callid, from_tag, index, counter, context_shape, ended=True)

    @command
    def dlg_find(self, about: str) -> dict[str, Any]:
        """Find dialogs by AoR, number, IP address or Call-ID."""
        text_of, found = about.strip().encode(), []
        for dialog in self._all():
            # a cheap prefilter that rules out most dialogs
            if stem(text_of) in dialog.key + dialog.payload:
                record = dialog.record()
                if event_of(record).is_about(text_of):
                    found.append(dialog_shape(record) | {"account": text(account_of(record))})
        return {"Dialogs": found}

    @command
    def dlg_end_dlg(self, dialog_id: str, extra_hdrs: str = "") -> str:
        """End a call, given by dialog ID, db_id or Call-ID: send BYE to both parties, or CANCEL if
        it is still ringing.
        """
        headers = extra_hdrs.replace("\\r\\n", "\r\n")
        if headers and not headers.endswith("\r\n"):
            headers += "\r\n"
        if headers and not HEADER_LINES.fullmatch(headers.encode()):
            raise CommandError(
                INVALID_PARAMS, "Invalid params: extra_hdrs must be SIP header lines"
            )
        self._end(self._live(dialog_id), headers.encode())
        return "OK"

    @command
    def profile_get_size(self, profile: str, value: str = "") -> dict[str, Any]:
        """Count the dialogs in a profile, in total or for one value."""
        tracker = self._tracker()
        size = self._asked(
            lambda: tracker.store.profiles.size(
                profile.encode(), value.encode() or None, int(time.time())
            )
        )
        shape = {"name": profile, "value": value or None, "count": size}
        config = self._child.config
        replicated = config.replicates("dialogs") or config.replicates("profiles")
        told = {"shared": "no", "replicated": "yes" if replicated else "no"}
        return {"Profile": {**shape, **told}}

    @command
    def profile_get_values(self, profile: str) -> list[dict[str, Any]]:
        """List the values of a profile with the number of dialogs for each."""
        tracker = self._tracker()
        found = self._asked(
            lambda: tracker.store.profiles.values(profile.encode(), int(time.time()))
        )
        return [{"value": text(value) or None, "count": size} for value, size in found]

    @command
    def profile_list_dlgs(self, profile: str, value: str = "") -> dict[str, Any]:
        """List the dialogs in a profile."""
        shapes = [dialog_shape(dialog.record()) for dialog in self._members(profile, value)]
        return {"Dialogs": shapes}

    @command
    def subscriptions_list(self, aor: str = "") -> dict[str, Any]:
        """List BLF and presence subscriptions: all, or those that watch one AoR (user@domain)."""
        table, now = self._child.tables.subscriptions, int(time.time())
        if table is None:
            raise CommandError(NOT_FOUND, DISABLED)
        found: list[dict[str, Any]] = []
        for key, payload in self._records(table):
            watched = watched_in(key)
            if aor.removeprefix("sip:") in {"", text(watched)}:
                found += _watchers(watched, payload, now)
        return {"Subscriptions": found}

    @command
    def list_all_profiles(self) -> dict[str, Any]:
        """List the dialog profiles."""
        config, names = self._child.config, self._tracker().store.profiles.names
        shown = {*config.dialog.profiles, *config.dialog.profiles_no_value}
        if config.gateways:
            shown.add(text(GATEWAY))
        found = [(text(name), takes) for name, takes in names.items()]
        return {"Profiles": [{"name": name, "has value": t} for name, t in found if name in shown]}

    @command
    def profile_end_dlgs(self, profile: str, value: str = "") -> str:
        """End all calls in a profile."""
        for dialog in self._members(profile, value):
            self._end(dialog, b"")
            self._child.beat()
        return "OK"

    @command
    def dlg_push_var(self, dlg_val_name: str, dlg_val_value: str, DID: list[str]) -> str:
        """Set a variable in one or more dialogs. DID lists them by dialog ID, db_id or Call-ID."""
        if not dlg_val_name or not DID:
            raise CommandError(INVALID_PARAMS, "Invalid params: dlg_val_name and DID are required")
        # look up all first, so that an unknown id changes nothing
        for dialog in [self._live(each) for each in DID]:
            if not dialog.set_variable(dlg_val_name.encode(), dlg_val_value.encode()):
                raise CommandError(INVALID_PARAMS, "The variable does not fit into the dialog")
        return "OK"

    @command
    def dlg_set_profile(
        self, dlg_id: str, profile: str, value: str = "", clear_values: bool = False
    ) -> str:
        """Add a dialog to a profile, ignoring limits. clear_values first removes it from the
        profile's other values.
        """
        dialog = self._live(dlg_id)
        name, wanted = profile.encode(), value.encode()
        # validate the profile before leaving any
        self._asked(lambda: self._tracker().store.profiles.key(name, wanted))
        if clear_values:
            for other, held in dialog.profiles():
                if other == name and held != wanted:
                    dialog.leave(other, held)
        if not self._asked(lambda: dialog.join(name, wanted, 0)):
            raise CommandError(INVALID_PARAMS, "The dialog could not be added to the profile")
        return "OK"

    @command
    def dlg_unset_profile(self, dlg_id: str, profile: str, value: str = "") -> str:
        """Remove a dialog from a profile."""
        dialog = self._live(dlg_id)
        if not self._asked(lambda: dialog.leave(profile.encode(), value.encode())):
            raise CommandError(NOT_FOUND, NO_PROFILE)
        return "OK"

    # -- Lookup -------------------------------------------------------------------------------

    def _asked(self, question: Callable[[], Any]) -> Any:
        try:
            return question()
        except ProfileUnknown as error:
            raise CommandError(NOT_FOUND, f"{NO_PROFILE}: {error}") from None

    def _list(
        self,
        callid: str,
        from_tag: str,
        index: int,
        counter: int,
        shape: Callable[[DialogRecord], dict[str, Any]],
        ended: bool = False,
    ) -> dict[str, Any]:
        if callid:
            found = [
                record
                for record in (dialog.record() for dialog in self._all(ended))
                if text(record.call_id) == callid and from_tag in {"", text(record.caller.tag)}
            ]
            if not found:
                raise CommandError(NOT_FOUND, NO_DIALOG)
            return {"Dialog": shape(min(found, key=lambda record: record.state))}
        if index < 0 or counter < 0:
            raise CommandError(
                INVALID_PARAMS, "Invalid params: index and counter must not be negative"
            )
        early, active = self._tracker().store.table.gauges()
        shapes: list[dict[str, Any]] = []
        seen = 0
        for seen, dialog in enumerate(self._all(ended), 1):
            if counter and seen > index + counter:
                break
            if seen > index:
                shapes.append(shape(dialog.record()))
        return {"count": early + active if counter else seen, "Dialogs": shapes}

    def _members(self, profile: str, value: str) -> list[Dialog]:
        """Return the live dialogs in a profile. An empty `value` matches all values."""
        profiles = self._tracker().store.profiles
        name = profile.encode()
        if name not in profiles.names:
            raise CommandError(NOT_FOUND, NO_PROFILE)
        if value:
            members = self._asked(lambda: profiles.members(name, value.encode()))
        else:
            values = [each for each, _ in profiles.values(name, int(time.time()))]
            members = [did for each in values for did in profiles.members(name, each)]
        dids = set(members)
        return [dialog for dialog in self._all() if did_of(dialog.payload) in dids]
