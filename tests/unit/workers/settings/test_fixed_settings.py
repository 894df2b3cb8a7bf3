"""Tests that each setting fixed at startup reaches the object that it configures."""

from __future__ import annotations

from types import SimpleNamespace
from typing import Any

import orjson
import pytest

from proxy.core.registry import FeatureRegistry
from proxy.dialog.timers.intervals import DialogTimerSettings
from proxy.features.auth.authentication import AuthenticationRules
from proxy.features.dialog_tracking.call_tracker import CallTracker
from proxy.limits.algorithms import ALGORITHM_RED, ALGORITHM_SLOT_BASED_TAILDROP
from proxy.limits.pid_controller import PidGains
from proxy.limits.source_keys import parse_source_key
from proxy.shm import rate_limit_admin
from proxy.shm.rate_limit_layout import RateLimitIntervals
from proxy.shm.table_ids import DIALOGS_TABLE_ID, LOCATION_TABLE_ID
from proxy.sip.digest_algorithms import MD5, SHA_256, SHA_512_256
from proxy.streams.admission import ConnectionAdmission
from proxy.versions.hlc import HybridClock
from tests.support.calls.world import World, address
from tests.support.workers.changed_settings import with_setting
from workers.process_roles import build_child_process_specs
from workers.runtime.dialogs import (
    build_dialog_tracking_settings,
    create_dialog_tracker,
    create_subscription_store,
    dialog_tracking_settings_from_config,
    install_dialog_features,
    open_worker_dialog_tables,
)
from workers.settings.cluster import DEFAULT_CLUSTER_TIMERS
from workers.settings.routing_rules import (
    apply_worker_limits,
    build_auth_rules,
    build_rate_limiter,
    build_script_tables,
)
from workers.settings.sections import Config
from workers.settings.streams import max_connections_by_rlimit
from workers.storage.mirror import default_domain_for_location_rows, default_sip_domain
from workers.storage.process import db_write_interval_by_table
from workers.streams.handshake import ConnectionHandshaker
from workers.streams.process import build_stream_limits
from workers.supervisor.resources import LogOutput
from workers.tables.cluster import reopen_cluster_state_after_upgrade
from workers.tables.dialogs import make_dialog_timer_settings
from workers.tables.limits import build_rate_limit_intervals, create_configured_rate_limiters
from workers.tables.shared_files import open_shared_tables
from workers.tables.users import (
    ADDRESS_CACHED_TABLE_ID,
    DIALPLAN_CACHED_TABLE_ID,
    DOMAIN_CACHED_TABLE_ID,
    build_query_cache,
)
from workers.udp import authentication
from workers.udp.anycast import setup_anycast_router
from workers.udp.authentication import create_nonce_issuer
from workers.udp.process import build_registrar_node_router, create_resolver, setup_delayed_register_responses
from workers.udp.revision import build_server_identity

NON_DEFAULT_SETTINGS: dict[str, dict[str, Any]] = {
    "auth": {
        "enabled": True,
        "cache": 5_000,
        "cache_ttl": 70,
        "negative_ttl": 7,
        "stale_seconds": 700,
        "nonces": 3_000,
        "nonce_lifetime": 70,
        "bind_source": True,
    },
    "dialog": {
        "enabled": True,
        "capacity": 300,
        "hash_size": 1_500,
        "race_condition_timeout": 8,
        "options_ping_interval": 41,
        "reinvite_ping_interval": 301,
        "delete_delay": 7,
    },
    "flood": {"enabled": True, "capacity": 5_000, "reqs_density_per_unit": 3, "sampling_time_unit": 5},
    "push": {"url": "http://192.0.2.9/push", "calls": 25},
    "ratelimit": {
        "capacity": 33,
        "expire_time": 90,
        "limit_per_interval": True,
        "slot_period": 500,
        "timer_interval": 7,
        "window_size": 4,
    },
    "storage": {"mode": "single-instance-sql-write-through", "list_bytes": 9_024, "parked": 17, "wait_seconds": 2.5},
    "registrar": {"retry_after": 9, "max_expires": 9_000},
    "workers": {"inbox_bytes": 262_144},
    "limits": {"timer_c_seconds": 500},
    "streams": {
        "connections": 20,
        "per_source": 3,
        "handshakes": 7,
        "trusted": ["192.0.2.0/24"],
        "proxies": ["198.51.100.7"],
        "origins": ["https://phone.example.com"],
        "unsent_bytes": 70_000,
    },
}


