"""The seeds of the simulations that fail for a known cause. Each is a strict expected failure."""

from __future__ import annotations

from typing import NamedTuple


class KnownFailure(NamedTuple):
    """Seeds that fail for one cause."""

    violation_count_by_seed: dict[int, int]
    simulation: str  # its package in tests.simulation, and its options
    violation: str  # a part of one of the ledger's messages
    cause: str
    control: str = ""  # the option that removes the mechanism; a seed of the ordinary pair must fail with it too


KNOWN_FAILURES = (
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
        {350712: 2},
        "nodes",
        "never connected to the target",
        "an anycast node is cut off just after the INVITE of a transfer, which its peer does not continue",
    ),
    KnownFailure(
        {14000139: 1},
        "nodes --corrupt --faults=unplug,flap,split,stranded --layout=anycast",
        "the call was answered",
        "an anycast node loses its traffic seconds after its peer, and times out a transfer whose 2xx goes to the peer",
    ),
    KnownFailure(
        {14000137: 1},
        "nodes --corrupt --faults=unplug,flap,split,stranded,kill --layout=anycast",
        "the BYE of the caller got 500",
        "a flapping link loses an anycast peer's ping, 0.2 s before the BYE; the next ping hangs the callee up",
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
        "the callee has the o= address of a failed node's unreplicated INVITE; without moves, the call stays silent",
        control="--no-moves",
    ),
    KnownFailure(
        {9001074: 1},
        "nodes",
        "answered by box",
        "in anycast, voicemail answers instead of a registered phone, which resembles seed 321691",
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
