"""Builds the registrar's runtime rules from the configuration."""

from __future__ import annotations

import random
import socket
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


def configured_domains(child: ChildProcessContext) -> tuple[bytes, ...]:
    """Return the configured SIP domains as bytes, for comparison with URIs."""
    return tuple(domain.encode() for domain in child.config.node.domains)


def advertised_addresses(child: ChildProcessContext) -> list[Address]:
    """Return the advertised address of each listener: UDP first, then stream transports."""
    known = {(item.host, item.port): item.advertised or item for item in child.config.listen.udp}
    found = []
    for listener in child.listeners:
        endpoint = Endpoint(listener.host.decode(), listener.port)
        shown = known.get((endpoint.host, endpoint.port), endpoint)
        found.append(Address.parse(shown.host.encode(), shown.port))
    if child.stream_tables is not None:
        found += [listener.advertised_address for listener in child.stream_tables.listeners]
    return found


def local_host_names(child: ChildProcessContext) -> list[bytes]:
    """Return this machine's host names, which phones may use for their outbound proxy.

    These are the system's host name and the hosts(5) names of the listening addresses.
    """
    addresses = {address.host for address in (*child.listeners, *advertised_addresses(child))}
    names = [socket.gethostname().lower().encode()]
    names += [
        name for name, at in read_hosts_file(HOSTS_FILE).items() if addresses.intersection(at)
    ]
    return [name for name in dict.fromkeys(names) if is_dns_name(name)]


def build_registrar_rules(child: ChildProcessContext) -> RegistrarRules:
    """Build the registrar's rules from `[registrar]` and related sections."""
    return RegistrarRules(
        [
            *configured_domains(child),
            *(address.host for address in (*child.listeners, *advertised_addresses(child))),
        ],
        hosts=local_host_names(child),
        random_float=random.random,
        **registrar_options(child.config),
    )


def registrar_options(config: Config) -> dict[str, Any]:
    """Return the `RegistrarRules` arguments that depend only on the configuration."""
    return {
        **dict(config.registrar),
        "use_domain": config.distinguishes_domains,
        "tag": config.location.sharing_tag.encode(),
        "replicated": config.is_content_replicated("location")
        or config.storage.mode in MIRRORED_TO_DB_MODES,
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
