"""The `[cluster]` section: peers, replicated contents, sharing tags and keys."""

import ipaddress
import stat
from pathlib import Path
from typing import Annotated, Final, Self

from pydantic import AfterValidator, BeforeValidator, Field, StrictBool, StrictStr, model_validator

from proxy.cluster.settings import ClusterTimers
from proxy.errors import ConfigError
from proxy.limits import bounds
from proxy.storage.provisioned import ADDED_TABLE_MARK, DEFAULT_REPLICATED_TABLES
from workers.settings.declaration import RELOADABLE, SettingUnitAnnotation
from workers.settings.host_values import expand_variables, is_host_name
from workers.settings.replicated_data import REPLICATED_DATA_KINDS
from workers.settings.text_files import read_text
from workers.settings.value_types import (
    Endpoint,
    FilePath,
    Milliseconds,
    ProbeHost,
    RedisUrl,
    SettingsSection,
    WholeNumber,
    WholeSeconds,
    parse_endpoint,
    parse_local_endpoint,
    parse_remote_endpoint,
)

CLUSTER_PORT: Final = 5555
_Z85_ALPHABET: Final = "0123456789abcdefghijklmnopqrstuvwxyzABCDEFGHIJKLMNOPQRSTUVWXYZ.-:+=^!/*?&<>()[]{}@%$#"
_Z85_KEY_LENGTH: Final = 40
# the last two appear in the OpenSIPS `clusterer` table
_CLUSTER_URL_SCHEMES: Final = ("tcp://", "bin:", "bins:")
CLUSTER_URL_HINT: Final = f'write "tcp://192.0.2.1:{CLUSTER_PORT}"'

DEFAULT_CLUSTER_TIMERS: Final = ClusterTimers()
_REPLICATED_DATA_NAMES: Final = tuple(each.name for each in REPLICATED_DATA_KINDS)


def parse_cluster_url(value: object) -> Endpoint:
    """Parse the URL of a cluster node into its address and port. Raise ValueError if it is invalid.

    Port 65535 is rejected, because a node also uses the next higher port for heartbeats.
    """
    if isinstance(value, Endpoint):
        return value
    text = value if isinstance(value, str) else ""
    scheme = next((item for item in _CLUSTER_URL_SCHEMES if text.startswith(item)), None)
    if scheme is None:
        raise ValueError(f"is not a valid node URL: {CLUSTER_URL_HINT}")
    endpoint = parse_remote_endpoint(text.removeprefix(scheme).removeprefix("//"), CLUSTER_PORT)
    if not is_host_name(endpoint.host) and ipaddress.ip_address(endpoint.host).is_unspecified:
        raise ValueError("is a wildcard address: use a permanent address of this node")
    if endpoint.port == 65_535:
        raise ValueError("uses port 65535, but heartbeats need the next port")
    return endpoint


def _parse_config_url(value: object) -> Endpoint:
    if isinstance(value := expand_variables(value), str) and not value.startswith("tcp://"):
        raise ValueError(f"is not a tcp URL: {CLUSTER_URL_HINT}")
    return parse_cluster_url(value)


def _parse_bind_url(value: object) -> Endpoint:
    if isinstance(value := expand_variables(value), str) and value.startswith("tcp://"):
        value = f"tcp://{parse_local_endpoint(value.removeprefix('tcp://'), CLUSTER_PORT)}"
    return _parse_config_url(value)


def is_zeromq_curve_key(text: str) -> bool:
    """Return True if the text is a CURVE key: 32 bytes in Z85 encoding."""
    if len(text) != _Z85_KEY_LENGTH or not set(text) <= set(_Z85_ALPHABET):
        return False
    groups = (text[offset : offset + 5] for offset in range(0, _Z85_KEY_LENGTH, 5))
    return all(_decode_z85_group(group) < 2**32 for group in groups)


def _decode_z85_group(group: str) -> int:
    value = 0
    for character in group:
        value = value * 85 + _Z85_ALPHABET.index(character)
    return value


def _validate_public_key(value: str) -> str:
    if not is_zeromq_curve_key(value):
        raise ValueError("is not a public key: `sipherd keygen` prints one of 40 characters")
    return value


def _parse_node_id(value: object) -> int:
    number = int(value) if isinstance(value, str) and value.isdecimal() else value
    if isinstance(number, bool) or not isinstance(number, int) or not 0 < number <= bounds.MAX_NODE_ID:
        raise ValueError(f"is not a valid node ID: use 1 to {bounds.MAX_NODE_ID}")
    return number


def _validate_replicated_data_name(value: str) -> str:
    if value not in _REPLICATED_DATA_NAMES:
        raise ValueError(f"is not one of {', '.join(_REPLICATED_DATA_NAMES)}")
    return value


