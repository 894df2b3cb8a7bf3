"""An impaired node hands over to a healthier peer, but some node always keeps the virtual IP."""

from __future__ import annotations

from itertools import product

import pytest

from workers.clusterer.handover import (
    FAILOVER_DELAY_MS,
    FAILOVER_RETRY_DELAY_MS,
    PEER_TAKEOVER_TIMEOUT_MS,
    FailoverDecider,
)
from workers.runtime.health_problems import HealthProblemSeverity

NONE, PARTIAL, TOTAL, STOPPING = HealthProblemSeverity


def settle(own: HealthProblemSeverity, peer: HealthProblemSeverity) -> int:
    decision = FailoverDecider()
    assert decision.choose_failover_target_node(own, {2: peer}, False, 0) == 0
    return decision.choose_failover_target_node(own, {2: peer}, False, FAILOVER_DELAY_MS)


def test_only_a_serving_node_with_a_healthier_peer_hands_over():
    handing_over = {pair for pair in product(HealthProblemSeverity, repeat=2) if settle(*pair)}
    assert handing_over == {(PARTIAL, NONE), (TOTAL, NONE), (TOTAL, PARTIAL)}


@pytest.mark.parametrize("peers", [{}, {2: PARTIAL}, {2: STOPPING}])
def test_node_serves_again_at_once_when_its_peer_fails(peers):
    decision = FailoverDecider()
    decision.choose_failover_target_node(PARTIAL, {2: NONE}, True, 0)
    assert decision.choose_failover_target_node(PARTIAL, {2: NONE}, True, 60_000) == 2
    assert decision.choose_failover_target_node(PARTIAL, peers, False, 60_001) == 0


def test_handover_that_no_peer_accepts_is_withdrawn_and_retried_later():
    decision = FailoverDecider()
    gave_up_at = FAILOVER_DELAY_MS + PEER_TAKEOVER_TIMEOUT_MS
    times = range(0, gave_up_at + FAILOVER_RETRY_DELAY_MS + 1, 1_000)
    handing_over = [now for now in times if decision.choose_failover_target_node(TOTAL, {2: NONE}, False, now)]
    assert handing_over == [*range(FAILOVER_DELAY_MS, gave_up_at, 1_000), gave_up_at + FAILOVER_RETRY_DELAY_MS]


def test_without_a_virtual_ip_the_handover_lasts():
    decision = FailoverDecider()
    decision.choose_failover_target_node(TOTAL, {2: PARTIAL, 3: NONE}, None, 0)
    assert decision.choose_failover_target_node(TOTAL, {2: PARTIAL, 3: NONE}, None, FAILOVER_RETRY_DELAY_MS // 2) == 3
