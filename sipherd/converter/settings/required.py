"""Adds the settings that the generated policy needs in order to pass `sipherd check`."""

from __future__ import annotations

import re
from collections.abc import Mapping
from typing import Final

from proxy.storage.modes import DIALOG_MODE_NONE, NO_DB
from sipherd.converter.language.scope import (
    SCRIPT_PROPERTY_DISPATCHES_BY_PRIORITY,
    SCRIPT_PROPERTY_DISPATCHES_BY_WEIGHT,
    SCRIPT_PROPERTY_USES_DISPATCHER_FILE,
)
from sipherd.converter.settings.builder import SettingsBuilder, TomlValue
from sipherd.converter.settings.converters import DispatcherEntry
from sipherd.converter.settings.listeners import TRANSPORTS, is_unicast_ip

# flags of a gateway in dispatcher.list
_DISPATCHER_FLAG_INACTIVE, _DISPATCHER_FLAG_DISABLED, _DISPATCHER_FLAG_PROBING = 1, 4, 8
_TRACKS_DIALOGS_PATTERN: Final = r"\[dialog\](?:\n.+)*\nenabled = true"
# Where sipherd's defaults differ from both servers, with a pattern for the text in the policy or
# the settings that makes each one matter.
_COMPATIBILITY_SETTINGS: Final = {
    '[registrar] short_expires = "raise"': "",
    "[registrar] expires_jitter = 0.0": "",
    "[registrar] any_domain = true": r"\.save\(",
    "[nat] ping = 0": r"\.(?:save|add_path)\(",
    "[auth] cache_ttl = 1": r"\.(?:authorize|challenge)\(",
    "[auth] negative_ttl = 1": r"\.authorize\(",
    '[dialog] late_requests = "relay"': _TRACKS_DIALOGS_PATTERN,
    '[dialog] unknown_senders = "relay"': _TRACKS_DIALOGS_PATTERN,
    "[dialog] ping_gateway_calls = false": _TRACKS_DIALOGS_PATTERN,
    "[media] strict_source = false": r"\banchor_media\(",
    "[streams] udp_bytes = 0": r"\ntcp = ",
    "[streams] per_source = 131072": r"\n(?:# )?(?:tcp|tls|wss?) = ",
}
_AS_ORIGINAL_NOTE: Final = "same as the original server"
_TIMER_C_S: Final = 181
_INTERNAL_TABLES: Final = ("branch_flags", "round_robin")


