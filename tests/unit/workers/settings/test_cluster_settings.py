"""Tests for the [cluster] section: defaults and error messages."""

from __future__ import annotations

import textwrap

import pytest

from proxy.cluster.settings import ClusterProtocolSettings, ClusterTimers
from proxy.errors import ConfigError
from tests.support.workers.config_files import config_errors, load_config_text
from workers.settings.cluster import is_zeromq_curve_key, parse_cluster_url, read_cluster_secret_key
from workers.settings.cluster_rules import (
    build_cluster_protocol_settings,
    clusters_sharing_profile_counts,
    gateway_quota_cluster_id,
)
from workers.settings.replicated_data import OPTIONAL_TABLE_IDS, REPLICATED_DATA_KINDS

NODE = '[node]\nid = 1\nsecret = "0123456789abcdef"\n[cluster]\n'
PEER = 'peers = { 2 = "tcp://127.0.0.2:6100" }\n'
PAIR = NODE + 'bind = "tcp://127.0.0.1:6100"\ninsecure = true\n' + PEER
KEY = "D:)Q[IlAW!ahhC2ac:9*A}h:p?([4%wOTJ%JR%cs"
OTHER_KEY = "rq:rM>}U?@Lns47E1%kR.o@n%FcmmsL/@{H8]yf7"


def test_two_node_cluster_defaults(tmp_path):
    config = load_config_text(tmp_path, PAIR + 'tags = { vip = "backup", b = { address = "2001:DB8::9" } }\n')
    cluster = config.cluster
    assert cluster.is_clustering_enabled
    assert cluster.cluster_ids == (1,)
    assert cluster.sharing_tag_names == ("vip", "b")
    assert cluster.tags["b"].address == "2001:db8::9"
    assert str(cluster.peers[2]) == "127.0.0.2:6100"
    assert config.replicated_data_kinds(cluster) == {"location", "limits", "destinations"}
    assert config.is_data_kind_replicated("location")
    assert not config.is_data_kind_replicated("dialogs")


def test_provisioned_selects_shared_database_tables(tmp_path):
    config = load_config_text(tmp_path, PAIR + "provisioned = true\n")
    assert {"subscriber", "domain", "dispatcher"} < set(config.cluster.provisioned)
    assert config.needs_storage_process
    assert load_config_text(tmp_path, PAIR + 'provisioned = ["a"]').cluster.provisioned == ("a",)
    assert not load_config_text(tmp_path, PAIR + "provisioned = false").needs_storage_process


def test_cluster_is_off_by_default(tmp_path):
    config = load_config_text(tmp_path, "")
    assert not config.cluster.is_clustering_enabled
    assert config.cluster.clusters == ()
    assert not config.is_data_kind_replicated("location")


def test_enabled_features_are_replicated(tmp_path):
    calls = PAIR + "[dialog]\nenabled = true\ndefault_timeout = 50_000\n"
    config = load_config_text(tmp_path, calls)
    contents = config.replicated_data_kinds(config.cluster)
    shared = {"location", "dialogs", "subscriptions", "profiles", "limits", "destinations"}
    assert contents == shared
    # A call can reappear for as long as it may last, so its tombstone must be kept that long.
    assert (
        build_cluster_protocol_settings(config, config.cluster, (2,)).timers.max_replicated_record_lifetime_s == 50_000
    )
    config = load_config_text(tmp_path, calls + "[push]\nurl = 'http://h'")  # likewise a push binding
    assert (
        build_cluster_protocol_settings(config, config.cluster, (2,)).timers.max_replicated_record_lifetime_s == 604_800
    )
    shared = load_config_text(tmp_path, PAIR + '[storage]\nmode = "sql-only"\n')
    assert not shared.is_data_kind_replicated("location")
    cached = '[storage]\nmode = "full-sharing-cachedb-cluster"\nurls = ["redis://h"]'
    assert load_config_text(tmp_path, PAIR + cached).is_data_kind_replicated("location")


@pytest.mark.parametrize(
    ("text", "content"),
    [
        ("[dialog]\nenabled = true", "dialogs"),
        ("[dialog]\nenabled = true", "subscriptions"),
        ("[push]\nurl = 'http://h'", "waking"),
        ("[location]\nsharing_tag = 'vip'", "waking"),
        ("[tables.a]", "tables"),
        ("[flood]\nwrong_passwords = 1", "tables"),
        ("[flood]\nenabled = true", "tables"),
    ],
)
def test_enabling_feature_adds_it_to_cluster_contents(tmp_path, text, content):
    pair = PAIR + 'tags = { vip = "backup", other = "backup" }\n'
    assert not load_config_text(tmp_path, pair).is_data_kind_replicated(content)
    assert load_config_text(tmp_path, pair + text).is_data_kind_replicated(content)


