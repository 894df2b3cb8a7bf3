"""The size of a simulation run. Most runs are short and small, so that many can be run.

In a short run, protocol timers and fault durations are both scaled to a third.
"""

from __future__ import annotations

from dataclasses import dataclass
from random import Random

from proxy.cluster.settings import ClusterTimers

# Shorter than in a real cluster, so that every timeout occurs in a run.
FULL_RUN_TIMERS = ClusterTimers(
    heartbeat_interval_ms=250,
    peer_failure_timeout_ms=1_500,
    retransmit_timeout_ms=300,
    max_retransmit_timeout_ms=2_000,
    hello_retry_ms=300,
    snapshot_timeout_ms=1_500,
    resync_interval_ms=2_500,
    first_resync_delay_ms=900,
    seed_node_snapshot_wait_ms=1_200,
    changed_limit_counts_interval_ms=200,
    all_limit_counts_interval_ms=1_500,
    received_limit_count_ttl_ms=4_000,
    gateway_quota_report_interval_ms=600,
    gateway_quota_lease_ms=20_000,
    min_tombstone_age_s=6,
    max_replicated_record_lifetime_s=0,
)
FULL_SECOND_MS = 1_000
SHORT_SECOND_MS = 333


@dataclass(frozen=True)
class Shape:
    """The size parameters of a run, which are chosen first."""

    nodes: int
    second_ms: int  # simulated milliseconds per nominal second
    fault_phase_ms: int  # duration of the fault phase in nominal milliseconds
    min_faults: int
    max_faults: int

    def ms(self, milliseconds: float) -> int:
        """Scale a duration from a full-length run to this run."""
        return int(milliseconds * self.second_ms) // FULL_SECOND_MS

    @property
    def timers(self) -> ClusterTimers:
        """The protocol timers, scaled to this run."""
        if self.second_ms == FULL_SECOND_MS:
            return FULL_RUN_TIMERS
        times = {
            name: self.ms(getattr(FULL_RUN_TIMERS, name)) for name in ClusterTimers.__slots__ if not name.endswith("_s")
        }
        # Remove tombstones as soon as every node has them, as in a nearly full table.
        return ClusterTimers(**times, min_tombstone_age_s=0, max_replicated_record_lifetime_s=0)


def choose_shape(rng: Random) -> Shape:
    """Choose the size of one run at random."""
    size = rng.random()
    if size < 0.60:
        return Shape(rng.choice((2, 2, 2, 3)), SHORT_SECOND_MS, 3_000, 1, 5)
    if size < 0.82:
        return Shape(rng.choice((2, 2, 3)), SHORT_SECOND_MS, 5_000, 1, 6)
    if size < 0.96:
        return Shape(rng.choice((2, 3, 3)), SHORT_SECOND_MS, 9_000, 2, 10)
    return Shape(rng.choice((2, 3, 4)), FULL_SECOND_MS, 9_000, 2, 14)
