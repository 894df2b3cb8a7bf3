"""A worker neither receives nor sends on a virtual IP without its lease."""

from collections import Counter

import pytest

from proxy.limits.counters import DATAGRAMS_DROPPED_WITHOUT_LEASE, DATAGRAMS_HELD_WITHOUT_LEASE
from proxy.shm.process_table import ProcessTable
from proxy.shm.shared_cluster_state import SharedClusterState
from proxy.sip.address import parse_address
from workers.runtime.lease_wait import wait_for_lease_after_pauses
from workers.udp.lease_fence import LeaseFence

VIRTUAL, OWN = 0, 1  # listeners
PHONE, THIS_MACHINE = (parse_address(host, 5060).sockaddr for host in (b"198.51.100.1", b"192.0.2.10"))


@pytest.fixture
def state():
    return SharedClusterState.create(None, 1, ["vip"])


@pytest.fixture
def counters():
    return ProcessTable.create(None, 1, DATAGRAMS_HELD_WITHOUT_LEASE + 1).counters(0)


@pytest.fixture
def fence(state, counters):
    fence = LeaseFence(state, {VIRTUAL: b"vip"}, counters, lambda: None, lambda: {b"192.0.2.10"})
    fence.follow_sharing_tags()
    return fence


def test_datagrams_that_precede_the_lease_are_held_for_a_moment(state, fence, counters):
    early, late, other = (VIRTUAL, PHONE, 0, b"early"), (VIRTUAL, PHONE, 0, b"late"), (OWN, PHONE, 0, b"other")
    assert fence.filter_received([early, other], 10.0) == [other]
    assert fence.filter_received([late] * 1_002, 11.0) == []
    state.set_sharing_tag_state(b"vip", 1, True)
    fence.follow_sharing_tags()
    assert Counter(fence.filter_received([other], 12.0)) == {late: 999, other: 1}
    assert (counters.get(DATAGRAMS_DROPPED_WITHOUT_LEASE), fence.is_restricting) == (4, False)
    assert counters.get(DATAGRAMS_HELD_WITHOUT_LEASE) == 1_000


def test_datagram_from_this_machine_is_held_but_is_no_sign_of_phones(state, fence, counters):
    probe = VIRTUAL, THIS_MACHINE, 0, b"probe"
    assert fence.filter_received([probe], 10.0) == []
    state.set_sharing_tag_state(b"vip", 1, True)
    fence.follow_sharing_tags()
    assert (fence.filter_received([], 10.1), counters.get(DATAGRAMS_HELD_WITHOUT_LEASE)) == ([probe], 0)


def test_sending_fails_without_the_lease(fence):
    fenced, free, failed = (b"a", b"", VIRTUAL), (b"b", b"", OWN), []
    assert (fence.filter_outgoing([fenced, free], failed), failed) == ([free], [fenced])


@pytest.mark.parametrize(
    ("deadline_ms", "times", "expected"),
    [
        (100_600, [100, 100.5, 101, 101.5], [100, 100.5, 101, 101.5]),  # only the clusterer has stopped
        (100_600, [100, 102, 102.02], [100]),  # the machine has paused
        (102_600, [100, 102], [100, 102]),  # the clusterer has confirmed the lease since
        (0, [100, 102], [100, 102]),  # a standby
        (100_600, [100, *(102 + step / 2 for step in range(9))], [100, 106]),  # the clusterer does not return
    ],
)
def test_periodic_loop_waits_for_the_lease_only_after_its_own_pause(state, deadline_ms, times, expected):
    ticks = []
    state.set_lease_deadline_ms(deadline_ms)
    tick = wait_for_lease_after_pauses(state, lambda now, _: ticks.append(now) or 500)
    for now in times:
        tick(now, 0)
    assert ticks == expected