def test_intervals_are_converted_to_milliseconds(tmp_path):
    text = """
    beat_ms = 100
    silence_ms = 900
    seed_fallback_interval = 3
    repair_seconds = 40
    max_clock_lead_seconds = 7
    enable_rerouting = false
    tags = { vip = "backup" }
    """
    config = load_config_text(tmp_path, PAIR.replace("id = 1", "id = 7") + textwrap.dedent(text))
    pace = ClusterTimers(
        heartbeat_interval_ms=100,
        peer_failure_timeout_ms=900,
        seed_node_snapshot_wait_ms=3_000,
        resync_interval_ms=40_000,
        max_replicated_record_lifetime_s=7_200,
    )
    assert build_cluster_protocol_settings(config, config.cluster, (2,)) == ClusterProtocolSettings(
        7, (2,), is_seed_node=True, tags=("vip",), timers=pace, allows_relay_via_peers=False, max_clock_lead_ms=7_000
    )


def test_clusters_with_different_contents(tmp_path):
    second_toml = '[[cluster.further]]\nid = 2\nseed = false\ncontents = ["limits"]\n' + PEER
    tags = 'tags = { vip = "backup" }\n'
    third = f'[[cluster.further]]\nid = 3\ncontents = ["tables", "profiles"]\n{PEER}'
    third += 'tags.b = "backup"\n[dialog]\nenabled = true'
    config = load_config_text(tmp_path, PAIR + 'contents = ["location"]\n' + tags + second_toml + third)
    assert clusters_sharing_profile_counts(config) == [3]
    assert all(map(config.is_data_kind_replicated, ("location", "limits", "tables")))
    assert (config.cluster.cluster_ids, config.cluster.sharing_tag_names) == ((1, 2, 3), ("vip", "b"))
    assert config.replicated_data_kinds(config.cluster.further[0]) == {"limits"}
    settings = build_cluster_protocol_settings(config, config.cluster.further[0], (2,))
    assert (settings.node, settings.cluster, settings.peers) == (1, 2, (2,))
    assert settings.tags == ()
    assert settings.validate() == []
    seeds = [build_cluster_protocol_settings(config, cluster, (2,)).is_seed_node for cluster in config.cluster.clusters]
    assert seeds == [True, False, True]


@pytest.mark.parametrize(
    ("first", "second", "receiving_clusters", "quota_cluster"),
    [
        (["location"], ["limits"], [], 0),
        (["profiles"], ["limits"], [1], 1),
        (["dialogs", "profiles"], ["limits"], [], 1),
        (["dialogs", "profiles"], ["profiles"], [2], 2),
        (["dialogs"], ["limits"], [], 1),
        (["profiles"], ["profiles"], [1, 2], 1),
    ],
)
def test_call_counts_are_shared_only_where_dialogs_are_not_replicated(
    tmp_path, first, second, receiving_clusters, quota_cluster
):
    """Otherwise each call would count twice and half of a gateway's channels would stay unused."""
    second_toml = f"[[cluster.further]]\nid = 2\ncontents = {second}\n{PEER}"
    text = f"{PAIR}contents = {first}\n{second_toml}"
    config = load_config_text(tmp_path, f"{text}[dialog]\nenabled = true\n")
    assert (clusters_sharing_profile_counts(config), gateway_quota_cluster_id(config)) == (
        receiving_clusters,
        quota_cluster,
    )
    lifetimes = [
        build_cluster_protocol_settings(config, cluster, ()).timers.max_replicated_record_lifetime_s
        for cluster in config.cluster.clusters
    ]
    assert lifetimes == [43_200 if "dialogs" in first else 7_200, 7_200]


def test_first_version_nodes_receive_only_tables_they_know():
    assert {
        kind.name for kind in REPLICATED_DATA_KINDS if kind.table_id and kind.table_id not in OPTIONAL_TABLE_IDS
    } == {*("location", "dialogs", "destinations")}


def test_key_file_and_peer_keys_are_loaded(tmp_path):
    (tmp_path / "key").write_text(KEY + "\n")
    (tmp_path / "key").chmod(0o600)
    keys = f'key_file = "key"\npeer_keys = {{ 2 = "{OTHER_KEY}" }}\n'
    config = load_config_text(tmp_path, PAIR.replace("insecure = true\n", keys))
    assert config.cluster.key_file is not None
    assert read_cluster_secret_key(config.cluster.key_file) == KEY
    listed = PAIR.replace("insecure = true\n" + PEER, keys + "from_database = true\n")
    assert load_config_text(tmp_path, listed).needs_storage_process
    assert load_config_text(tmp_path, listed).cluster.peer_keys == {2: OTHER_KEY}, (
        "the keys apply to nodes from the table"
    )


