"""What call logic may conclude, by what the node has observed."""

import pytest

from proxy.cluster.verdict import Situation, VerdictTracker
from proxy.shm.shared_cluster_state import SharedClusterState
from proxy.shm.verdicts import PublishedVerdict, Verdict, read_verdict, write_verdict

NORMAL = Situation(
    is_active=True, is_connected=True, reaches_peer=True, is_waiting_for_peer=False, shares_address=False
)
ALONE = NORMAL._replace(reaches_peer=False, is_waiting_for_peer=True)


def follow(situation, evidence):
    """Return the initials of the verdicts, one per second. `evidence` has an "e" for each second with some."""
    tracker = VerdictTracker(0)
    assert tracker.update(0, NORMAL) is Verdict.SOLE
    initials = ""
    for second, mark in enumerate(evidence, 1):
        if mark == "e":
            tracker.on_evidence(second * 1_000)
        initials += {Verdict.STANDBY: "-"}.get(verdict := tracker.update(second * 1_000, situation), verdict.name[0])
    return initials, tracker.serving_since


@pytest.mark.parametrize(
    ("situation", "evidence", "verdicts", "serving_since"),
    [
        (NORMAL, "......", "SSSSSS", 0),
        (NORMAL._replace(is_active=False), "ee", "--", 2_000),
        (NORMAL._replace(is_connected=False), "ee", "II", 2_000),
        (ALONE, ".eeeee", "ISSSSS", 0),  # the standby has died
        (ALONE, "e.....", "SSSIII", 6_000),  # the peer has taken the traffic over
        (ALONE, "eeee...e", "SSSSSSCS", 7_000),  # the router alternates, or there is little traffic
        (ALONE._replace(shares_address=True), "eeee", "CCCC", 4_000),
        (ALONE._replace(is_waiting_for_peer=False), "....", "SSSS", 0),  # it has shut down, or the wait is over
    ],
)
def test_verdict_follows_the_evidence(situation, evidence, verdicts, serving_since):
    assert follow(situation, evidence) == (verdicts, serving_since)


def test_each_tag_has_its_verdict_and_an_unknown_tag_has_that_of_the_node():
    state = SharedClusterState.create(None, 1, ["a", "b"])
    written = {"": PublishedVerdict(Verdict.ISOLATED, 1), "b": PublishedVerdict(Verdict.STANDBY, 1_800_000_000_000)}
    for tag, verdict in written.items():
        write_verdict(state, tag, verdict)
    expected = [written[""], PublishedVerdict(), written["b"], written[""]]
    assert [read_verdict(state, tag) for tag in (b"", b"a", b"b", b"other")] == expected
