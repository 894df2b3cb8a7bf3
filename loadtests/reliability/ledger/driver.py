"""Places calls through a pair while faults are injected, and checks what the pair has recorded."""

from __future__ import annotations

import random
import time
from collections.abc import Callable, Iterable, Iterator
from concurrent.futures import ThreadPoolExecutor
from typing import Final

from loadtests.nodes.servers import Sipherd
from loadtests.reliability.ledger import audit, setup
from loadtests.reliability.ledger.network import UserAgentEventLoop
from loadtests.reliability.ledger.pair import ActiveStandbyPair
from loadtests.reliability.ledger.traffic import Call
from loadtests.reliability.ledger.violations import Excuse, excuse_split_brain, excuse_unreplicated_change

MAX_REPLICATION_LAG_S: Final = 0.2  # on a busy machine, replication can lag this much
MEDIA_RECOVERY_S: Final = 5.0  # includes one retry of a re-INVITE after glare
# After the last fault. A call whose final response was lost in an outage rings until timer C, also on a single node.
_CALL_DRAIN_TIMEOUT_S: Final = 220.0
_AUDIT_INTERVAL_S: Final = 2.0


def find_leftover_call_state(nodes: Iterable[Sipherd]) -> Iterator[str]:
    """Yield the dialogs and call counts that the nodes still have."""
    for node in nodes:
        for dialog in node.ctl("dlg_list")["Dialogs"]:
            if dialog["state"] < 5:
                yield f"stuck dialog: {dialog['callid']} on node {node.directory.name}"
        counts = {gateway["name"]: gateway["calls"] for gateway in node.ctl("gateway_list")["Gateways"]}
        for gateway in node.ctl("profile_get_values", profile="caller"):
            counts[gateway["value"]] = gateway["count"]
        for name, calls in counts.items():
            if calls:
                yield f"stuck count: {calls} for {name} on node {node.directory.name}"


def audit_calls(
    network: UserAgentEventLoop, pair: ActiveStandbyPair, more_excuses: Iterable[Excuse] = ()
) -> audit.AuditResult:
    """Compare the calls that the user agents observed with the CDR files of both nodes."""

    def was_unreplicated(call: Call) -> bool:
        times = [timestamp for timestamp, _ in network.message_log_by_call[call]]
        return any(
            abs(timestamp - cut) <= MAX_REPLICATION_LAG_S
            for cut in pair.replication_outage_start_times
            for timestamp in times
        )

    def was_in_split_brain(call: Call) -> bool:
        last_at = max((timestamp for timestamp, _ in network.message_log_by_call[call]), default=call.began_at)
        return any(call.began_at <= end and start <= last_at for start, end in pair.split_brain_periods)

    files = [path for node in pair.nodes for path in node.directory.glob(f"{setup.CDR_FILE}*")]
    recoveries = [(lost_at, lost_at + MEDIA_RECOVERY_S) for lost_at in pair.relay_loss_times]
    excuses = excuse_unreplicated_change(was_unreplicated), excuse_split_brain(was_in_split_brain), *more_excuses
    return audit.audit_traffic(network.traffic, audit.read_cdrs(files), excuses, recoveries)


def place_calls(
    network: UserAgentEventLoop,
    pair: ActiveStandbyPair,
    rate: float,
    rng: random.Random,
    inject_faults: Callable[[], object],
) -> None:
    """Place calls until `inject_faults` returns. Then wait until they have ended and their CDRs are written."""

    def place_call() -> None:
        if not faults.done():
            network.traffic.start_call()
            network.scheduler.call_later(rng.expovariate(rate), place_call)

    def is_finished() -> bool:
        if not all(call.has_ended for call in network.traffic.calls.values()):
            return False
        return not audit_calls(network, pair).is_any_cdr_missing and not any(find_leftover_call_state(pair.nodes))

    with ThreadPoolExecutor(1) as thread:
        faults = thread.submit(inject_faults)
        place_call()
        network.run_until(faults.done)
    faults.result()
    deadline = time.monotonic() + _CALL_DRAIN_TIMEOUT_S
    while time.monotonic() < deadline and not is_finished():
        network.run_until(lambda: False, _AUDIT_INTERVAL_S)
