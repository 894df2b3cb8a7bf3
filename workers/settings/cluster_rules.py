"""Cross-section validation of `[cluster]`, and the runtime settings derived from it."""

from __future__ import annotations

from collections.abc import Iterator
from ipaddress import ip_address

from proxy.cluster.settings import ClusterProtocolSettings, ClusterTimers
from proxy.errors import ConfigError
from proxy.limits import bounds
from proxy.storage.modes import SQL_ONLY
from workers.settings.cluster import (
    CLUSTER_URL_HINT,
    ClusterMembershipSettings,
    ClusterSettings,
    read_cluster_secret_key,
)
from workers.settings.replicated_data import (
    CLUSTER_CONTENTS_DIALOG_PROFILES,
    CLUSTER_CONTENTS_DIALOGS,
    CLUSTER_CONTENTS_LOCATION,
    CLUSTER_CONTENTS_SUBSCRIPTIONS,
)
from workers.settings.sections import Config
from workers.settings.value_types import Endpoint

SettingProblem = tuple[tuple[str, ...], str]


def clusters_sharing_profile_counts(config: Config) -> list[int]:
    """Return the ids of the clusters whose nodes exchange dialog profile counts.

    Clusters that replicate the dialogs themselves are excluded, because each node counts those
    locally.
    """
    contents = {item.id: config.replicated_data_kinds(item) for item in config.cluster.clusters}
    return [
        n
        for n, item in contents.items()
        if CLUSTER_CONTENTS_DIALOG_PROFILES in item and CLUSTER_CONTENTS_DIALOGS not in item
    ]


def gateway_quota_cluster_id(config: Config) -> int:
    """Return the id of the cluster whose nodes share each gateway's concurrent call limit among
    themselves, or 0 if there is none.

    A cluster that spans several sites is preferred.
    """
    clusters = config.cluster.clusters
    cluster_ids = [
        cluster.id for cluster in clusters if CLUSTER_CONTENTS_DIALOGS in config.replicated_data_kinds(cluster)
    ]
    return min(clusters_sharing_profile_counts(config) or cluster_ids, default=0)


def _max_record_lifetime_s(config: Config, contents: frozenset[str]) -> int:
    """Return the longest time, in seconds, that a replicated registration or dialog stays valid without an update.

    For that long, a peer that missed a record's deletion could replicate the record again. Dialogs
    count only if they are in `contents`, the kinds of data that the cluster replicates.
    """
    lifetimes = [config.max_registration_seconds]
    if CLUSTER_CONTENTS_DIALOGS in contents:
        lifetimes.append(config.dialog.default_timeout)
    return max(lifetimes)


def build_cluster_protocol_settings(
    config: Config, member: ClusterMembershipSettings, peers: tuple[int, ...]
) -> ClusterProtocolSettings:
    """Build the cluster protocol's settings, such as timers and sharing tags, for one cluster.

    Args:
        member: This node's configuration for that cluster.
        peers: The node IDs of the other nodes in that cluster.
    """
    cluster = config.cluster
    cluster_timers = ClusterTimers(
        heartbeat_interval_ms=cluster.beat_ms,
        peer_failure_timeout_ms=cluster.silence_ms,
        seed_node_snapshot_wait_ms=cluster.seed_fallback_interval * 1_000,
        resync_interval_ms=cluster.repair_seconds * 1_000,
        max_replicated_record_lifetime_s=_max_record_lifetime_s(config, config.replicated_data_kinds(member)),
    )
    return ClusterProtocolSettings(
        config.node.id,
        peers,
        cluster=member.id,
        is_seed_node=member.seed,
        tags=tuple(member.tags),
        timers=cluster_timers,
        allows_relay_via_peers=cluster.enable_rerouting,
        max_clock_lead_ms=cluster.max_clock_lead_seconds * 1_000,
    )


def find_cluster_config_errors(config: Config) -> list[SettingProblem]:
    """Return the cross-setting errors of `[cluster]` as (setting path, message) pairs."""
    cluster = config.cluster
    if not cluster.is_clustering_enabled:
        errors = [*_check_sharing_tags(config)]
        defaults = ClusterSettings.model_construct()
        # `seed` shows no intent to form a cluster, because the sample file of 1.4 sets it.
        if any(value != getattr(defaults, name) for name, value in cluster if name != "seed"):
            message = f"[cluster] needs bind, or node {config.node.id} in peers: {CLUSTER_URL_HINT}"
            errors.append((("cluster",), message))
        return errors
    return [
        *_check_node_cluster_settings(config),
        *_check_encryption_keys(cluster),
        *_check_clusters(config),
        *_check_sharing_tags(config),
    ]


def _check_sharing_tags(config: Config) -> Iterator[SettingProblem]:
    for section, tag in (("dialog", config.dialog.sharing_tag), ("location", config.location.sharing_tag)):
        if tag and tag not in config.cluster.sharing_tag_names:
            path = (section, "sharing_tag")
            yield path, f'[{section}] sharing_tag: [cluster] tags has no "{tag}"'


def find_cluster_config_warnings(config: Config) -> Iterator[str]:
    """Yield warnings about cluster settings that are valid but probably unintended."""
    if config.cluster.witness and not config.cluster.virtual_ips:
        yield "[cluster] witness has no effect, because no sharing tag has an address"


