"""The cases that replication makes different. The first node of a pair gets them."""

from __future__ import annotations

from collections.abc import Iterator

from loadtests.speed.interfaces.cases import Command, Steps
from loadtests.speed.interfaces.commands import list_trunk_steps
from loadtests.speed.interfaces.population import LARGE_TENANT
from loadtests.speed.interfaces.routes import ROUTE, list_record_steps


def list_pair_cases(_round_number: int) -> Iterator[Steps]:
    """Yield the cases."""
    yield (Command("cluster status", "node", statuses=(0, 2)),)  # the pair has no virtual IP
    yield (Command("cluster versions --init", "1"),)
    yield list_record_steps("users", "new{}@" + LARGE_TENANT, {"password": "secret"})
    yield list_record_steps("routes", "0/1212{}", ROUTE)
    yield list_trunk_steps()
