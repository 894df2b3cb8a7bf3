"""Valid settings that can only be a mistake. `sipherd check`, a start, a reload and an upgrade reject them.

Other commands accept them, so that such a node can still be backed up, restored and repaired.
"""

from __future__ import annotations

import os
from collections.abc import Iterator
from contextlib import suppress
from ipaddress import ip_address
from pathlib import Path
from typing import Final

from proxy.constants import SIP_PORT
from proxy.sip.uri import parse_uri
from proxy.storage.provisioned import list_replicated_tables
from workers.settings.cross_checks import SettingProblem
from workers.settings.gateways import GatewaySettings
from workers.settings.node_secret import PUBLIC_EXAMPLE_SECRETS
from workers.settings.own_database import is_on_one_machine, leaves_replication_open
from workers.settings.replicated_data import CLUSTER_CONTENTS_SCRIPT_TABLES
from workers.settings.routing import DEFAULT_SCRIPT
from workers.settings.sections import Config
from workers.settings.service import SERVICE_CARRIERS
from workers.system import keepalived

# Every token and webhook secret that the manual of a released version shows.
PUBLIC_EXAMPLE_TOKENS: Final = ("a-long-random-string", "replace-this-with-a-long-random-token")
PUBLIC_EXAMPLE_WEBHOOK_SECRET: Final = "whsec_MDEyMzQ1Njc4OWFiY2RlZg=="
_RANDOM_VALUE: Final = "the output of `openssl rand -hex 32`"


def find_certain_mistakes(config: Config) -> Iterator[SettingProblem]:
    """Yield the path of each mistaken setting, with a message that names the remedy."""
    yield from _find_published_secrets(config)
    yield from _find_legacy_secret(config)
    yield from _find_ignored_policy(config)
    yield from _find_service_mistakes(config)
    yield from _find_ambiguous_sharing_tag(config)
    yield from _find_unreplicated_users(config)
    yield from _find_stream_failover_mistakes(config)
    if config.cluster.virtual_ips and keepalived.uses_virtual_mac(keepalived.CONFIG_FILE):
        risk = "a node that is cut off would draw the working node's traffic"
        yield ("cluster", "tags"), f"with use_vmac in {keepalived.CONFIG_FILE}, {risk}: remove it"
    for message in config.streams.websocket_origin_errors:
        yield ("streams", "origins"), message.removesuffix(".")
    for set_name, gateway_set in config.gateways.items():
        for name, gateway in gateway_set.members.items():
            for problem in _find_gateway_mistakes(config, gateway):
                yield ("gateways", set_name, "members", name), f"[gateways.{set_name}] {name}: {problem}"


def _find_published_secrets(config: Config) -> Iterator[SettingProblem]:
    if config.node.secret in PUBLIC_EXAMPLE_SECRETS:
        remedy = "run `sipherd setup keys`"
        if config.cluster.is_clustering_enabled:
            remedy = f"replace it on all nodes together with {_RANDOM_VALUE}"
        yield ("node", "secret"), f"[node] secret is a published example, so anyone can forge Route headers: {remedy}"
    risk = f"is a published example, so anyone can use the API: replace it with {_RANDOM_VALUE}"
    if config.control.api_token in PUBLIC_EXAMPLE_TOKENS:
        yield ("control", "api_token"), f"[control] api_token {risk}"
    for index, account in enumerate(config.control.accounts):
        if account.token in PUBLIC_EXAMPLE_TOKENS:
            yield ("control", "accounts", str(index), "token"), f"[control] the token of {account.name} {risk}"
    if config.webhook.secret == PUBLIC_EXAMPLE_WEBHOOK_SECRET:
        remedy = "replace it with the output of `echo whsec_$(openssl rand -base64 32)`"
        yield ("webhook", "secret"), f"[webhook] secret is a published example, so anyone can forge events: {remedy}"


def _find_legacy_secret(config: Config) -> Iterator[SettingProblem]:
    """Find the file with which release 1.4 overrides `[node] secret`. Peers would reject a node that drops it alone."""
    file = config.node.runtime_dir / "legacy-secret"
    if config.cluster.is_clustering_enabled and os.path.exists(file):
        remedy = "stop all nodes, delete that file on each, and start them"
        yield ("node", "secret"), f"[node] secret is overridden by {file}, which is no longer supported: {remedy}"


def is_bundled_policy(file: Path) -> bool:
    """Return True for the bundled policy, and for an unchanged copy of it."""
    with suppress(OSError):
        return file.read_bytes() == DEFAULT_SCRIPT.read_bytes()
    return False


def _extends_service(file: Path) -> bool:
    with suppress(OSError):
        return b"sipherd.service" in file.read_bytes()
    return False


