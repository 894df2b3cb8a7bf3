"""The registrar's rules as the configuration has them."""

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
    """The configured domains as they stand in URIs."""
    return tuple(domain.encode() for domain in child.config.node.domains)


def advertised_of(child: Child) -> list[Address]:
    """What others know the listeners by, those of streams behind the others."""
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
    """The names of this machine: phones may know their outbound proxy by one.

    These are its host name and those that hosts(5) gives the addresses we listen on.
    """
    addresses = {each.host for each in (*child.listeners, *advertised_of(child))}
    names = [socket.gethostname().lower().encode()]
    names += [name for name, at in read_hosts(HOSTS_FILE).items() if addresses.intersection(at)]
    return [name for name in dict.fromkeys(names) if is_name(name)]


def rules_of(child: Child) -> RegistrarRules:
    """The registrar's rules: those of [registrar], by the same names, and what others say."""
    return RegistrarRules(
        [*domains_of(child), *(one.host for one in (*child.listeners, *advertised_of(child)))],
        hosts=hosts_of(child),
        uniform=random.random,
        **options_of(child.config),
    )


def options_of(config: Config) -> dict[str, Any]:
    """What the configuration alone says of them."""
    return {
        **dict(config.registrar),
        "use_domain": config.tells_domains_apart,
        "tag": config.location.sharing_tag.encode(),
        "replicated": config.replicates("location") or config.storage.mode in MIRRORED,
        "node": config.node.id,
        "push": push_rules_of(config),
    }


def push_rules_of(config: Config) -> PushRules | None:
    """How phones are woken; None: they are not."""
    settings = config.push
    services = tuple(service.encode() for service in settings.reached)
    if not services:
        return None
    return PushRules(services, settings.max_expires, float(settings.seconds))