@pytest.fixture
def config(config: Config) -> Config:
    """Return a configuration with `NON_DEFAULT_SETTINGS`; assert that none is a default."""
    sections = {name: getattr(config, name).model_dump() for name in ("node", "location")}
    changed = Config.model_validate({**sections, **NON_DEFAULT_SETTINGS})
    defaults = Config()
    for section, values in NON_DEFAULT_SETTINGS.items():
        for name in values:
            assert getattr(getattr(changed, section), name) != getattr(getattr(defaults, section), name)
    return changed


def test_ratelimit_settings_reach_pipes_table(config, context):
    timing = RateLimitIntervals(
        counting_interval_ms=7_000,
        window_size_ms=4_000,
        time_slot_length_ms=500,
        is_limit_per_interval_not_second=True,
        idle_expiry_ms=90_000,
    )
    assert build_rate_limit_intervals(config.ratelimit) == timing == context.tables.rate_limits.timing_settings
    assert context.tables.rate_limits.capacity == 33


def test_flood_settings_reach_sources_table(context):
    sources = context.tables.flood_sources
    assert (sources.sampling_interval_ms, sources.max_datagrams_per_interval) == (5_000, 3)
    assert sources.bucket_count * 4 == 8_192, "the next power of two"


def test_configured_limits_apply_from_startup(config, log):
    """If only wrong passwords lead to a ban, the request rate is unlimited."""
    config = with_setting(config, "ratelimit", "pipes", ({"name": "own", "limit": 0},))
    config = with_setting(config, "flood", "wrong_passwords", 3)
    tables = open_shared_tables(with_setting(config, "flood", "enabled", False), log)
    (pipe,) = rate_limit_admin.list_pipes(tables.rate_limits, 1_000)
    assert (pipe.name, pipe.limit) == (b"own", 0)
    assert rate_limit_admin.get_pid_controller_gains(tables.rate_limits) == PidGains()
    assert tables.flood_sources is not None
    assert tables.flood_sources.max_datagrams_per_interval > 10_000_000
    tables.close(is_clean_shutdown=True)


def test_dialog_settings_reach_dialog_table(config, context):
    expected = DialogTimerSettings(
        options_ping_interval_s=41,
        reinvite_ping_interval_s=301,
        cancel_2xx_race_timeout_s=8,
        ended_dialog_retention_s=7,
    )
    assert make_dialog_timer_settings(config.dialog) == expected
    assert (context.tables.dialogs.capacity, context.tables.dialogs.opensips_hash_size) == (300, 1_024)
    assert context.tables.dialogs.dialog_id_generator_seed() > 1_700_000_000, (
        "dialog IDs are not reused after a restart"
    )


def test_dialog_setup_timeout_follows_timer_c(config, context):
    config = with_setting(config, "dialog", "sharing_tag", "vip")
    context.config = with_setting(config, "limits", "timer_c_seconds", 1_000)
    rules = dialog_tracking_settings_from_config(context.config)
    assert build_dialog_tracking_settings(config.dialog, 7, 180, replicated=True).replicated
    assert (rules.setup_timeout_s, rules.default_sharing_tag, rules.is_anycast_cluster) == (1_120, b"vip", False)
    cluster = config.cluster.model_copy(update={"anycast": True})
    context.config = config.model_copy(update={"cluster": cluster})
    assert (
        dialog_tracking_settings_from_config(context.config).is_anycast_cluster,
        dialog_tracking_settings_from_config(context.config).replicated,
    ) == (True, False)