def _validate_sharing_tag_name(value: str) -> str:
    if not 0 < len(value.encode()) <= bounds.MAX_SHARING_TAG_BYTES or "/" in value or not value.isascii():
        raise ValueError(f"is not a valid tag name: use 1 to {bounds.MAX_SHARING_TAG_BYTES} characters, without /")
    return value


def _validate_table_name(value: str) -> str:
    name = value.removeprefix(ADDED_TABLE_MARK)
    if not (name.isascii() and name.isidentifier() and len(name) <= 64):
        raise ValueError("is not a valid table name: use up to 64 letters, digits and _, not starting with a digit")
    return value


def _normalize_ip(value: str) -> str:
    address = str(expand_variables(value)).strip("[]")
    try:
        return str(ipaddress.ip_address(address))
    except ValueError:
        raise ValueError('is not an IP address: write "192.0.2.1" or "2001:db8::1"') from None


def _expand_provisioned_tables(value: object) -> object:
    if isinstance(value, bool):
        return DEFAULT_REPLICATED_TABLES if value else ()
    return value


def _normalize_home_site_address(value: str) -> str:
    return str(parse_endpoint(expand_variables(value)))


class SharingTagSettings(SettingsSection):
    """Activation of a sharing tag on this node: by a local IP address or by a command."""

    address: Annotated[StrictStr, AfterValidator(_normalize_ip)] | None = None


def _parse_sharing_tag_setting(value: object) -> object:
    if value == "backup":
        return SharingTagSettings()
    if isinstance(value, str):
        raise ValueError('must be "backup" or { address = "..." }: a tag cannot be active at startup')
    return value


ReplicatedDataName = Annotated[
    StrictStr,
    AfterValidator(_validate_replicated_data_name),
    SettingUnitAnnotation(", ".join(f'`"{name}"`' for name in _REPLICATED_DATA_NAMES)),
]
ValidatedNodeId = Annotated[int, BeforeValidator(_parse_node_id)]
NodeUrl = Annotated[Endpoint, BeforeValidator(_parse_config_url), SettingUnitAnnotation("tcp URL")]
BindUrl = Annotated[Endpoint, BeforeValidator(_parse_bind_url), SettingUnitAnnotation("tcp URL")]
PublicKey = Annotated[StrictStr, AfterValidator(_validate_public_key)]
HomeSiteSipAddress = Annotated[StrictStr, AfterValidator(_normalize_home_site_address)]
ProvisionedTableName = Annotated[StrictStr, AfterValidator(_validate_table_name)]
SharingTagName = Annotated[StrictStr, AfterValidator(_validate_sharing_tag_name)]
ParsedSharingTagSettings = Annotated[SharingTagSettings, BeforeValidator(_parse_sharing_tag_setting)]


class ClusterMembershipSettings(SettingsSection):
    """Membership of this node in one cluster."""

    id: Annotated[WholeNumber, Field(ge=1, le=65_535)] = 1
    """Cluster ID (OpenSIPS' `cluster_id`)."""

    peers: Annotated[
        dict[ValidatedNodeId, NodeUrl],
        SettingUnitAnnotation("up to 63 nodes"),
        Field(examples=[{2: "tcp://10.0.0.2:5555"}]),
        RELOADABLE,
    ] = Field(default={})
    """The nodes: each node ID with that node's `bind` URL, which may have a host name. The list may include this
    node, so that all nodes can use the same file.
    """

    contents: Annotated[tuple[ReplicatedDataName, ...] | None, Field(examples=[_REPLICATED_DATA_NAMES])] = None
    """Data to replicate; use the same list on all nodes. If omitted, everything that is enabled:
    location unless the storage mode is `sql-only`, dialogs and profiles only with `[dialog]
    enabled`.
    """

    seed: StrictBool = True
    """Go on with this node's own data if no peer has offered any after `seed_fallback_interval`. False: wait until
    a peer is synchronised.
    """

    tags: Annotated[
        dict[SharingTagName, ParsedSharingTagSettings],
        SettingUnitAnnotation("up to 64 tags"),
        Field(examples=[{"vip": {"address": "10.0.0.10"}}]),
    ] = Field(default={})
    """Sharing tags, which select the active node; see docs/cluster.md#sharing-tags."""

    homes: Annotated[
        dict[HomeSiteSipAddress, tuple[ValidatedNodeId, ...]],
        SettingUnitAnnotation("addresses with lists of nodes"),
        Field(examples=[{"10.0.0.10:5060": [1, 2], "10.1.0.10:5060": [3, 4]}]),
        RELOADABLE,
    ] = Field(default={})
    """SIP addresses, each with the nodes whose registered phones are reached through it. It overrides the addresses
    that the nodes announce, and is checked against them; see
    docs/ha-data-centres.md#routing-calls-through-the-phones-home-site. A reload can change the entries, but cannot
    add the first or remove the last.
    """

    @model_validator(mode="after")
    def _check_one_home_site_per_node(self) -> Self:
        nodes = [node for home in self.homes.values() for node in home]
        if len(set(nodes)) != len(nodes):
            raise ValueError("homes lists a node twice")
        return self

    def without_own_entry(self, node_id: int, bind: Endpoint | None) -> Self:
        """Return these settings without this node in `peers`. An entry that contradicts `bind` stays, as an error."""
        own = self.peers.get(node_id)
        if own is None or not (own == bind or is_host_name(own.host)):
            return self
        return self.model_copy(update={"peers": {node: url for node, url in self.peers.items() if node != node_id}})


