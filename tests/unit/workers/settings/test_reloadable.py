"""Tests that each reloadable setting reaches the worker, converted to the worker's unit."""

from __future__ import annotations

from collections.abc import Callable
from contextlib import ExitStack
from typing import Any

import pytest

from proxy.features.auth.authentication import Authentication
from proxy.features.auth.user_lookup import UserLookup
from proxy.features.dialog_tracking.call_tracker import CallTracker
from proxy.features.dialog_tracking.in_dialog.leg_guard import LegGuard
from proxy.features.policy_tools.ratelimit import Ratelimit
from proxy.features.policy_tools.services import PolicyServices
from proxy.features.topology_hiding.filter import TopologyHiding
from proxy.features.uac.credentials import PartyCredentials
from proxy.limits.algorithms import ALGORITHM_RED
from proxy.limits.source_keys import parse_source_key
from proxy.sip.digest_algorithms import SHA_256
from tests.support.features.digest_auth import AuthWorld
from tests.support.workers.changed_settings import with_setting
from tests.support.workers.udp_worker import Harness
from workers.policy.policy_script import load_policy
from workers.runtime.features import install_policy
from workers.settings.reloadable import RELOADABLE_SETTINGS
from workers.settings.sections import Config
from workers.settings.storage import DialogSettings, PartyLogin

# (section, setting, new value) -> (function that reads it from a worker, expected result)
# fmt: off
APPLIED_BY_WORKER: dict[tuple[str, str, Any], tuple[Callable[[Any], Any], Any]] = {
    ("auth", "algorithms", ("SHA-256",)): (
        lambda w: w.features[Authentication].rules.algorithms, (SHA_256,)),
    ("auth", "allow_rfc2069", False): (
        lambda w: w.features[Authentication].rules.allow_rfc2069, False),
    ("auth", "bind_source", True): (
        lambda w: w.features[Authentication].nonce_issuer.binds_nonce_to_source,
        True,
    ),
    ("auth", "cache_ttl", 70): (lambda w: w.features[UserLookup].user_cache.ttl, 70),
    ("auth", "check_uri", False): (lambda w: w.features[Authentication].rules.check_uri, False),
    ("auth", "negative_ttl", 7): (lambda w: w.features[UserLookup].user_cache.negative_ttl, 7),
    ("auth", "nonce_lifetime", 60): (
        lambda w: w.features[Authentication].nonce_issuer.lifetime_ms, 60_000),
    ("auth", "qop", "auth-int"): (lambda w: w.features[Authentication].rules.qop, b"auth-int"),
    ("auth", "realm", "voice"): (lambda w: w.features[Authentication].rules.realm, b"voice"),
    ("auth", "stale_seconds", 700): (
        lambda w: w.features[UserLookup].user_cache.max_age_while_db_down_s, 700
    ),
    ("dialog", "automatic", False): (
        lambda w: w.dialog_tracker.store.rules.tracks_all_calls,
        False,
    ),
    ("dialog", "default_timeout", 600): (
        lambda w: w.dialog_tracker.store.rules.default_max_call_duration_s,
        600,
    ),
    ("dialog", "delete_delay", 7): (
        lambda w: w.dialog_tracker.store.rules.timer_settings.ended_dialog_retention_s,
        7,
    ),
    ("dialog", "late_requests", "relay"): (
        lambda w: w.dialog_tracker.store.rules.rejects_requests_after_end,
        False,
    ),
    ("dialog", "options_ping_interval", 41): (
        lambda w: w.dialog_tracker.store.rules.timer_settings.options_ping_interval_s, 41),
    ("dialog", "credentials", (PartyLogin(party="pbx@Example.com", username="us", password="secret"),)): (
        lambda w: w.features[PartyCredentials], {b"pbx@example.com": (b"us", b"secret")}),
    ("dialog", "reconnect_grace", 17): (lambda w: w.dialog_tracker.store.rules.timer_settings.reconnect_grace_s, 17),
    ("dialog", "reinvite_ping_interval", 301): (
        lambda w: w.dialog_tracker.store.rules.timer_settings.reinvite_ping_interval_s, 301),
    ("dialog", "ping_gateway_calls", False): (
        lambda w: w.dialog_tracker.store.rules.timer_settings.pings_gateway_calls, False),
    ("dialog", "unknown_senders", "relay"): (lambda w: w.features[LegGuard].mode, "relay"),
    ("dialog", "when_full", "refuse"): (
        lambda w: w.dialog_tracker.store.rules.refuse_when_full,
        True,
    ),
    ("flood", "remove_latency", 77): (
        lambda w: w.features[PolicyServices].bans._ban_duration_s, 77),
    ("flood", "trusted", ("192.0.2.0/24",)): (
        lambda w: parse_source_key("192.0.2.9")
        in w.features[PolicyServices].bans._trusted_networks, True),
    ("flood", "wrong_passwords", 9):
        (lambda w: w.features[PolicyServices].bans._max_wrong_passwords, 9),
    ("limits", "timer_c_seconds", 200): (lambda w: w.timer_c_s, 200.0),
    ("limits", "transactions", 4_000): (lambda w: w.transaction_layer.capacity, 4_000),
    ("metrics", "counters", ("abroad",)): (
        lambda w: [*w.features[PolicyServices].custom_counters.values()], ["abroad"]),
    ("node", "domains", ("c.example",)):
        (lambda w: w.registrar.rules.domains.default_domain, b"c.example"),
    ("overload", "answers_per_second", 77): (lambda w: w.load_shedder.max_503s_per_s, 77.0),
    ("overload", "retry_after", 33): (lambda w: w.load_shedder.retry_after, 33),
    ("overload", "stale_ms", 800): (lambda w: w.load_shedder.max_message_age_s, 0.8),
    ("overload", "target_ms", 20): (lambda w: w.load_shedder.target_queue_delay_s, 0.02),
    ("push", "max_expires", 7_000): (lambda w: w.registrar.rules.push.max_expires, 7_000),
    ("push", "seconds", 9): (lambda w: w.registrar.rules.push.wait_for_register_s, 9.0),
    ("push", "services", ("fcm",)): (lambda w: w.registrar.rules.push.providers, (b"fcm",)),
    ("ratelimit", "default_algorithm", "RED"): (
        lambda w: w.features[Ratelimit]._default_algorithm,
        ALGORITHM_RED,
    ),
    ("registrar", "any_domain", True): (
        lambda w: w.registrar.rules.domains.accepts_any_domain,
        True,
    ),
    ("registrar", "cseq_delay", 5): (lambda w: w.registrar.rules.cseq_delay, 5),
    ("registrar", "default_expires", 900): (lambda w: w.registrar.rules.default_expires, 900),
    ("registrar", "expires_jitter", 0.3): (lambda w: w.registrar.rules.expires_jitter, 0.3),
    ("registrar", "max_contacts", 3): (lambda w: w.registrar.rules.max_contacts, 3),
    ("registrar", "max_expires", 4_000): (lambda w: w.registrar.rules.max_expires, 4_000),
    ("registrar", "min_expires", 90): (lambda w: w.registrar.rules.min_expires, 90),
    ("registrar", "nat_expires", 120): (lambda w: w.registrar.rules.nat_expires, 120),
    ("registrar", "path_mode", "none"): (lambda w: w.registrar.rules.accepts_path, False),
    ("registrar", "retry_after", 9): (
        lambda w: w.registrar.rules.retry_after, b"Retry-After: 9\r\n"),
    ("registrar", "short_expires", "raise"): (
        lambda w: w.registrar.rules.rejects_short_expires_with_423, False
    ),
    ("registrar", "when_full", "replace"): (
        lambda w: w.registrar.rules.replaces_binding_at_max_contacts, True
    ),
    ("routing", "answer_seconds", 25): (lambda w: w.invite_timeout_s, 25.0),
    ("routing", "forward_503", True): (lambda w: w.forwards_503, True),
    ("routing", "emergency", ("110", "117", "118", "144")): (
        lambda w: w.emergency_call_matcher.numbers, [b"110", b"117", b"118", b"144"]),
}
# fmt: on
TESTED_ELSEWHERE = {  # reloadable settings that are applied or tested elsewhere
    ("auth", "algorithm_order"): "test_algorithm_choice.py",
    ("auth", "udp_refer_users"): "test_known_transferor.py",
    ("dialog", "cdr_copy_bytes"): "test_cdr_copies.py",
    ("dialog", "cdr_copy_days"): "test_cdr_copies.py",
    ("dialog", "lamps_show_callers"): "the notifier",
    ("dialog", "race_condition_timeout"): "the timekeeper",
    ("dialog", "renegotiate"): "control, which transfers calls",
    ("node", "protected_mode"): "test_exposure.py",
    ("ratelimit", "pipes"): "test_flood_guard.py",
    ("routing", "ring_timeout_restart"): "test_ring_timeout_restart.py",
    ("routing", "script"): "test_reload.py",
}
SECTIONS = {section for section, _, _ in APPLIED_BY_WORKER}