def test_worker_uses_one_clock_for_all_versions(context, tmp_path_factory):
    """Two clocks could issue the same version twice."""
    worker = World(tmp_path_factory.mktemp("world")).worker
    install_dialog_features(worker, context.config, open_worker_dialog_tables(context))
    assert worker.features[CallTracker].dialog_tracker.store.version_clock is worker.record_version_clock


def test_profiles_and_sharing_tag_reach_dialogs_and_subscriptions(config, context):
    section = {"profiles": ["customer"], "profiles_no_value": ["all"], "sharing_tag": "vip"}
    for name, value in section.items():
        context.config = with_setting(context.config, "dialog", name, value)
    names = create_dialog_tracker(context, HybridClock()).store.profiles.takes_value_by_profile_name
    assert (names[b"customer"], names[b"all"]) == (True, False)
    subscriptions = create_subscription_store(context, HybridClock())
    assert (subscriptions.node_id, subscriptions.sharing_tag) == (7, b"vip")


@pytest.mark.parametrize("is_listed", [False, True])
def test_pipe_uses_its_own_algorithm_or_the_default(config, context, is_listed):
    """This holds for a pipe declared at startup and for one that a policy recreates."""
    declared = ({"name": "own", "limit": 2, "algorithm": "SBT"}, {"name": "usual", "limit": 3})
    config = with_setting(config, "ratelimit", "pipes", declared)
    config = with_setting(config, "ratelimit", "default_algorithm", "RED")
    pipes = context.tables.rate_limits
    if is_listed:
        create_configured_rate_limiters(pipes, config)
    else:
        ratelimit = build_rate_limiter(config, pipes, context.tables.process_table.counters(context.process_table_row))
        assert ratelimit.admit_request("own", None, None, 1.0)
        assert ratelimit.admit_request("usual", None, None, 1.0)
    listed = [pipe[:3] for pipe in rate_limit_admin.list_pipes(pipes, 1_000)]
    assert listed == [(b"own", ALGORITHM_SLOT_BASED_TAILDROP, 2), (b"usual", ALGORITHM_RED, 3)]


def test_timeouts_and_transaction_limit_reach_worker():
    worker: Any = SimpleNamespace(transaction_layer=SimpleNamespace(), features={})
    limits = {"timer_c_seconds": 99, "transactions": 77}
    settings = {"resolver": {"failover_seconds": 7.5}, "limits": limits}
    apply_worker_limits(Config.model_validate(settings), worker)
    assert (worker.dns_failover_timeout_s, worker.timer_c_s, worker.transaction_layer.capacity) == (7.5, 99, 77)


def test_auth_settings_reach_authentication_rules(config):
    section = {
        "algorithms": ["SHA-512-256", "SHA-256", "MD5"],
        "realm": "voice",
        "qop": "auth-int",
        "use_domain": False,
    }
    switched = {"calculate_ha1": True, "check_uri": False, "allow_rfc2069": True}
    auth_config = Config.model_validate({"auth": section | switched, "node": {"domains": ["a.test", "b"]}})
    expected = AuthenticationRules(
        algorithms=(SHA_512_256, SHA_256, MD5),
        realm=b"voice",
        default_realm=b"a.test",
        qop=b"auth-int",
        use_domain=False,
        calculate_ha1=True,
        check_uri=False,
        allow_rfc2069=True,
    )
    rules = build_auth_rules(auth_config, b"192.0.2.1")
    for name in ("default_realm", *section, *switched):
        assert getattr(rules, name) == getattr(expected, name), name
    assert build_auth_rules(Config(), b"192.0.2.1").default_realm == b"192.0.2.1"


def test_policy_table_uses_configured_lifetime():
    config = Config.model_validate({"tables": {"kept": {"seconds": 77}}})
    worker: Any = SimpleNamespace(record_version_clock=None, counters=None)
    files: Any = {"kept": None}
    assert build_script_tables(config, files, worker)["kept"]._default_ttl_s == 77


def test_resolver_uses_configured_servers_and_timeout(config, context):
    context.config = with_setting(config, "resolver", "timeout_seconds", 0.5)
    context.config = with_setting(context.config, "resolver", "nameservers", ["192.0.2.53"])
    resolver = create_resolver(context, lambda *_: None)
    assert (resolver._nameservers, resolver._query_timeout_s) == (["192.0.2.53"], 0.5)
    resolver.close()


