"""Configuration of one cluster: node ID, peers, replicated tables and protocol timers."""

from __future__ import annotations

import hmac
from dataclasses import dataclass, field

from proxy.limits import bounds

SECRET_FINGERPRINT_BYTES = 16
_SECRET_FINGERPRINT_HMAC_LABEL = b"sipherd: which secret a node has"


@dataclass(frozen=True, slots=True)
class ClusterTimers:
    """Cluster protocol timers, in milliseconds unless the name ends in `_s`."""

    heartbeat_interval_ms: int = 250
    peer_failure_timeout_ms: int = 1_500  # a node is down after this time without a heartbeat
    hello_retry_ms: int = 500  # retry interval for requests
    retransmit_timeout_ms: int = 400  # initial retransmission timeout
    max_retransmit_timeout_ms: int = 2_000  # maximum retransmission timeout; it doubles each time
    snapshot_timeout_ms: int = 5_000  # a snapshot is aborted after this time without progress
    # interval between comparisons with a peer whose checksums differ
    resync_interval_ms: int = 30_000
    first_resync_delay_ms: int = 5_000  # delay of the first comparison after a link recovers
    # how long a seed node waits for a peer's snapshot (seed_fallback_interval)
    seed_node_snapshot_wait_ms: int = 5_000
    # interval for sending changed counts (repl_prof_update)
    changed_limit_counts_interval_ms: int = 200
    all_limit_counts_interval_ms: int = 5_000  # interval for sending all counts
    # lifetime of a peer's count without a refresh (repl_prof_timeout)
    received_limit_count_ttl_ms: int = 10_000
    gateway_quota_report_interval_ms: int = 1_000  # interval between full gateway quota reports
    # How long an unreachable node keeps its quotas. Exceeds the lifetime of a call whose 200 gets
    # no ACK.
    gateway_quota_lease_ms: int = 40_000
    # a replica is kept this long after expiry, plus twice the clock offset
    replica_expiry_grace_s: int = 5
    min_tombstone_age_s: int = 600  # minimum lifetime of a tombstone
    # maximum lifetime of a record without an update; 0 = unlimited
    max_replicated_record_lifetime_s: int = 7_200


@dataclass(frozen=True, slots=True)
class ClusterProtocolSettings:
    """This node's settings for one cluster."""

    node: int
    peers: tuple[int, ...] = ()
    tables: tuple[int, ...] = ()
    optional_tables: tuple[int, ...] = ()  # tables that a peer need not have
    cluster: int = 1
    is_seed_node: bool = False
    tags: tuple[str, ...] = ()
    timers: ClusterTimers = field(default_factory=ClusterTimers)
    # relay through a third node if the direct link is down (enable_rerouting)
    allows_relay_via_peers: bool = True
    max_clock_lead_ms: int = 60_000  # how far a peer's clock may be ahead
    send_window_frames: int = 32  # maximum DATA frames in flight per peer
    # maximum snapshot frames in flight; live changes have priority
    snapshot_window_frames: int = 16
    backlog_capacity: int = bounds.MAX_REPLICATION_BACKLOG_CHANGES
    secret_fingerprint: bytes = bytes(SECRET_FINGERPRINT_BYTES)  # result of `make_secret_fingerprint`
    # table names shown by clusterer_list_cap
    table_names: dict[int, str] = field(default_factory=dict)

    @property
    def all_replicated_table_ids(self) -> tuple[int, ...]:
        """The IDs of all replicated tables, including the optional ones."""
        return tuple(sorted((*self.tables, *self.optional_tables)))

    def validate(self) -> list[str]:
        """Validate the settings and return one message per error."""
        errors = []
        if not all(0 < node <= bounds.MAX_NODE_ID for node in (self.node, *self.peers)):
            errors.append(f"cluster {self.cluster}: a node id is from 1 to {bounds.MAX_NODE_ID}")
        if self.node in self.peers:
            errors.append(f"cluster {self.cluster}: node {self.node} is its own peer")
        if len(set(self.peers)) < len(self.peers) or len(self.peers) >= bounds.MAX_CLUSTER_NODES:
            errors.append(f"cluster {self.cluster}: at most {bounds.MAX_CLUSTER_NODES - 1} peers, each once")
        if len(self.tags) > bounds.MAX_SHARING_TAGS:
            errors.append(f"cluster {self.cluster}: more than {bounds.MAX_SHARING_TAGS} sharing tags")
        if any(not 0 < len(tag.encode()) <= bounds.MAX_SHARING_TAG_BYTES for tag in self.tags):
            errors.append(f"cluster {self.cluster}: a sharing tag's name is too long or empty")
        return errors


def make_secret_fingerprint(secret: bytes, cluster: int) -> bytes:
    """Return a fingerprint that lets nodes compare their secrets without revealing them."""
    label = _SECRET_FINGERPRINT_HMAC_LABEL + cluster.to_bytes(2, "little")
    return hmac.digest(secret, label, "sha256")[:SECRET_FINGERPRINT_BYTES]