def add_required_settings(builder: SettingsBuilder, policy: str, notes: Mapping[str, str]) -> list[str]:
    """Add the settings without which the policy cannot run. Return remarks for the report."""
    _comment_out_tls_without_certificate(builder)
    builder.set_setting("[routing] script", "routing.py")
    _make_expires_consistent(builder)
    for name, value in notes.items():
        if re.fullmatch(r"\[[\w.-]+\] \w+", name):  # a setting that a function needs
            builder.apply_toml_setting_line(f"{name} = {value}")
    _mark_caches(builder, notes)
    _add_database_gateway_sets(builder, policy)
    if SCRIPT_PROPERTY_DISPATCHES_BY_PRIORITY in notes and "dispatcher" in builder.gateway_sets:
        builder.gateway_sets["dispatcher"]["order"] = "listed"  # the rows are sorted by priority
    _add_dispatcher_list_sets(builder, policy, notes)
    _add_sqlite_if_only_redis(builder)
    uses = {
        "auth": r"\.(?:authorize|challenge)\(",
        "lookups": r"\.http_(?:get|post)\(",
        "flood": r"\.ban\(",
        "dialog": r"anchor_media|_dialog\(|b2bua\(|_profile\(|request\.dialog\b|profile_size",
    }
    for section, pattern in uses.items():
        if re.search(pattern, policy):
            builder.set_setting(f"[{section}] enabled", True)
    for name in dict.fromkeys(re.findall(r'\brequest\.count\("([^"]+)"', policy)):
        builder.append_to_list_setting("metrics", "counters", name)
    if builder.get_setting("dialog", "cdr_tables"):
        builder.set_setting("[dialog] cdr_file", "calls.jsonl", "the tables are filled from it")
    if "select_for_acc(" in policy:
        builder.append_to_list_setting("dialog", "cdr_variables", "skip_acc")
    if builder.get_setting("dialog", "cdr_file"):
        builder.set_setting("[dialog] enabled", True)
    _track_only_created_dialogs(builder, policy)
    _turn_off_derived_dialog_defaults(builder)
    _trust_own_addresses_in_flood_guard(builder)
    if builder.script.find_function_calls("forward") and not builder.script.calls_matching("t_relay.*"):
        builder.set_setting("[routing] forward_503", True, "forward() was stateless")
    ring_seconds = builder.get_setting("routing", "answer_seconds")
    # Only Kamailio has a second limit, max_inv_lifetime.
    if isinstance(ring_seconds, int) and ring_seconds >= _TIMER_C_S and not builder.is_kamailio:
        builder.set_setting("[limits] timer_c_seconds", ring_seconds + 1, "above answer_seconds")
    text = policy + builder.render_toml("")
    for line, pattern in _COMPATIBILITY_SETTINGS.items():
        section, key = line[1:].partition(" =")[0].split("] ")
        if re.search(pattern, text) and builder.get_setting(section, key) is None:
            builder.apply_toml_setting_line(line, _AS_ORIGINAL_NOTE)
    for name, value in re.findall(r"\.(?:join|leave)_profile\(\"([\w.-]+)\"(, )?", policy):
        key = "profiles" if value else "profiles_no_value"
        other_key = "profiles_no_value" if value else "profiles"
        if name not in builder.get_list_setting("dialog", other_key):
            builder.append_to_list_setting("dialog", key, name)
    builder.report_settings_missing_from_output()
    return _disable_storage_in_kamailio_tables(builder) if builder.is_kamailio else []


def _track_only_created_dialogs(builder: SettingsBuilder, policy: str) -> None:
    """Set `[dialog] automatic = false` if the script checks whether a dialog is known, unless a
    feature such as CDRs or media relay needs every call to be tracked.
    """
    needs_dialog = r'anchor_media|b2bua\(|hide_topology|_profile\(|"load_balancer|"route_params"'
    is_needed = builder.get_setting("dialog", "cdr_file") or re.search(needs_dialog, policy)
    is_tested = builder.script.find_function_calls("is_known_dlg", "match_dialog", "validate_dialog")
    if is_tested and not is_needed:
        note = "the script decides which calls are tracked"
        builder.set_setting("[dialog] automatic", False, note)


def _turn_off_derived_dialog_defaults(builder: SettingsBuilder) -> None:
    """Track dialogs and write CDRs only if the script does."""
    if not builder.get_setting("dialog", "enabled"):
        has_sections = builder.sections.get("dialog") or builder.sections.get("media")
        if has_sections or builder.gateway_sets or builder.get_setting("auth", "enabled"):
            builder.set_setting("[dialog] enabled", False, _AS_ORIGINAL_NOTE)
    elif builder.gateway_sets and not builder.get_setting("dialog", "cdr_file"):
        builder.set_setting("[dialog] cdr_file", "", _AS_ORIGINAL_NOTE)


def _trust_own_addresses_in_flood_guard(builder: SettingsBuilder) -> None:
    """Fill `[flood] trusted` if the flood check has started that list for `src_ip != myself`."""
    if builder.get_setting("flood", "trusted") is None:
        return
    listeners = [each for name in TRANSPORTS for each in builder.get_list_setting("listen", name)]
    hosts = [address.rpartition(":")[0] for each in listeners for address in each.split("=")]
    for host in filter(is_unicast_ip, hosts + builder.get_list_setting("node", "domains")):
        builder.append_to_list_setting("flood", "trusted", host.strip("[]"), "src_ip != myself")