def _check_node_cluster_settings(config: Config) -> Iterator[SettingProblem]:
    cluster = config.cluster
    if config.node.secret is None:
        yield (
            ("cluster",),
            "[cluster] needs a [node] secret, the same on every node: without it a node cannot "
            "take over the calls of another",
        )
    if cluster.silence_ms < 3 * cluster.beat_ms:
        yield (
            ("cluster", "silence_ms"),
            f"[cluster] silence_ms must be at least three times beat_ms, {3 * cluster.beat_ms}",
        )
    if cluster.from_database and any(item.peers for item in cluster.clusters):
        path = ("cluster", "peers")
        yield path, "[cluster] has both peers and from_database: use only one of them"


def _check_encryption_keys(cluster: ClusterSettings) -> Iterator[SettingProblem]:
    if cluster.insecure:
        if cluster.key_file is not None or cluster.peer_keys or cluster.shared_key:
            path = ("cluster", "insecure")
            yield path, "[cluster] has both keys and insecure = true: use only one of them"
        if cluster.provisioned and cluster.bind and not ip_address(cluster.bind.host).is_loopback:
            path = ("cluster", "provisioned")
            yield (path, "[cluster] provisioned needs keys: user credentials would be sent unencrypted")
        return
    if cluster.key_file is None:
        yield (
            ("cluster",),
            "[cluster] needs key_file, created by `sipherd keygen`, or insecure = true, which "
            "lets anyone who can reach the port add and delete registrations",
        )
    else:
        try:
            read_cluster_secret_key(cluster.key_file)
        except ConfigError as error:
            yield ("cluster", "key_file"), f"[cluster] key_file {error.errors[0]}"
    if not cluster.shared_key:
        yield from _check_peer_keys(cluster)
    elif cluster.peer_keys:
        yield ("cluster", "peer_keys"), "[cluster] has both peer_keys and shared_key = true: use only one of them"


def _check_peer_keys(cluster: ClusterSettings) -> Iterator[SettingProblem]:
    node_ids = {node for item in cluster.clusters for node in item.peers}
    if missing := sorted(node_ids - set(cluster.peer_keys)):
        nodes = ", ".join(map(str, missing))
        yield ("cluster", "peer_keys"), f"[cluster] peer_keys lacks the public key of node {nodes}"
    unknown = sorted(set(cluster.peer_keys) - node_ids)
    if unknown and not cluster.from_database:
        nodes = ", ".join(map(str, unknown))
        yield (("cluster", "peer_keys"), f"[cluster] peer_keys has a key for node {nodes}, which is not a peer")
    if len(set(cluster.peer_keys.values())) < len(cluster.peer_keys):
        yield ("cluster", "peer_keys"), "[cluster] peer_keys gives two nodes the same key"


def _check_clusters(config: Config) -> Iterator[SettingProblem]:
    cluster = config.cluster
    if len(set(cluster.cluster_ids)) < len(cluster.cluster_ids):
        yield ("cluster", "further"), "[cluster] gives two clusters the same id"
    if len(set(cluster.sharing_tag_names)) < len(cluster.sharing_tag_names):
        yield ("cluster", "tags"), "[cluster] gives two sharing tags the same name"
    if len(cluster.sharing_tag_names) > bounds.MAX_SHARING_TAGS:
        yield ("cluster", "tags"), f"[cluster] has more than {bounds.MAX_SHARING_TAGS} sharing tags"
    urls: dict[int, Endpoint] = {}
    for index, member in enumerate(cluster.clusters, -1):
        name = f"[cluster] {member.id}:" if cluster.further else "[cluster]"
        path = ("cluster",) if member is cluster else ("cluster", "further", str(index))
        if not member.peers and not cluster.from_database:
            yield path, f"{name} needs peers, or from_database = true"
        for node, url in member.peers.items():
            if node == config.node.id:
                yield (
                    (*path, "peers"),
                    f"{name} peers lists node {node}, which is this node, at another address than bind",
                )
            elif url == cluster.bind:
                yield ((*path, "peers"), f"{name} peers: node {node} has the same address as this node")
            if urls.setdefault(node, url) != url:
                yield (*path, "peers"), f"{name} peers: node {node} has two addresses"
        if len(set(member.peers.values())) < len(member.peers):
            yield (*path, "peers"), f"{name} peers gives two nodes the same address"
        if len(member.peers) >= bounds.MAX_CLUSTER_NODES:
            yield ((*path, "peers"), f"{name} peers: at most {bounds.MAX_CLUSTER_NODES - 1} are allowed")
        yield from _check_data_can_be_replicated(config, member, name, (*path, "contents"))


def _check_data_can_be_replicated(
    config: Config, member: ClusterMembershipSettings, name: str, path: tuple[str, ...]
) -> Iterator[SettingProblem]:
    contents = member.contents or ()
    if CLUSTER_CONTENTS_LOCATION in contents and config.storage.mode == SQL_ONLY:
        yield (
            path,
            (f"{name} contents: with mode sql-only, registrations are only in the database and cannot be replicated"),
        )
    if config.registrar.match_call_id and CLUSTER_CONTENTS_LOCATION in config.replicated_data_kinds(member):
        message = "has location, but bindings cannot be replicated with [registrar] match_call_id"
        yield path, f"{name} contents {message}"
    for content in (CLUSTER_CONTENTS_DIALOGS, CLUSTER_CONTENTS_SUBSCRIPTIONS, CLUSTER_CONTENTS_DIALOG_PROFILES):
        if content in contents and not config.dialog.enabled:
            yield path, f"{name} contents has {content}, but [dialog] is not enabled"
