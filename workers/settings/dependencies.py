"""What each setting needs in order to have an effect.

Every setting is listed here, which a test checks. One that differs from its default although its requirement is not
met gives a warning (ineffective.py). A requirement whose absence is an error belongs in cross_checks.py instead.
"""

from __future__ import annotations

from collections.abc import Callable
from typing import TYPE_CHECKING, Any, Final, NamedTuple

from proxy.storage.modes import DIALOG_MODE_DELAYED, NO_DB, SYNCHRONOUS_WRITE_MODES, WRITE_BACK

if TYPE_CHECKING:
    from workers.settings.sections import Config


class Requirement(NamedTuple):
    """A condition on other settings. `text` completes the sentence "It has no effect without"."""

    text: str
    is_met: Callable[[Config, Any], object]  # receives the configuration and the setting's own section


def _any_of(section: str, *names: str) -> Requirement:
    """Require that one of the named settings of `section` is true or not empty."""
    text = f"[{section}] {' or '.join(names)}".replace("enabled", "enabled = true")
    return Requirement(text, lambda config, _: any(getattr(getattr(config, section), name) for name in names))


def _sibling(*names: str) -> Requirement:
    """Require that one of the named settings of the same section or gateway is set."""
    return Requirement(" or ".join(names), lambda _, section: any(getattr(section, name) for name in names))


NOTHING: Final = Requirement("", lambda *_: True)
_DIALOGS: Final = _any_of("dialog", "enabled")
_DATABASE: Final = Requirement("[storage] urls", lambda config, _: config.needs_storage_process)
_CLUSTER: Final = _any_of("cluster", "bind")
_HTTP_CLIENT: Final = Requirement("[lookups] enabled = true", lambda config, _: config.uses_http_client)

GATEWAY_SET: Final = "gateways.NAME"
GATEWAY: Final = "gateways.NAME.members.MEMBER"
SCRIPT_TABLE: Final = "tables.NAME"