def test_inconsistent_keys_are_reported(tmp_path):
    keys = f'key_file = "key"\npeer_keys = {{ 3 = "{KEY}", 4 = "{KEY}" }}\n'
    text = PAIR.replace("insecure = true\n", keys)
    text += "[[cluster.further]]\nid = 2\ncontents = []\npeers.5 = 'tcp://127.0.0.5'"
    assert [error.partition(" (")[0] for error in config_errors(tmp_path, text)] == [
        f'6: [cluster] key_file "{tmp_path / "key"}" cannot be read: No such file or directory',
        "7: [cluster] peer_keys gives two nodes the same key",
        "7: [cluster] peer_keys has a key for node 3, 4, which is not a peer",
        "7: [cluster] peer_keys lacks the public key of node 2, 5",
    ]


@pytest.mark.parametrize(
    ("mode", "text", "error"),
    [
        (0o644, KEY, "is readable by other users: chmod 600"),
        *((mode, KEY, "is readable by other users") for mode in (0o620, 0o602, 0o601)),
        (0o600, KEY[1:], "contains no secret key"),
        (0o600, "\xff", "contains no secret key"),
    ],
)
def test_invalid_key_file_is_rejected(tmp_path, mode, text, error):
    file = tmp_path / "key"
    file.write_text(text, encoding="latin-1")
    file.chmod(mode)
    with pytest.raises(ConfigError, match=error):
        read_cluster_secret_key(file)
    file.write_text(KEY)
    file.chmod(0o640)
    assert read_cluster_secret_key(file) == KEY


def test_is_key_validates_z85():
    assert is_zeromq_curve_key(KEY)
    # five characters that encode more than 32 bits
    assert not is_zeromq_curve_key(KEY[:-5] + "#" * 5)
    assert not is_zeromq_curve_key(KEY[:-1] + " ")
    assert [is_zeromq_curve_key(last * 8) for last in ("%nSc0", "%nSc1")] == [True, False]


@pytest.mark.parametrize("url", ["bin:10.0.0.1:5555", "bins://10.0.0.1", "tcp://10.0.0.1"])
def test_cluster_url_schemes_are_accepted(url):
    assert str(parse_cluster_url(url)) == "10.0.0.1:5555"


def test_sharing_tag_must_be_defined_in_cluster(tmp_path):
    good = PAIR + 'tags = { vip = "backup" }\n[dialog]\nsharing_tag = "vip"\n'
    assert load_config_text(tmp_path, good).dialog.sharing_tag == "vip"
    wrong = PAIR + '[dialog]\nsharing_tag = "vip"\n[location]\nsharing_tag = "other"\n'
    assert config_errors(tmp_path, wrong) == [
        '9: [dialog] sharing_tag: [cluster] tags has no "vip"',
        '11: [location] sharing_tag: [cluster] tags has no "other"',
    ]
    standalone = '[dialog]\nsharing_tag = "vip"\n'
    assert config_errors(tmp_path, standalone) == ['2: [dialog] sharing_tag: [cluster] tags has no "vip"']


@pytest.mark.parametrize(
    ("text", "dialog", "location"),
    [
        ('[dialog]\nsharing_tag = "vip"', "vip", "vip"),
        ('[location]\nsharing_tag = "vip"', "vip", "vip"),
        ('[dialog]\nsharing_tag = "vip"\n[location]\nsharing_tag = ""', "vip", "vip"),
        ('[dialog]\nsharing_tag = "vip"\n[location]\nsharing_tag = "b"', "vip", "b"),
        ('anycast = true\n[location]\nsharing_tag = "vip"', "", "vip"),
        ("", "", ""),
    ],
)
def test_one_sharing_tag_covers_dialogs_and_registrations(tmp_path, text, dialog, location):
    config = load_config_text(tmp_path, PAIR + 'tags = { vip = "backup", b = "backup" }\n' + text)
    assert (config.dialog.sharing_tag, config.location.sharing_tag) == (dialog, location)
    assert config.is_data_kind_replicated("waking") == bool(location)


@pytest.mark.parametrize("wrong", ["seed = 3", 'contents = ["dialogs"]'])
def test_error_in_last_cluster_reports_correct_line(tmp_path, wrong):
    second_toml = f'[[cluster.further]]\nid = 2\ncontents = ["limits"]\n{PEER}'
    text = f'{PAIR}contents = ["location"]\n{second_toml}[[cluster.further]]\nid = 3\n{PEER}{wrong}\n'
    with pytest.raises(ConfigError, match=rf"toml:{len(text.splitlines())}: \[cluster"):
        load_config_text(tmp_path, text)