@pytest.fixture
def config(config: Config) -> Config:
    sections = {name: getattr(config, name).model_dump() for name in ("node", "location")}
    sections |= {name: {"enabled": True} for name in ("auth", "dialog", "flood")}
    return Config.model_validate({**sections, "push": {"url": "http://192.0.2.9/"}})


def test_every_reloadable_setting_is_covered():
    covered = {(section, name) for section, name, _ in APPLIED_BY_WORKER} | TESTED_ELSEWHERE.keys()
    live = {(section, name) for section in SECTIONS for name in RELOADABLE_SETTINGS[section]}
    assert live == covered


@pytest.mark.parametrize(
    ("changed", "seen"), APPLIED_BY_WORKER.items(), ids=[f"{where}-{name}" for where, name, _ in APPLIED_BY_WORKER]
)
def test_worker_applies_reloaded_setting(changed, seen, context, config):
    section, name, value = changed
    read_value, expected = seen
    results = []
    for context.config in (config, with_setting(config, section, name, value)):
        with ExitStack() as stack:
            results.append(read_value(Harness(context, stack).worker.worker_context))
    assert results[1] == expected != results[0]


def test_worker_enables_features_that_reloaded_policy_uses(tmp_path):
    text = """
import sipherd

@sipherd.on_request("{}")
async def route(request): {}
@sipherd.on_reply
def on_reply(request, reply): pass
@sipherd.password_source
async def find_password(server, user, realm): return None
"""
    (tmp_path / "world").mkdir()
    node = AuthWorld(tmp_path / "world", dialogs=DialogSettings(enabled=True))
    results = []
    for method, statement in (("MESSAGE", "request.hide_topology()"), ("INVITE", "pass"), ("MESSAGE", "pass")):
        file = tmp_path / "policy.py"
        file.write_text(text.format(method, statement))
        script, worker = load_policy(file), node.worker
        install_policy(worker, node.core, script)
        assert (worker.policy_reply_handler, worker.features[PolicyServices].find_password) == (
            script.on_reply,
            script.find_password,
        )
        results.append(
            (worker.features[TopologyHiding].policy_uses_topology_hiding, worker.features[CallTracker].forks.stores_sdp)
        )
    assert results == [(True, False), (False, True), (False, False)]