def _make_expires_consistent(builder: SettingsBuilder) -> None:
    """Adjust the registrar's expiry settings so that min <= default <= max."""
    defaults = {"min_expires": 60, "default_expires": 3600, "max_expires": 7200}
    given = {key: builder.get_setting("registrar", key) for key in defaults}
    values = {key: value if isinstance(value, int) else defaults[key] for key, value in given.items()}
    least, default, most = values.values()
    least = min(least, most)  # the old servers apply the maximum last
    for key, value in zip(values, (least, min(max(default, least), most), most), strict=True):
        if value != values[key]:
            builder.set_setting(f"[registrar] {key}", value)


def _comment_out_tls_without_certificate(builder: SettingsBuilder) -> None:
    """Comment out the TLS and WSS listeners if no certificate was found."""
    if builder.get_setting("tls", "certificate"):
        return
    builder.sections.get("tls", {}).pop("key", None)
    for transport in ("tls", "wss"):
        if addresses := builder.get_list_setting("listen", transport):
            builder.pending_tls_listeners[transport] = addresses
            del builder.sections["listen"][transport]


def _gateway_set_options(builder: SettingsBuilder, probe_parameter: str) -> dict[str, TomlValue]:
    """Return the OPTIONS ping interval and the response timeout for a `[gateways]` section.
    `probe_parameter` names the script's module parameter that has the ping interval.
    """
    options: dict[str, TomlValue] = {}
    default = "0" if builder.is_kamailio and probe_parameter.startswith("drouting") else ""
    if (probe := builder.script_setting_values.get(probe_parameter, default)).isdecimal():
        options["probe"] = min(int(probe), 86_400)
    if timeout := builder.get_setting("resolver", "failover_seconds"):
        options["silence"] = timeout
    return options


def _add_database_gateway_sets(builder: SettingsBuilder, policy: str) -> None:
    """Add a `[gateways]` section for each gateway database table that the generated policy uses."""
    for mark, table, probe in (
        ('"dispatcher:', "dispatcher", "dispatcher.ds_ping_interval"),
        ('"load_balancer:', "load_balancer", "load_balancer.probing_interval"),
        ("request.routes(", "dr_gateways", "drouting.probing_interval"),
    ):
        options = _gateway_set_options(builder, probe)
        # A script may load a module only for its pings, which OpenSIPS may send by default.
        is_loaded = f"{probe.partition('.')[0]}.so" in builder.script_setting_values
        is_pinged = options.get("probe", is_loaded and not builder.is_kamailio)
        is_listed = (
            table == "dispatcher" and SCRIPT_PROPERTY_USES_DISPATCHER_FILE in builder.constants_for_route_translation
        )
        if mark in policy or ((f'"{table}"' in policy or is_pinged) and not is_listed):
            builder.gateway_sets[table] = {"table": table, **options}
            if table != "dr_gateways" or "gateway.strip" in policy:  # the policy sets the URI
                builder.gateway_sets[table]["keep_uri"] = True
    if "load_balancer" in builder.gateway_sets:
        builder.gateway_sets["load_balancer"]["order"] = "free"
        builder.set_setting("[dialog] enabled", True)
    if builder.gateway_sets and not builder.get_setting("storage", "urls"):
        note = "create its tables with `sipherd db create`"
        builder.append_to_list_setting("storage", "urls", "sqlite:///sipherd.db", note)