def test_location_table_and_inboxes_have_configured_size(context):
    assert context.tables.location.capacity == 1_000
    assert {inbox.capacity_bytes for inbox in context.tables.inboxes if inbox is not None} == {262_144}


def test_push_table_capacity_follows_calls_setting(context):
    assert context.tables.requests_awaiting_phones.capacity == 2 * 25


@pytest.mark.parametrize(("node", "own"), [(1, b"10.0.0.10:5060"), (2, b"10.0.0.10:5060"), (9, b"")])
def test_home_nodes_are_mapped_to_site_addresses(config, context, node, own):
    homes = {"10.0.0.10": [1, 2], "10.1.0.10:5060": [3]}
    peers = {number: f"tcp://127.0.0.{number}" for number in {1, 2, 3} - {node}}
    cluster = {"bind": "tcp://127.0.0.1", "peers": peers, "insecure": True, "homes": homes}
    node_section = {**config.node.model_dump(), "id": node}
    context.config = Config.model_validate({"node": node_section, "cluster": cluster})
    router: Any = build_registrar_node_router(context, None)  # type: ignore[arg-type]
    assert router.own_address == own
    assert router.peer_addresses[3] == b"10.1.0.10:5060"
    assert (2 in router.peer_addresses) == (node == 9)


def test_rows_omit_default_domain_without_use_domain(config, context):
    assert default_domain_for_location_rows(context) == b""
    context.config = with_setting(config, "storage", "use_domain", False)
    assert default_domain_for_location_rows(context) == b"example.com"
    context.config = Config.model_validate({"listen": {"udp": ["[2001:db8::5]:5060"]}})
    assert default_sip_domain(context) == b"[2001:db8::5]"


@pytest.mark.parametrize(
    ("modes", "seconds"),
    [
        (("single-instance-sql-write-through", "realtime"), (0.0, 0.0)),
        (("single-instance-sql-write-back", "delayed"), (4.0, 77.0)),
    ],
)
def test_database_write_intervals_follow_settings(modes, seconds):
    storage = {"mode": modes[0], "interval_seconds": 4}
    dialog = {"enabled": True, "db_mode": modes[1], "db_update_period": 77}
    config = Config.model_validate({"storage": storage, "dialog": dialog})
    assert db_write_interval_by_table(config) == dict(zip((LOCATION_TABLE_ID, DIALOGS_TABLE_ID), seconds, strict=True))


def test_auth_tables_have_configured_size(context):
    access = context.tables.access_control_tables
    assert access.query_cache.capacity == 7_500  # half as much again for aliases and unknown names
    assert 3_000 <= access.nonces.capacity < 6_000
    assert access.nonces.lifetime_ms == 70_000
    assert {access.domain_and_address_rows.max_list_bytes, access.dialplan_rows.max_list_bytes} == {9_024}


def test_credential_cache_uses_configured_ttls(config, context):
    user_cache = build_query_cache(config.auth, context.tables.access_control_tables)
    assert (user_cache.ttl, user_cache.negative_ttl, user_cache.max_age_while_db_down_s) == (70, 7, 700)


def test_handshaker_uses_configured_origins_and_proxies(config):
    greeter = ConnectionHandshaker(config.streams, None)
    assert greeter.allowed_websocket_origins == ("https://phone.example.com",)
    assert parse_source_key("198.51.100.7") in greeter.trusted_proxies


def test_tombstone_grace_covers_maximum_clock_lead(config, log):
    peer = {"bind": "tcp://127.0.0.1", "peers": {2: "tcp://127.0.0.2"}, "insecure": True}
    cluster = {**peer, "max_clock_lead_seconds": 7, "tags": {"vip": "backup"}}
    sections = {name: getattr(config, name).model_dump() for name in ("node", "location")}
    config = Config.model_validate({**sections, "cluster": cluster})
    tables = open_shared_tables(config, log)
    assert tables.cluster_state is not None
    for page in (tables.cluster_state, reopen_cluster_state_after_upgrade(tables.cluster_state.arena, config)):
        assert page.expiry_cutoffs()[:2] == (config.node.id, DEFAULT_CLUSTER_TIMERS.replica_expiry_grace_s + 14)
        assert page.has_sharing_tag(b"vip")
    tables.close(is_clean_shutdown=True)


