"""Builds the registrar's runtime rules from the configuration."""

from __future__ import annotations

import random
import socket
from collections.abc import Sequence
from typing import Any

from proxy.core.next_hop.locate import is_dns_name
from proxy.registrar.push import PushRules
from proxy.registrar.rules import RegistrarRules
from proxy.sip.address import Address
from proxy.storage.modes import MIRRORED_TO_DB_MODES
from workers.runtime.child import ChildProcessContext
from workers.settings.hosts_file import HOSTS_FILE, read_hosts_file
from workers.settings.sections import Config
from workers.settings.value_types import Endpoint


def configured_domains(process_context: ChildProcessContext) -> tuple[bytes, ...]:
    """Return the configured SIP domains as bytes, for comparison with URIs."""
    return tuple(domain.encode() for domain in process_context.config.node.domains)


def advertised_addresses(process_context: ChildProcessContext) -> list[Address]:
    """Return the address that each listener advertises in SIP headers. The UDP listeners come
    first, followed by those for TCP, TLS and WebSocket.
    """
    advertised_by_address = {
        (item.host, item.port): item.advertised or item for item in process_context.config.listen.udp
    }
    addresses = []
    for listener in process_context.listeners:
        endpoint = Endpoint(listener.host.decode(), listener.port)
        advertised = advertised_by_address.get((endpoint.host, endpoint.port), endpoint)
        addresses.append(Address.parse(advertised.host.encode(), advertised.port))
    if process_context.stream_tables is not None:
        addresses += [listener.advertised_address for listener in process_context.stream_tables.listeners]
    return addresses


def local_host_names(process_context: ChildProcessContext) -> list[bytes]:
    """Return this machine's host names, which phones may use for their outbound proxy.

    These are the system's host name and the hosts(5) names of the listening addresses.
    """
    addresses = {address.host for address in (*process_context.listeners, *advertised_addresses(process_context))}
    names = [socket.gethostname().lower().encode()]
    names += [
        name for name, host_addresses in read_hosts_file(HOSTS_FILE).items() if addresses.intersection(host_addresses)
    ]
    return [name for name in dict.fromkeys(names) if is_dns_name(name)]


def build_registrar_rules(process_context: ChildProcessContext) -> RegistrarRules:
    """Build the registrar's rules from `[registrar]` and related sections."""
    return RegistrarRules(
        [
            *configured_domains(process_context),
            *(address.host for address in (*process_context.listeners, *advertised_addresses(process_context))),
        ],
        random_float=random.random,
        **registrar_options(process_context.config, local_host_names(process_context)),
    )


def registrar_options(config: Config, host_names: Sequence[bytes] = ()) -> dict[str, Any]:
    """Return the keyword arguments for `RegistrarRules` that do not depend on a running server.

    These are the `[registrar]` settings, the node ID, and the push and replication options.
    `host_names` are this machine's host names.
    """
    return {
        **dict(config.registrar),
        "hosts": list(host_names),
        "use_domain": config.auth.use_domain,
        "tag": config.location.sharing_tag.encode(),
        "replicated": config.is_data_kind_replicated("location") or config.storage.mode in MIRRORED_TO_DB_MODES,
        "node": config.node.id,
        "push": build_push_rules(config),
    }


def build_push_rules(config: Config) -> PushRules | None:
    """Return the push notification rules, or None if push is not configured."""
    settings = config.push
    services = tuple(service.encode() for service in settings.supported_providers)
    if not services:
        return None
    return PushRules(services, settings.max_expires, float(settings.seconds))