class SecondaryClusterSettings(ClusterMembershipSettings):
    """Membership of this node in a further cluster, which shares the main cluster's sockets."""

    id: Annotated[WholeNumber, Field(ge=1, le=65_535)]
    contents: tuple[ReplicatedDataName, ...]


class ClusterSettings(ClusterMembershipSettings):
    """Clustering: replication of registrations, dialogs and counters; see docs/cluster.md."""

    bind: Annotated[BindUrl | None, Field(examples=["tcp://10.0.0.1:5555"])] = None
    """URL on which this node listens for its peers; use a permanent address, not a virtual IP.
    Heartbeats use the next port. The default is this node's entry in `peers`.
    """

    key_file: Annotated[FilePath | None, Field(examples=["cluster.key"])] = None
    """File with this node's secret key, created by `sipherd keygen`. Only its owner and group may have access."""

    peer_keys: Annotated[
        dict[ValidatedNodeId, PublicKey],
        SettingUnitAnnotation("40 characters each"),
        Field(examples=[{2: "the 40-character public key of node 2"}]),
        RELOADABLE,
    ] = Field(default={})
    """Public keys of the peers, by node ID. A node without a listed key is rejected."""

    shared_key: StrictBool = False
    """All nodes have the same `key_file`, so `peer_keys` is not needed."""

    insecure: StrictBool = False
    """Disable authentication and encryption between nodes. Anyone who can send from a peer's
    address can then add, redirect and delete registrations.
    """

    provisioned: Annotated[
        tuple[ProvisionedTableName, ...],
        BeforeValidator(_expand_provisioned_tables),
        SettingUnitAnnotation("table"),
        Field(max_length=64, examples=[True]),
    ] = ()
    """Database tables to replicate between nodes that each have their own database; see
    docs/ha-virtual-ip.md#replicating-users-and-gateways. `true` selects all tables of users,
    domains, addresses and gateways, and the dial plan. A list replaces those, unless a name starts with `+`:
    `["+customers"]` adds a table to them. The default is `true` if the users are in SQLite. With a database server on
    the node's own machine, the setting is required, because that server may replicate itself.
    """

    from_database: StrictBool = False
    """Load the node list from OpenSIPS' `clusterer` table in the `[storage]` database; see
    docs/cluster.md#node-list-in-the-database.
    """

    beat_ms: Annotated[Milliseconds, Field(ge=20, le=10_000)] = DEFAULT_CLUSTER_TIMERS.heartbeat_interval_ms
    """Heartbeat interval (OpenSIPS' `ping_interval`). It grows by up to 50 % while nothing changes."""

    silence_ms: Annotated[Milliseconds, Field(ge=100, le=120_000)] = DEFAULT_CLUSTER_TIMERS.peer_failure_timeout_ms
    """Time without a heartbeat after which a peer is considered down. At least three times `beat_ms`."""

    seed_fallback_interval: Annotated[WholeSeconds, Field(ge=0, le=3_600)] = (
        DEFAULT_CLUSTER_TIMERS.seed_node_snapshot_wait_ms // 1_000
    )
    """How long a seed node waits for a synchronised peer."""

    repair_seconds: Annotated[WholeSeconds, Field(ge=1, le=86_400)] = DEFAULT_CLUSTER_TIMERS.resync_interval_ms // 1_000
    """Interval between two comparisons with a peer whose data differs (anti-entropy repair)."""

    max_clock_lead_seconds: Annotated[WholeSeconds, Field(ge=1, le=3_600)] = 60
    """How far a peer's clock may run ahead. Beyond this, its changes are deferred until its clock
    is corrected; they are dropped if it was ahead by an hour or more.
    """

    peer_wait_seconds: Annotated[WholeSeconds, Field(ge=0, le=86_400)] = 300
    """How long a node waits for an unreachable peer before it relies on its own timeouts. Meanwhile
    it delays the CDRs that the peer could contradict, and ends a call for a missing ACK or ping
    response only if no peer can have received it; see docs/billing.md#cdrs-in-a-cluster. 0 disables the wait.
    """

    witness: Annotated[RedisUrl | None, Field(repr=False, examples=["redis://10.0.0.3"]), RELOADABLE] = None
    """A Redis or Valkey server on a third machine, which decides who keeps a virtual IP if the nodes cannot reach each
    other; see docs/ha-virtual-ip.md#add-a-witness. `env:NAME` and `file:NAME` read the URL from an environment variable
    or a file.
    """

    probe_hosts: Annotated[
        tuple[ProbeHost, ...], Field(max_length=4, examples=[["10.0.0.4", "10.0.0.5:22"]]), RELOADABLE
    ] = ()
    """Machines on the phones' side that a node probes once a second with a TCP SYN, in addition to its router, to
    notice that it is cut off. The default port is 9; a closed port counts as a response. Set this if `cluster_status`
    advises it; see docs/ha-failover.md#probes.
    """

    anycast: StrictBool = False
    """Anycast: all nodes listen on the same address, and any node may receive any datagram. Use the
    same value on all nodes; see docs/ha-anycast.md#high-availability-activeactive-with-anycast.
    """

    enable_rerouting: StrictBool = True
    """Route cluster traffic through a third node while the direct link to a peer is down."""

    further: Annotated[
        tuple[SecondaryClusterSettings, ...],
        SettingUnitAnnotation("cluster"),
        Field(
            max_length=bounds.MAX_CLUSTERS_PER_NODE - 1,
            examples=[[{"id": 2, "contents": ["limits"], "peers": {3: "tcp://10.1.0.1:5555"}}]],
        ),
    ] = ()
    """Additional clusters that use the same sockets and keys, each with `id`, `peers` and
    `contents`, and optionally `seed`, `tags` and `homes`.
    """

    def for_node(self, node_id: int) -> Self:
        """Return the settings as one node uses them, with only the other nodes in `peers` and `peer_keys`."""
        changes: dict[str, object] = {}
        if self.further:
            changes["further"] = tuple(each.without_own_entry(node_id, self.bind) for each in self.further)
        if node_id in self.peer_keys:
            changes["peer_keys"] = {node: key for node, key in self.peer_keys.items() if node != node_id}
        return self.without_own_entry(node_id, self.bind).model_copy(update=changes)

    @property
    def is_clustering_enabled(self) -> bool:
        """True if this node is a member of any cluster."""
        return self.bind is not None

    @property
    def uses_database(self) -> bool:
        """True if the cluster needs a database, for its node list or for provisioned tables."""
        return self.from_database or bool(self.provisioned)

    @property
    def clusters(self) -> tuple[ClusterMembershipSettings, ...]:
        """All clusters that this node is a member of; empty without a `[cluster]` section."""
        return (self, *self.further) if self.is_clustering_enabled else ()

    @property
    def has_sites(self) -> bool:
        """True if `homes` is set in a cluster that does not replicate dialogs. A reload may add the other sites."""
        return any(x.homes and x.contents is not None and "dialogs" not in x.contents for x in self.clusters)

    @property
    def has_several_active_nodes(self) -> bool:
        """True if a phone may be called through another node than the one with which it has registered."""
        return self.is_clustering_enabled and (self.anycast or any(len(x.homes) > 1 for x in self.clusters))

    @property
    def cluster_ids(self) -> tuple[int, ...]:
        """The ids of all clusters that this node is a member of."""
        return tuple(cluster.id for cluster in self.clusters)

    @property
    def virtual_ips(self) -> dict[str, ipaddress.IPv4Address | ipaddress.IPv6Address]:
        """The addresses of the sharing tags that have one, and therefore a lease."""
        tags = (each for cluster in self.clusters for each in cluster.tags.items())
        return {name: ipaddress.ip_address(tag.address) for name, tag in tags if tag.address is not None}

    @property
    def sharing_tag_names(self) -> tuple[str, ...]:
        """The sharing tag names of all clusters. Names are unique across clusters."""
        return tuple(name for cluster in self.clusters for name in cluster.tags)


# -- Secret key file -------------------------------------------------------------------------------


def read_cluster_secret_key(file: Path) -> str:
    """Read the node's secret key. Raise ConfigError if it is invalid or not private."""
    try:
        mode = file.stat().st_mode
        text = read_text(file).strip()
    except OSError as error:
        raise ConfigError([f'"{file}" cannot be read: {error.strerror}']) from None
    except UnicodeDecodeError:
        text = ""
    if not stat.S_ISREG(mode) or not is_zeromq_curve_key(text):
        raise ConfigError([f'"{file}" contains no secret key: create one with `sipherd keygen`'])
    if mode & 0o027:
        raise ConfigError([f'"{file}" is readable by other users: chmod 600 {file}'])
    return text
