"""Removes the bindings that were registered with a password that is no longer valid."""

from __future__ import annotations

from collections.abc import Callable, Iterable
from contextlib import suppress

from proxy.errors import BadMessage
from proxy.registrar.binding import Binding
from proxy.registrar.edit import LocationEditor
from proxy.shm.history import EventKind, HistoryEvent
from proxy.sip.uri import escape_user, parse_uri
from proxy.versions.hlc import HybridClock
from workers.runtime.child import ChildProcessContext
from workers.settings.registrar_rules import build_registrar_rules
from workers.settings.sections import Config
from workers.system.clocks import wall_ms

# takes an AoR, the selection and the time in ms; returns False if it has removed nothing
BindingRemover = Callable[[bytes, Callable[[Binding], bool], int], bool]


def aors_of(addresses: Iterable[tuple[str, str]], config: Config) -> set[str]:
    """Return the SIP URIs under which users or aliases can register."""
    any_domain = () if config.auth.use_domain else config.node.domains or (config.listen.udp[0].host,)
    return {
        f"sip:{escape_user(name.encode()).decode()}@{host}"
        for name, domain in addresses
        for host in ((domain,) if domain else any_domain)
    }


class BindingRevoker:
    """Edits this node's location table, whose removals are replicated and stored like any other.

    `remove_bindings` replaces that table in sql-only mode.
    """

    def __init__(self, process_context: ChildProcessContext, remove_bindings: BindingRemover | None = None) -> None:
        self._process_context = process_context
        rules = build_registrar_rules(process_context)
        self._editor = LocationEditor(process_context.tables.location, rules, HybridClock())
        self._remove_bindings = remove_bindings or self._editor.remove_bindings

    def revoke(self, addresses: Iterable[tuple[str, str]], is_revoked: Callable[[Binding], bool]) -> None:
        """Remove the selected bindings of users or aliases. Permanent ones stay, because an operator has added them."""
        domains = self._editor.registrar_rules.domains
        for aor in aors_of(addresses, self._process_context.config):
            with suppress(BadMessage):  # such a name cannot have registered
                uri = parse_uri(aor.encode())
                for key in (domains.aor_key_for_uri(uri), *domains.alternative_aor_keys(uri)):
                    if self._remove_bindings(key, lambda each: each.expires_at != 0 and is_revoked(each), wall_ms()):
                        event = HistoryEvent(EventKind.UNREGISTERED, wall_ms(), key, phrase=b"password revoked")
                        self._process_context.log.add_to_event_history(event)
