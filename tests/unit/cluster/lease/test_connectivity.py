"""Any response is enough for a node to count as connected."""

import pytest

from proxy.cluster.lease.connectivity import Connectivity, Reach


def probe(connectivity, times, responses):
    for now in times:
        connectivity.on_round_sent(now)
        for kind in responses:
            connectivity.on_response(kind, now)
        connectivity.update(now)


@pytest.mark.parametrize(("responses", "is_lost"), [([Reach.LINK], False), ([Reach.ROUND_TRIP], False), ([], True)])
def test_round_trip_makes_up_for_a_router_that_stops_responding_to_arp(responses, is_lost):
    connectivity = Connectivity(Reach.ROUND_TRIP, 0)
    probe(connectivity, range(0, 8_000, 1_000), [Reach.LINK])
    connectivity.accept_silence(8_000)
    assert connectivity.expected is Reach.LINK
    for now in range(8_000, 10_000, 125):
        probe(connectivity, [now], responses)
    assert (connectivity.lost_at >= 8_000) == is_lost
    assert connectivity.is_confirmed_since(9_000) != is_lost
