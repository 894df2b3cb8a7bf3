"""Warnings about settings that have an effect, but hardly the intended one."""

from __future__ import annotations

import os
from collections.abc import Iterator
from typing import TYPE_CHECKING, Final

from proxy.gateways.roles import CARRIER, derive_role
from proxy.sip.uri import parse_uri
from workers.settings.node import ListenSettings

if TYPE_CHECKING:
    from workers.settings.gateways import GatewaySettings
    from workers.settings.sections import Config

_TLS_PORT: Final = 5061


def find_likely_mistakes(config: Config) -> Iterator[str]:
    """Yield a warning for each combination of settings that is a common mistake."""
    for set_name, gateway_set in config.gateways.items():
        if not (gateway_set.members or gateway_set.table or config.control.http):  # the API can add members
            yield f"[gateways.{set_name}] has no gateways: add [gateways.{set_name}.members] or table"
        if gateway_set.order == "listed" and any(each.weight != 1 for each in gateway_set.members.values()):
            remedy = "remove order, and give a spare gateway priority = 2"
            yield f'[gateways.{set_name}] weight has no effect with order = "listed": {remedy}'
        for name, gateway in gateway_set.members.items():
            for problem in (*_credential_mistakes(gateway), *_address_mistakes(gateway)):
                yield f"[gateways.{set_name}] {name}: {problem}"
    domains = [name for name in config.node.domains if not name.startswith(("localhost", "127.", "example."))]
    if domains and config.listen.by_transport == ListenSettings.model_construct().by_transport:
        yield f"[listen] udp is the default, 127.0.0.1, so phones on other hosts cannot reach {domains[0]}"
    cdr_file = config.dialog.cdr_file
    if cdr_file and not os.path.isdir(cdr_file.parent) and not config.node.runtime_dir.is_relative_to(cdr_file.parent):
        yield f"[dialog] cdr_file cannot be written: create the directory {cdr_file.parent}"


def find_likely_policy_mistakes(config: Config, identifiers: frozenset[str]) -> Iterator[str]:
    """Yield the warnings that depend on the `identifiers` which the policy mentions."""
    if config.dialog.cdr_file and not config.dialog.automatic and "create_dialog" not in identifiers:
        yield "[dialog] cdr_file misses calls, because automatic is false and the policy never calls create_dialog()"


def find_unclear_roles(config: Config, recorder_sets: frozenset[str]) -> Iterator[str]:
    """Yield a warning for each gateway set that counts as a carrier only because nothing shows its role."""
    for name in find_sets_without_role(config, recorder_sets):
        yield (
            f"[gateways.{name}] counts as a carrier, so it controls no phone and has no calls with carriers: "
            'confirm that with role = "carrier", or set role to "pbx", "voicemail" or "recorder"'
        )


def find_sets_without_role(config: Config, recorder_sets: frozenset[str]) -> Iterator[str]:
    """Yield the names of the gateway sets whose role matters, but shows neither in their settings nor in the policy."""
    roles = {name: derive_role(name, each, recorder_sets) for name, each in config.gateways.items()}
    carriers = {member for name, role in roles.items() if role == CARRIER for member in config.gateways[name].members}
    for name, each in config.gateways.items():
        has_account = any(member.username or member.register_seconds for member in each.members.values())
        is_carrier = has_account or each.table in ("dr_gateways", "registrant") or not carriers.isdisjoint(each.members)
        is_of_service = config.service.country and name in ("mobile", "emergency")
        if config.auth.enabled and not (roles[name] or is_carrier or is_of_service):
            yield name


def _credential_mistakes(gateway: GatewaySettings) -> Iterator[str]:
    if gateway.user and gateway.password and gateway.username in ("", gateway.user):
        yield f'user sends every call to "{gateway.user}" instead of the dialled number; the account name is username'
    if gateway.register_seconds and not gateway.username and not gateway.aor:
        yield "register_seconds has no account to register: set username or aor"


def _address_mistakes(gateway: GatewaySettings) -> Iterator[str]:
    uri = parse_uri(gateway.next_hop_uri.encode())
    if uri.port == _TLS_PORT and uri.scheme == b"sip" and not uri.transport:
        name = "outbound_proxy" if gateway.outbound_proxy else "uri"
        advice = "add ;transport=tls, or ;transport=udp if that is right"
        yield f"{name} has the port of TLS, but is reached over UDP: {advice}"
