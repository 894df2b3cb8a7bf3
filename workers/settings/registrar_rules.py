"""Builds the registrar's runtime rules from the configuration."""

from __future__ import annotations

import random
import socket
from typing import Any

from proxy.core.next_hop.locate import is_name
from proxy.registrar.push import PushRules
from proxy.registrar.rules import RegistrarRules
from proxy.sip.address import Address
from proxy.storage.modes import MIRRORED
from workers.runtime.child import Child
from workers.settings.hosts_file import HOSTS_FILE, read_hosts
from workers.settings.sections import Config
from workers.settings.value_types import Endpoint


def domains_of(child: Child) -> tuple[bytes, ...]:
    """Return the configured SIP domains as bytes, for comparison with URIs."""
    return tuple(domain.encode() for domain in child.config.node.domains)


def advertised_of(child: Child) -> list[Address]:
    """Return the advertised address of each listener: UDP first, then stream transports."""
    known = {(each.host, each.port): each.advertised or each for each in child.config.listen.udp}
    found = []
    for listener in child.listeners:
        own = Endpoint(listener.host.decode(), listener.port)
        shown = known.get((own.host, own.port), own)
        found.append(Address.parse(shown.host.encode(), shown.port))
    if child.streams is not None:
        found += [listener.advertised for listener in child.streams.listeners]
    return found


def hosts_of(child: Child) -> list[bytes]:
    """Return this machine's host names, which phones may use for their outbound proxy.

    These are the system's host name and the hosts(5) names of the listening addresses.
    """
    addresses = {each.host for each in (*child.listeners, *advertised_of(child))}
    names = [socket.gethostname().lower().encode()]
    names += [name for name, at in read_hosts(HOSTS_FILE).items() if addresses.intersection(at)]
    return [name for name in dict.fromkeys(names) if is_name(name)]


def rules_of(child: Child) -> RegistrarRules:
    """Build the registrar's rules from `[registrar]` and related sections."""
    return RegistrarRules(
        [*domains_of(child), *(one.host for one in (*child.listeners, *advertised_of(child)))],
        hosts=hosts_of(child),
        uniform=random.random,
        **options_of(child.config),
    )


def options_of(config: Config) -> dict[str, Any]:
    """Return the `RegistrarRules` arguments that depend only on the configuration."""
    return {
        **dict(config.registrar),
        "use_domain": config.tells_domains_apart,
        "tag": config.location.sharing_tag.encode(),
        "replicated": config.replicates("location") or config.storage.mode in MIRRORED,
        "node": config.node.id,
        "push": push_rules_of(config),
    }


def push_rules_of(config: Config) -> PushRules | None:
    """Return the push notification rules, or None if push is not configured."""
    settings = config.push
    services = tuple(service.encode() for service in settings.reached)
    if not services:
        return None
    return PushRules(services, settings.max_expires, float(settings.seconds))
