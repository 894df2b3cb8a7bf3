"""Configuration of one cluster: node ID, peers, replicated tables and protocol timers."""

from __future__ import annotations

import hmac
from dataclasses import dataclass, field

from proxy.limits import bounds

MARK_BYTES = 16
_MARK_LABEL = b"sipherd: which secret a node has"


@dataclass(frozen=True, slots=True)
class Pace:
    """Cluster protocol timers, in milliseconds unless the name ends in `_s`."""

    beat: int = 250  # heartbeat interval
    silence: int = 1_500  # a node is down after this time without a heartbeat
    hello: int = 500  # retry interval for requests
    resend: int = 400  # initial retransmission timeout
    resend_most: int = 2_000  # maximum retransmission timeout; it doubles each time
    sync_silence: int = 5_000  # a snapshot is aborted after this time without progress
    repair: int = 30_000  # interval between comparisons with a peer whose digests differ
    repair_soon: int = 5_000  # delay of the first comparison after a link recovers
    seed_wait: int = 5_000  # how long a seed waits for a donor (seed_fallback_interval)
    counts: int = 200  # interval for sending changed counts (repl_prof_update)
    counts_refresh: int = 5_000  # interval for sending all counts
    counts_expire: int = 10_000  # lifetime of a peer's count without a refresh (repl_prof_timeout)
    places_refresh: int = 1_000  # interval between full gateway quota reports
    # How long an unreachable node keeps its quotas. Exceeds the lifetime of a call whose 200 gets
    # no ACK.
    lease: int = 40_000
    grace_s: int = 5  # a replica is kept this long after expiry, plus twice the clock offset
    tombstone_least_s: int = 600  # minimum lifetime of a tombstone
    longest_life_s: int = 7_200  # maximum lifetime of a record without an update; 0 = unlimited


@dataclass(frozen=True, slots=True)
class Settings:
    """This node's settings for one cluster."""

    node: int
    peers: tuple[int, ...] = ()
    tables: tuple[int, ...] = ()
    later: tuple[int, ...] = ()  # tables that earlier versions do not support
    cluster: int = 1
    seed: bool = False
    tags: tuple[str, ...] = ()
    pace: Pace = field(default_factory=Pace)
    # relay through a third node if the direct link is down (enable_rerouting)
    rerouting: bool = True
    max_lead_ms: int = 60_000  # how far a peer's clock may be ahead
    window: int = 32  # maximum DATA frames in flight per peer
    snapshot_window: int = 16  # maximum snapshot frames in flight; live changes have priority
    backlog: int = bounds.BACKLOG_NOTES
    mark: bytes = b""  # result of `secret_mark`; if empty, the peers' secrets are not checked
    names: dict[int, str] = field(default_factory=dict)  # table names shown by clusterer_list_cap

    @property
    def shared(self) -> tuple[int, ...]:
        """The IDs of all replicated tables, including the optional ones."""
        return tuple(sorted((*self.tables, *self.later)))

    def mistakes(self) -> list[str]:
        """Validate the settings and return one message per error."""
        wrong = []
        if not all(0 < node <= bounds.NODE_ID for node in (self.node, *self.peers)):
            wrong.append(f"cluster {self.cluster}: a node id is from 1 to {bounds.NODE_ID}")
        if self.node in self.peers:
            wrong.append(f"cluster {self.cluster}: node {self.node} is its own peer")
        if len(set(self.peers)) < len(self.peers) or len(self.peers) >= bounds.CLUSTER_NODES:
            wrong.append(
                f"cluster {self.cluster}: at most {bounds.CLUSTER_NODES - 1} peers, each once"
            )
        if len(self.tags) > bounds.CLUSTER_TAGS:
            wrong.append(f"cluster {self.cluster}: more than {bounds.CLUSTER_TAGS} sharing tags")
        if any(not 0 < len(tag.encode()) <= bounds.TAG_NAME_BYTES for tag in self.tags):
            wrong.append(f"cluster {self.cluster}: a sharing tag's name is too long or empty")
        return wrong


def secret_mark(secret: bytes, cluster: int) -> bytes:
    """Return a fingerprint that lets nodes compare their secrets without revealing them."""
    told = _MARK_LABEL + cluster.to_bytes(2, "little")
    return hmac.digest(secret, told, "sha256")[:MARK_BYTES]