def _add_dispatcher_list_sets(builder: SettingsBuilder, policy: str, notes: Mapping[str, str]) -> None:
    """Add the sets from dispatcher.list, with priorities or weights if the algorithm uses them."""
    used: dict[str, list[DispatcherEntry]] = {number: [] for number in re.findall(r'"dispatcher-([\w-]+)"', policy)}
    for number, rows in (used | builder.dispatcher_list_gateways).items():
        name = f"dispatcher-{number}"
        builder.gateway_sets[name] = {"keep_uri": True, **_gateway_set_options(builder, "dispatcher.ds_ping_interval")}
        # Of equal priorities, Kamailio takes the last line first.
        ranked = sorted(enumerate(rows, 1), key=lambda row: (row[1].priority, row[0]), reverse=builder.is_kamailio)
        if is_ordered := SCRIPT_PROPERTY_DISPATCHES_BY_PRIORITY in notes:
            builder.gateway_sets[name]["order"] = "listed"
        weights = _compute_dispatcher_weights(ranked, builder.is_kamailio)
        pings_all = builder.script_setting_values.get("dispatcher.ds_probing_mode") == "1"
        for at, row in ranked if is_ordered else enumerate(rows, 1):
            member: dict[str, TomlValue] = {"uri": row.uri}
            is_pinged = builder.gateway_sets[name].get("probe") and (pings_all or row.flags & _DISPATCHER_FLAG_PROBING)
            if row.flags & _DISPATCHER_FLAG_DISABLED or (row.flags & _DISPATCHER_FLAG_INACTIVE and not is_pinged):
                member["enabled"] = False
            if SCRIPT_PROPERTY_DISPATCHES_BY_WEIGHT in notes and at in weights:
                member["weight"] = weights[at]
            member |= {"attrs": row.attributes} if row.attributes else {}
            builder.members_by_gateway_set.setdefault(name, {})[f"gateway-{number}-{at}"] = member


def _compute_dispatcher_weights(ranked: list[tuple[int, DispatcherEntry]], is_kamailio: bool) -> dict[int, int]:
    """Return the weight of each gateway in a set from dispatcher.list. The keys are the gateway
    numbers given in `ranked`.

    Kamailio's `weight` is a percentage: the last gateway gets the rest up to 100.
    """
    matches = {at: re.search(r"\b(r?)weight=(\d+)", row.attributes) for at, row in ranked}
    weights = {at: min(int(match[2]), 1_000_000) for at, match in matches.items() if match}
    if not is_kamailio or not weights or any(match and match[1] for match in matches.values()):
        return weights
    rest, first, last = 100, ranked[0][0], ranked[-1][0]
    if not weights.get(first):  # then Kamailio ignores all weights
        weights = {first: 100}
    for at in matches:
        weights[at] = rest if at == last else min(weights.get(at, 0), rest)
        rest -= weights[at]
    return weights


def _disable_storage_in_kamailio_tables(builder: SettingsBuilder) -> list[str]:
    """Turn off database storage of registrations and dialogs for a converted Kamailio script.

    sipherd would otherwise write to Kamailio's `location` and `dialog` tables. Return a remark for
    the report for each setting changed.
    """
    uses_redis = any(url.startswith("redis") for url in builder.get_list_setting("storage", "urls"))
    remarks = []
    for section, key, off, table in (
        ("storage", "mode", NO_DB, "location"),
        ("dialog", "db_mode", DIALOG_MODE_NONE, "dialog"),
    ):
        is_in_redis = uses_redis and key == "mode"
        if builder.get_setting(section, key) not in (None, off) and not is_in_redis:
            note, setting = f"Kamailio's table {table} is not written", f"[{section}] {key}"
            builder.set_setting(setting, off, note)
            builder.report_overridden_setting(section, key, f"{note}, so {setting} is {off}")
            remarks.append(f"{note}, so {setting} is {off}: see docs/migrate-kamailio.md#kamailios-database.")
    return remarks


def _add_sqlite_if_only_redis(builder: SettingsBuilder) -> None:
    """Add an SQLite database to the settings if the only configured storage is Redis.

    Redis only stores registrations, so everything else needs an SQL database.
    """
    urls = builder.get_list_setting("storage", "urls")
    if urls and all(url.startswith("redis") for url in urls):
        builder.append_to_list_setting("storage", "urls", "sqlite:///sipherd.db")


def _mark_caches(builder: SettingsBuilder, notes: Mapping[str, str]) -> None:
    """Let the tables with short-lived entries evict, because a script goes on after a write that has failed."""
    for setting, value in notes.items():
        table = re.fullmatch(r"\[tables\.([\w-]+)\] (seconds|capacity)", setting)
        if table and (table[1] in _INTERNAL_TABLES or (table[2] == "seconds" and value != "0")):
            builder.set_setting(f"[tables.{table[1]}] cache", True)