def test_clean_shutdown_marks_every_table_clean(config, log):
    for _ in range(2):
        tables = open_shared_tables(config, log)
        persistent = [
            *(tables.location, tables.dialogs, tables.subscriptions, tables.gateway_states),
            *(tables.query_cache, tables.requests_awaiting_phones, *tables.script_tables.values()),
        ]
        results = [table.crash_recovery_result for table in persistent]
        tables.close(is_clean_shutdown=True)
    assert len(results) == 7
    assert all(result is not None and result.was_clean and result.same_boot for result in results)


def test_each_list_has_a_page_to_itself(context):
    lists = (DOMAIN_CACHED_TABLE_ID, ADDRESS_CACHED_TABLE_ID, DIALPLAN_CACHED_TABLE_ID)
    locations = [context.tables.access_control_tables.locate_cached_database_table(list_id) for list_id in lists]
    for number, (page, index) in zip(lists, locations, strict=True):
        page.publish_rows(index, [[b"%d" % number]])
    assert [page.read_rows(index)[1] for page, index in locations] == [[[b"%d" % list_id]] for list_id in lists]


def test_nonce_settings_and_default_realm_apply_from_startup(config, context):
    nonces = create_nonce_issuer(context, config.auth)
    assert (nonces.lifetime_ms, nonces.binds_nonce_to_source) == (70_000, True)
    context.config, context.listeners = Config(), [address(f"192.0.2.{n}:5060") for n in (5, 6)]
    assert authentication.auth_rules_from_config(context).default_realm == b"192.0.2.5"


def test_no_two_workers_make_the_same_nonce(config, context):
    origins = set()
    for node in (7, 8):
        context.config = with_setting(config, "node", "id", node)
        for context.index in (0, 1):
            origins.add(create_nonce_issuer(context, config.auth).issuer_id)
    assert len(origins) == 4


@pytest.mark.parametrize(
    ("changed", "seen"),
    [
        (("storage", "list_bytes", 90_048), lambda access: access.domain_and_address_rows.max_list_bytes),
        (("auth", "nonces", 2_000), lambda access: access.nonces.capacity),
        (("auth", "nonce_lifetime", 90), lambda access: access.nonces.lifetime_ms),
        (("auth", "nonce_lifetime", 60), lambda access: access.nonces.lifetime_ms),
    ],
)
def test_auth_table_files_are_recreated_when_settings_change(config, log, changed, seen):
    results, other = [], with_setting(config, *changed)
    for settings in (config, config, other, other):
        tables = open_shared_tables(settings, log)
        results.append((seen(tables.access_control_tables), tables.access_control_tables.nonces.occupied_slot_count))
        tables.access_control_tables.nonces.check_and_record_nonce_count(1, 1 << 41, 1, 0, 1)
        tables.close(is_clean_shutdown=True)
    values, in_use = zip(*results, strict=True)
    assert values[0] == values[1] != values[2] == values[3]
    assert in_use == (0, 1, changed[0] == "storage", 1), "the cache survives, so no password is queried twice"


def test_write_through_wait_uses_configured_limits(context):
    worker: Any = SimpleNamespace(record_version_clock=None, internal_message_handlers={}, features=FeatureRegistry())
    parked = setup_delayed_register_responses(context, worker)
    assert (parked.max_wait_s, parked.max_queue_length) == (2.5, 17)
    assert parked.retry_after_header == b"Retry-After: 9\r\n"