def _find_ignored_policy(config: Config) -> Iterator[SettingProblem]:
    if "script" in config.routing.model_fields_set:
        return
    file = config.path.with_name(DEFAULT_SCRIPT.name)
    # The package installs a policy, which differs from the next version's. The service replaces it on purpose.
    if file.exists() and (_extends_service(file) if config.service.country else not is_bundled_policy(file)):
        yield ("routing",), f'{file} would be ignored: set [routing] script = "{file.name}", or remove the file'


def _find_service_mistakes(config: Config) -> Iterator[SettingProblem]:
    if not config.service.country:
        if "service" in config.model_fields_set:
            yield ("service",), '[service] needs your country, as in country = "US"'
        return
    carriers = config.gateways[SERVICE_CARRIERS]
    if not (carriers.members or carriers.table or config.control.http):  # the API and the console can add one
        example = '[gateways.carriers.members] with a line such as north = { uri = "sip:203.0.113.1" }'
        yield ("service",), f"[service] cannot route emergency calls without a carrier: add {example}"
    if is_bundled_policy(config.routing.script):
        yield ("routing", "script"), "[routing] script names the default policy, which ignores [service]: remove it"
    for section in ("auth", "dialog"):
        if not getattr(config, section).enabled:
            yield (section, "enabled"), f"[service] does not work with [{section}] enabled = false: remove that line"
    for slot in set(config.service.parking) & {*config.service.home.emergency_numbers, *config.routing.emergency}:
        yield ("service", "parking"), f"[service] parking has the emergency number {slot}: choose another slot"


def _find_unreplicated_users(config: Config) -> Iterator[SettingProblem]:
    risk = "so a suspended user could still call at another node"
    if leaves_replication_open(config) and not is_on_one_machine(config):
        choice = "use keys in place of insecure, and set" if config.cluster.insecure else "set"
        remedy = f"{choice} provisioned = true, or false if the nodes share the database or it replicates itself"
        yield ("cluster",), f"[cluster] does not replicate the local database, {risk}: {remedy}"
    tables = list_replicated_tables(config.cluster.provisioned)
    if tables and config.auth.enabled and "subscriber" not in tables:
        remedy = f'write "+{tables[0]}" to add a table to the default ones'
        yield ("cluster", "provisioned"), f"[cluster] provisioned omits the users, {risk}: {remedy}"


def _find_ambiguous_sharing_tag(config: Config) -> Iterator[SettingProblem]:
    dialog, tags = config.dialog, config.cluster.sharing_tag_names
    is_decided = dialog.sharing_tag or "sharing_tag" in dialog.model_fields_set
    if dialog.enabled and tags and not is_decided and not config.cluster.anycast:
        choices = " or ".join(f'"{tag}"' for tag in tags)
        remedy = f'set it to {choices}, or to "" if the policy gives each call its tag'
        yield ("cluster", "tags"), f"without [dialog] sharing_tag, no node writes a failed node's CDRs: {remedy}"


def _find_stream_failover_mistakes(config: Config) -> Iterator[SettingProblem]:
    """Find what the failover of a virtual IP with a TCP, TLS or WebSocket listener lacks."""
    listen = config.listen
    stream_hosts = {ip_address(each.host) for each in (*listen.tcp, *listen.tls, *listen.ws, *listen.wss)}
    addresses = {tag: address for tag, address in config.cluster.virtual_ips.items() if address in stream_hosts}
    for address in addresses.values():
        if all(ip_address(each.host) != address for each in listen.udp):
            risk = "so the standby cannot probe it before a takeover"
            yield ("listen", "udp"), f"[listen] udp lacks the virtual IP {address}, {risk}: add it"
    for index, member in enumerate(config.cluster.clusters, -1):
        has_tables = CLUSTER_CONTENTS_SCRIPT_TABLES in config.replicated_data_kinds(member)
        if not has_tables and not addresses.keys().isdisjoint(member.tags):
            path = ("cluster",) if member is config.cluster else ("cluster", "further", str(index))
            risk = "so a failover cannot reset the connections of phones behind NAT"
            yield (*path, "contents"), f'[cluster] contents lacks "tables", {risk}: add it on all nodes'


def _find_gateway_mistakes(config: Config, gateway: GatewaySettings) -> Iterator[str]:
    if gateway.username and not gateway.password:
        yield "username has no password, so the gateway will reject the credentials"
    uri = parse_uri(gateway.next_hop_uri.encode())
    name = "outbound_proxy" if gateway.outbound_proxy else "uri"
    host = uri.host.decode().strip("[]")
    transport = "tls" if uri.scheme == b"sips" else uri.transport.decode().lower() or "udp"
    listeners = config.listen.by_transport.get(transport, ())
    if not listeners:
        yield f"{name} cannot be reached without a [listen] {transport} address to send from"
    elif ":" in host and not any(":" in listener.host for listener in listeners):
        yield f"{name} cannot be reached without an IPv6 address in [listen] {transport}"
    elif transport == "udp" and any((host, uri.port or SIP_PORT) == (item.host, item.port) for item in listeners):
        yield f"{name} is this server's own address, so its calls loop"
