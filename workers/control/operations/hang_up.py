"""Ends the calls of users, for `end_calls` in the provisioning API."""

from __future__ import annotations

from collections.abc import Iterable
from contextlib import suppress
from urllib.parse import unquote_to_bytes

from proxy.core.emergency import EmergencyMatcher
from proxy.dialog.encoding.decoded import DialogRecord
from proxy.dialog.view import DialogView
from proxy.errors import BadMessage, CorruptRecord
from proxy.registrar.domains import Domains
from proxy.sip.uri import parse_uri
from workers.control.commands.dialog_base import DialogCommandBase
from workers.runtime.emergency import read_emergency_matcher
from workers.settings.registrar_rules import build_registrar_rules


class UserCallTerminator(DialogCommandBase):
    """Finds and ends calls by their users."""

    def end_calls(self, aors: Iterable[str]) -> None:
        """End the calls that these AoRs have made, forwarded, transferred or received, except emergency calls."""
        users = {unquote_to_bytes(aor.removeprefix("sip:")) for aor in aors}
        matcher = read_emergency_matcher(self._process_context)
        domains = build_registrar_rules(self._process_context).domains
        for dialog in self._iter_dialogs():
            with suppress(CorruptRecord, BadMessage):
                if not users.isdisjoint(_users_of(dialog, domains)) and not _is_emergency_call(
                    dialog.record(), matcher
                ):
                    self._terminate_dialog(dialog, b"")


def _users_of(call: DialogView, domains: Domains) -> tuple[bytes, ...]:
    if not (callee := call.answered_by_aor):
        with suppress(BadMessage):
            called = parse_uri(call.to_uri)
            # A carrier dials our IP address, which stands for the first domain.
            callee = called.user + b"@" + (domains.local_domain_for_host(called.host) or called.host)
    return call.account, call.forwarded_by, call.transferred_by, unquote_to_bytes(callee)


def _is_emergency_call(record: DialogRecord, matcher: EmergencyMatcher) -> bool:
    """Return True if the dialled or the routed number is an emergency number; a policy may translate either way."""
    if record.outgoing_called_number:  # the call may cost money, and its caller can write anything into To
        return bool(record.emergency_mark) or matcher.is_emergency_number(record.outgoing_called_number)
    return matcher.is_emergency_number(matcher.dialled_number(parse_uri(record.to_uri)))