# By section: each requirement, with the names of the settings that have it. A setting may have several.
REQUIREMENTS: Final[dict[str, dict[Requirement, str]]] = {
    "node": {NOTHING: "id domains secret runtime_dir protected_mode", _CLUSTER: "site"},
    "listen": {NOTHING: "udp tcp tls ws wss receive_buffer"},
    "workers": {NOTHING: "udp inbox_bytes slow_seconds hang_seconds memory_mb drain_seconds grace_seconds pure"},
    "location": {NOTHING: "capacity sharing_tag"},
    "registrar": {
        NOTHING: """default_expires min_expires max_expires max_contacts expires_jitter when_full retry_after
            short_expires path_mode cseq_delay any_domain match_call_id""",
        Requirement("a higher max_expires", lambda _, own: own.nat_expires < own.max_expires): "nat_expires",
    },
    "nat": {NOTHING: "ping"},
    "push": {
        NOTHING: "url apple_key google_account",
        _sibling("apple_key"): "apple_team",
        _sibling("url"): "services",
        _sibling("url", "apple_key", "google_account"): "seconds max_expires calls at_once",
    },
    "auth": {
        NOTHING: "enabled use_domain algorithms",  # the sample file sets `algorithms` for when it is enabled
        _any_of("auth", "enabled"): """realm qop allow_rfc2069 check_uri nonce_lifetime bind_source nonces
            calculate_ha1 algorithm_order udp_refer_users""",
        _DATABASE: "cache cache_ttl negative_ttl stale_seconds",  # aliases are cached too
    },
    "service": {
        NOTHING: "country numbers area_code time_zone defaults cents_per_minute premium parking emergency_prefixes"
    },
    "routing": {NOTHING: "script answer_seconds ring_timeout_restart forward_503 emergency"},
    "resolver": {NOTHING: "nameservers timeout_seconds failover_seconds"},
    "lookups": {NOTHING: "enabled", _HTTP_CLIENT: "at_once answer_bytes server_ca"},
    "tasks": {NOTHING: "processes threads at_once memory_mb"},
    "limits": {NOTHING: "transactions timer_c_seconds"},
    "ratelimit": {
        NOTHING: """capacity timer_interval limit_per_interval window_size slot_period expire_time
            default_algorithm pipes"""
    },
    "flood": {
        NOTHING: "enabled",
        _any_of("flood", "enabled"): "sampling_time_unit reqs_density_per_unit",
        _any_of("flood", "enabled", "wrong_passwords"): "remove_latency trusted capacity",
        Requirement(
            "[auth] enabled = true or a gateway that checks passwords",
            lambda config, _: config.auth.enabled or config.gateways,
        ): "wrong_passwords",
    },
    "overload": {NOTHING: "target_ms stale_ms answers_per_second retry_after"},
    "storage": {
        NOTHING: "urls mode",
        _DATABASE: "wait_seconds list_bytes change_log_days change_log_entries",
        Requirement("a mode that stores registrations", lambda _, own: own.mode != NO_DB): "use_domain",
        Requirement("a second database in urls", lambda _, own: len(own.urls) > 1): "policy",
        Requirement(f'mode = "{WRITE_BACK}"', lambda _, own: own.mode == WRITE_BACK): "interval_seconds",
        Requirement("a write-through mode", lambda _, own: own.mode in SYNCHRONOUS_WRITE_MODES): "parked",
    },
    "dialog": {
        NOTHING: "enabled sharing_tag",
        _DIALOGS: """automatic capacity when_full default_timeout delete_delay late_requests renegotiate unknown_senders
            credentials ping_gateway_calls
            lamps_show_callers options_ping_interval reinvite_ping_interval race_condition_timeout db_mode
            db_update_period hash_size cdr_file cdr_tables cdr_variables profiles profiles_no_value reconnect_grace""",
        Requirement(
            "[dialog] enabled = true and cdr_file", lambda _, own: own.writes_cdr_file
        ): "cdr_copies cdr_copy_days cdr_copy_bytes",
        _sibling("cdr_copies"): "cdr_copy_days cdr_copy_bytes",
        Requirement('db_mode = "delayed"', lambda _, own: own.db_mode == DIALOG_MODE_DELAYED): "db_update_period",
    },
    GATEWAY_SET: {
        NOTHING: "table members",
        _sibling("members", "table"): """role order probe silence ringing_within next_after_183 keep_uri
            reinvite_checks""",
    },
    GATEWAY: {
        NOTHING: """uri each_address enabled weight priority calls per_second user sources listener our_name username
            register_seconds attrs description outbound_proxy carrier""",
        Requirement("the dialled number, which user replaces", lambda _, own: not own.user): "prefix strip",
        _sibling("username"): "password",
        _sibling("register_seconds"): "aor registrar contact contact_params third_party_registrant",
    },
    SCRIPT_TABLE: {NOTHING: "seconds capacity cache"},
    "media": {
        NOTHING: "rtpengine table",
        _sibling("rtpengine", "table"): """when_unavailable music move_calls move_timeout move_rate handover
            strict_source private_links""",
    },
    "cluster": {
        NOTHING: """bind id peers contents seed tags homes key_file peer_keys insecure provisioned from_database beat_ms
            silence_ms seed_fallback_interval repair_seconds max_clock_lead_seconds anycast enable_rerouting further
            shared_key witness probe_hosts""",
        _DIALOGS: "peer_wait_seconds",
    },
    "streams": {
        _any_of("listen", "tcp", "tls", "ws", "wss"): """processes connections per_source trusted proxies handshakes
            idle_seconds unsent_bytes memory_mb takeover_rate""",
        Requirement("[cluster] tags", lambda config, _: config.cluster.sharing_tag_names): "takeover_rate",
        _any_of("listen", "ws", "wss"): "origins",
        Requirement("[listen] tcp", lambda config, own: config.listen.tcp or not own.udp_bytes): "udp_bytes",
    },
    "tls": {
        _any_of("listen", "tls", "wss"): """certificate key more minimum_version ciphers client_ca server_ca
            verify_servers""",
        _sibling("verify_servers"): "server_ca",
    },
    "log": {NOTHING: "level format file"},
    "metrics": {NOTHING: "listen counters"},
    "control": {
        NOTHING: "http host_names api_token history_hours ignored_warnings",
        _sibling("http"): "proxies certificate key accounts username password",
        _sibling("password"): "username",
        _sibling("history_hours"): "history_bytes",
    },
    "trace": {NOTHING: "hep longest_seconds"},
    "webhook": {NOTHING: "url", _sibling("url"): "secret events batch queue_bytes"},
    "stir": {
        NOTHING: "key certificate_url keys authorities revoked crl_signers",
        _sibling("authorities"): "timeout_seconds repositories",
        _sibling("authorities", "key", "keys"): "fresh_seconds profile",
    },
}

# Settings that only the policy puts to use: it must mention one of these names. The warning suggests the first.
POLICY_REQUIREMENTS: Final[dict[tuple[str, str], str]] = {
    ("auth", "enabled"): "authorize save relay relay_to forward challenge",
    ("lookups", "enabled"): "http_get http_post",
    **{("tasks", name): "task" for name in ("processes", "threads", "at_once", "memory_mb")},
    ("ratelimit", "pipes"): "rate_limit",
    ("dialog", "profiles"): "join_profile profile_size",
    ("dialog", "profiles_no_value"): "join_profile profile_size",
    (GATEWAY_SET, "members"): "relay_to select_gateways gateway find_gateway record_to",
    (GATEWAY_SET, "table"): "relay_to select_gateways gateway find_gateway routes record_to",
    (SCRIPT_TABLE, "seconds"): "table",
    (SCRIPT_TABLE, "capacity"): "table",
    ("media", "rtpengine"): "anchor_media park",
    ("media", "table"): "anchor_media park",
    ("metrics", "counters"): "count",
    ("stir", "key"): "attest",
    ("stir", "keys"): "attest",
    ("stir", "authorities"): "verify_caller",
}
