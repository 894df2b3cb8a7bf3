"""Brings providers from their start to the steady state of their day."""

from __future__ import annotations

import os
import resource
import sys
import time
from collections.abc import Callable, Sequence
from contextlib import ExitStack, suppress
from pathlib import Path
from typing import Final

from loadtests.comparison.rounds import LoadFailed
from loadtests.machine.isolation import enter_private_network
from loadtests.machine.namespaces import NamespacesNotPermitted
from loadtests.machine.processes import process_tree_pids
from loadtests.nodes.servers import wait_until
from loadtests.speed.ordinary_day.population import PING_INTERVAL_S, RING_S
from loadtests.speed.ordinary_day.providers import Provider

_SETTLING_S: Final = RING_S + PING_INTERVAL_S + 5  # until the ramp's calls are pinged and their transactions freed
_PREPARATION_TIMEOUT_S: Final = 600


def isolate_network() -> None:
    """Enter a private network namespace, and allow as many open files as possible."""
    if not enter_private_network():
        raise NamespacesNotPermitted("this test needs permission to create a network namespace")
    max_files = resource.getrlimit(resource.RLIMIT_NOFILE)[1]
    resource.setrlimit(resource.RLIMIT_NOFILE, (max_files, max_files))


def _wait_for_all_phones(providers: Sequence[Provider], state: str, count: Callable[[Provider], float]) -> None:
    for provider in providers:
        if not wait_until(lambda each=provider: count(each) >= each.traffic.phones, _PREPARATION_TIMEOUT_S, 2):
            raise LoadFailed(f"{provider.title}: {count(provider)} phones are {state}\n{provider.server.log[-2_000:]}")
    print(f"{time.strftime('%X')} all phones are {state}", file=sys.stderr)


def _confine_to_one_core(providers: Sequence[Provider]) -> None:
    """Run the servers on the first core, and their phones, databases and relays on the others."""
    first_core, *other_cores = sorted(os.sched_getaffinity(0))
    servers = {pid for provider in providers for pid in provider.list_pids()}
    for pid in {*process_tree_pids(os.getpid()), *servers}:
        for thread in Path(f"/proc/{pid}/task").glob("*"):
            with suppress(ProcessLookupError):
                os.sched_setaffinity(int(thread.name), [first_core] if pid in servers else other_cores)


def reach_steady_state(providers: Sequence[Provider], is_one_core: bool, cleanup: ExitStack) -> None:
    """Start the providers, and return once they have their steady number of calls."""
    for provider in providers:
        provider.start(cleanup)
    for provider in reversed(providers):  # Kamailio first, because it takes longest to store the bindings
        provider.start_phones(cleanup)
        _wait_for_all_phones([provider], "registered", lambda each: each.population.report()["registered"])
    _wait_for_all_phones(
        providers, "in the database", lambda x: x.count_location_rows() - x.binding_count + x.traffic.phones
    )
    for provider in providers:
        provider.population.start_calls()
    time.sleep(providers[0].traffic.ramp_s)
    if is_one_core:  # not earlier, because the ramp has a multiple of the measured call rate
        _confine_to_one_core(providers)
    time.sleep(_SETTLING_S)