def test_streams_process_uses_configured_connection_limits(config):
    limits = build_stream_limits(config)
    assert (limits.max_connections, limits.max_connections_per_source, limits.max_pending_handshakes) == (20, 3, 7)
    assert (limits.max_unsent_bytes, limits.registered_idle_timeout_s, limits.ringing_call_idle_timeout_s) == (
        70_000,
        9_060.0,
        532.0,
    )
    exempt = {
        host: limits.is_source_exempt(parse_source_key(host)) for host in ("192.0.2.9", "198.51.100.7", "198.51.100.8")
    }
    assert [*exempt.values()] == [True, True, False]
    many = config.streams.model_copy(update={"connections": 1 << 40})
    limits = build_stream_limits(config.model_copy(update={"streams": many}))
    assert limits.max_connections == max_connections_by_rlimit(), "capped by the descriptor limit"


def test_admission_enforces_per_source_limit_and_bans(config):
    admission = ConnectionAdmission(build_stream_limits(config))
    other_source, trusted = parse_source_key("203.0.113.1"), parse_source_key("192.0.2.9")
    assert [admission.try_admit(other_source) for _ in range(4)] == [True, True, True, False]
    assert all(admission.try_admit(trusted) for _ in range(4))
    admission.allowance_by_banned_source = {trusted: 0}
    assert not admission.try_admit(trusted)
    assert admission.open_connection_count == 7
    for source in range(13):
        assert not admission.is_full()
        assert admission.try_admit(source)
    assert admission.is_full()
    for admission.pending_handshake_count in (6, 7):
        assert admission.is_at_handshake_limit() == (admission.pending_handshake_count == 7)


def test_child_counts_and_grace_periods_follow_settings():
    pair = {"bind": "tcp://127.0.0.1", "peers": {2: "tcp://127.0.0.2"}}
    settings: dict[str, Any] = {name: {"enabled": True} for name in ("auth", "dialog", "lookups")}
    settings |= {"listen": {"tcp": ["127.0.0.1"]}, "streams": {"processes": 2}, "cluster": pair}
    settings["workers"] = {"udp": 3, "grace_seconds": 7}
    specs = build_child_process_specs(Config(**settings))
    actual = {spec.role: (spec.process_count, spec.shutdown_grace_s) for spec in specs}
    assert [spec.role for spec in specs if spec.starts_before_workers] == ["storage"]
    assert [spec.role for spec in specs if spec.reads_sip_udp_sockets] == ["udp worker"]
    assert [spec.role for spec in specs if spec.upgrade_grace_s == 30] == ["control"]
    always = dict.fromkeys(("timekeeper", "tracer", "control"), (1, 7)) | {"udp worker": (3, 7)}
    expected = {"lookups": (1, 7), "storage": (1, 17), "notifier": (1, 7), "clusterer": (1, 11)}
    assert actual == always | expected | {"streams": (2, 7)}
    assert {spec.role for spec in build_child_process_specs(Config())} == always.keys()
    assert build_child_process_specs(Config.model_validate({"dialog": {"enabled": True}}))[0].role == "notifier"


def test_log_settings_reach_log_output(tmp_path):
    file = tmp_path / "a.log"
    log = {"level": "error", "format": "json", "file": file}
    output = LogOutput.open(Config.model_validate({"log": log}))
    output.create_supervisor_log().warning("a"), output.create_supervisor_log().error("b")
    output.sink.flush()
    assert [orjson.loads(line)["event"] for line in file.read_bytes().splitlines()] == ["b"]


def test_anycast_nodes_identify_themselves(config, context):
    def identification() -> list[bool]:
        worker: Any = SimpleNamespace(internal_message_handlers={}, dialog_tracker=None)
        nonces, calls = (
            create_nonce_issuer(context, context.config.auth),
            dialog_tracking_settings_from_config(context.config),
        )
        worker.server_identity = build_server_identity(context)
        in_via = b";node=7;" in worker.server_identity.via_prefixes[0]
        siblings = setup_anycast_router(context, worker)
        notifies_peers = siblings is not None and worker.send_to_anycast_peers == siblings.broadcast_message_to_peers
        return [in_via, nonces.node_id == 7, calls.is_anycast_cluster, notifies_peers]

    context.listeners = [address("192.0.2.5:5060")]
    assert not any(identification())
    context.config = with_setting(config, "cluster", "anycast", True)
    assert all(identification())
