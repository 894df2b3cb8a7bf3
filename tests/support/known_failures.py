"""The seeds of the simulations that fail for a known cause. Each is a strict expected failure."""

from __future__ import annotations

from typing import NamedTuple


class KnownFailure(NamedTuple):
    """Seeds that fail for one cause."""

    violation_count_by_seed: dict[int, int]
    simulation: str  # its package in tests.simulation, and its options
    violation: str  # a part of one of the ledger's messages
    cause: str


KNOWN_FAILURES = (
    KnownFailure(
        {311064: 2, 361739: 1},
        "nodes --faults=links",
        "no node serves",
        "under packet loss, keepalived takes the address from the standby before that has the lease",
    ),
    KnownFailure(
        {361302: 1},
        "nodes --faults=links",
        "no node serves",
        "under packet loss, the standby gets the address 2.5 s after the holder has lost it",
    ),
    KnownFailure(
        {350244: 1, 351723: 1},
        "nodes",
        "ring timeout wrong",
        "after a split, the replaced holder has the address, but leaves the lease to its peer for 5 s",
    ),
    KnownFailure(
        {360727: 1},
        "nodes --faults=links",
        "the standby has taken over",
        "the switch returns during a trial of each node, and the standby's gets the first response",
    ),
    KnownFailure(
        {340232: 1, 360542: 1, 361324: 1, 900014: 1, 9000656: 1, 9001007: 1, 9100221: 1, 9100465: 1},
        "nodes --faults=links",
        "silent",
        "a party whose own re-INVITE was lost rejects the move with 491, which waits for its retransmission",
    ),
    KnownFailure(
        {121397871015: 1, 121397871062: 1},
        "nodes --corrupt --faults=links",
        "silent",
        "as in seed 340232, a party whose own re-INVITE was lost rejects the move with 491",
    ),
    KnownFailure(
        {321691: 1},
        "nodes",
        "answered by box",
        "an anycast node whose clusterer has just restarted does not wait for a binding that its peer has accepted",
    ),
    KnownFailure(
        {159360879121: 1},
        "nodes --corrupt",
        "the caller got 200 instead of 487",
        "as in seed 321691, voicemail answers instead of a phone that has just registered",
    ),
    KnownFailure(
        {236004892086: 1},
        "nodes --corrupt",
        "left ringing",
        "the link between anycast nodes flaps, and each CANCEL reaches the node without the call while it is down",
    ),
    KnownFailure(
        {350712: 2},
        "nodes",
        "never connected to the target",
        "an anycast node is cut off just after the INVITE of a transfer, which its peer does not continue",
    ),
    KnownFailure(
        {7000138: 1, 7000300: 1, 9000638: 1},
        "nodes --faults=links",
        "no node serves",
        "under packet loss on the active node, no node serves for about three seconds; the cause is not traced",
    ),
    KnownFailure(
        {9100670: 2},
        "nodes --faults=links",
        "the holder has lost the virtual IP",
        "packet loss on the standby moves the address, and a call is silent meanwhile",
    ),
    KnownFailure(
        {7000291: 1},
        "nodes --faults=links",
        "silent",
        "a call is silent for 1.4 s after the active node has stopped receiving; the cause is not traced",
    ),
    KnownFailure(
        {7000687: 1},
        "nodes --faults=links",
        "another request had this branch",
        "the new holder forwards a retransmitted BYE with a raised CSeq, but with the branch that its peer has used",
    ),
    KnownFailure(
        {7000880: 1},
        "nodes",
        "ring timeout wrong",
        "after a split, voicemail is called 6 s late, which resembles seed 350244",
    ),
    KnownFailure(
        {7001062: 4},
        "nodes",
        "the callee never got a BYE",
        "an anycast split heals while a transfer's target answers, and nothing ends that call when the transfer fails",
    ),
    KnownFailure(
        {8000102: 1},
        "nodes --faults=links",
        "the standby has taken over",
        "the standby takes over after a switch has rebooted, which resembles seed 360727",
    ),
    KnownFailure(
        {8001131: 1, 9100449: 1},
        "billing --replays",
        "but its CDR says",
        "a carrier's BYE without Route fits two calls with the same identifiers, so one ends inferred at its last ping",
    ),
    KnownFailure(
        {7000814: 1},
        "nodes --faults=links",
        "starts another session",
        "a node repeats its peer's unreplicated INVITE with its own relay's address in the o= line",
    ),
    KnownFailure(
        {9000380: 1},
        "nodes",
        "ring timeout wrong",
        "the address moves after a node's clock was stepped, and the ring timeout shifts by the difference",
    ),
    KnownFailure(
        {9001074: 1},
        "nodes",
        "answered by box",
        "in anycast, voicemail answers instead of a registered phone, which resembles seed 321691",
    ),
    KnownFailure(
        {9000510: 1},
        "nodes",
        "the BYE of the caller got 481",
        "in anycast with flapping routes, the BYE of a transferred call is rejected; the cause is not traced",
    ),
    KnownFailure(
        {9100972: 1},
        "nodes --faults=relays",
        "a re-INVITE got 500",
        "the only relay stalls for longer than the offer of a re-INVITE waits for it",
    ),
    KnownFailure(
        {9101101: 6},
        "nodes --faults=relays",
        "not anchored",
        "the only relay stalls, so the answer to a re-INVITE is forwarded unchanged until the call is anchored again",
    ),
    KnownFailure(
        {9000793: 1},
        "nodes --faults=relays",
        "silent",
        "the relay restarts between the answer of a transfer's target and the re-INVITE of the transferee",
    ),
    KnownFailure(
        {189889057008: 1},
        "billing --whole-nodes",
        "the merge drops",
        "a caller repeats a rejected INVITE after its ACK, which adds an inferred CDR of 0 s that the merge removes",
    ),
)


def is_known_failure(seed: int, simulation: str, violations: list[str]) -> bool:
    """Return True if the seed is listed for this simulation, with one of these violations and with their number."""
    return any(
        known.simulation == simulation
        and known.violation_count_by_seed.get(seed) == len(violations)
        and any(known.violation in violation for violation in violations)
        for known in KNOWN_FAILURES
    )
