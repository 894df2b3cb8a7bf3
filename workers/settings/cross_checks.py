"""Validation across several settings. Each error is a (setting path, message) pair."""

from __future__ import annotations

from collections.abc import Iterator

from proxy.errors import SipherdError
from proxy.limits.bounds import MAX_GATEWAYS
from proxy.storage.modes import SQL_ONLY
from workers.settings import cluster_rules
from workers.settings.gateways import GatewaySettings
from workers.settings.sections import Config
from workers.settings.stir import find_stir_config_errors

SettingProblem = tuple[tuple[str, ...], str]


def find_cross_setting_errors(config: Config) -> Iterator[SettingProblem]:
    """Yield the configuration errors that only show when several settings are compared."""
    for setting in (
        cluster_rules.find_cluster_config_errors,
        _check_accounts,
        _check_gateways,
        _check_push,
        _check_sql_requirements,
        _check_tls,
    ):
        yield from setting(config)
    yield from find_stir_config_errors(config.stir)


def _check_accounts(config: Config) -> Iterator[SettingProblem]:
    """Yield an error if a tenant's account could create a user who authenticates in every domain."""
    if not config.auth.use_domain and any(account.tenant for account in config.control.accounts):
        yield ("control", "accounts"), "[control] accounts with a tenant need [auth] use_domain = true"


def _check_gateways(config: Config) -> Iterator[SettingProblem]:
    """Yield the errors in the `[gateways]` sections."""
    first_definitions: dict[str, tuple[str, GatewaySettings]] = {}
    listeners = {str(endpoint) for endpoints in config.listen.by_transport.values() for endpoint in endpoints}
    path: tuple[str, ...]
    gateway_names = {name for members in config.gateways.values() for name in members.members}
    count = len(gateway_names) + len(config.media.rtpengine)
    if count > MAX_GATEWAYS:
        message = f"[gateways] has {count:,} gateways, including the media relays of [media]"
        largest = max(config.gateways, key=lambda name: len(config.gateways[name].members))
        yield ("gateways", largest), f"{message}: the limit is {MAX_GATEWAYS:,}"
    for group, members in config.gateways.items():
        if members.table and members.members:
            path = ("gateways", group, "members")
            yield path, f"[gateways.{group}] has both members and a table: use only one of them"
        if members.order == "free" and not config.dialog.enabled:
            path = ("gateways", group, "order")
            yield path, f"[gateways.{group}] order free needs [dialog] enabled = true"
        for name, member in members.members.items():
            path = ("gateways", group, "members", name)
            title = f"[gateways.{group}] {name}"
            if member.needs_dialog_tracking and not config.dialog.enabled:
                yield path, f"{title} sets calls or username, which need [dialog] enabled = true"
            if member.listener is not None and str(member.listener) not in listeners:
                yield path, f"{title} has a listener that is not in [listen]"
            first_group, first_member = first_definitions.setdefault(name, (group, member))
            normalized = member.model_copy(update={"weight": first_member.weight, "priority": first_member.priority})
            if normalized != first_member:
                yield path, f"{title} differs from the gateway {name} in [gateways.{first_group}]"


def _check_push(config: Config) -> Iterator[SettingProblem]:
    """Yield the errors in `[push]`."""
    if config.push.supported_providers and config.storage.mode == SQL_ONLY:
        yield ("push",), "[push] does not work with [storage] mode sql-only"


def _check_sql_requirements(config: Config) -> Iterator[SettingProblem]:
    """Yield an error for each feature that needs an SQL database if none is configured."""
    feature_flags: dict[tuple[str, ...], bool] = {
        ("auth", "enabled"): config.auth.enabled,
        ("control", "api_token"): bool(config.control.api_token),
        ("control", "accounts"): any(account.token for account in config.control.accounts),
        ("dialog", "db_mode"): config.dialog.is_stored_in_database,
        ("cluster", "from_database"): config.cluster.from_database,
        ("cluster", "provisioned"): bool(config.cluster.provisioned),
    }
    # A reload can add these settings, when it is too late to open the default database.
    table_settings: dict[tuple[str, ...], bool] = {("media", "table"): bool(config.media.table)}
    for name, group in config.gateways.items():
        table_settings["gateways", name, "table"] = bool(group.table)
    if not config.storage.sql_urls:
        checked_settings = feature_flags | table_settings
        message = "needs an SQL database in [storage] urls, in addition to the store for registrations"
    elif "urls" not in config.storage.model_fields_set:
        checked_settings = table_settings
        message = "needs a database in [storage] urls"
    else:
        return
    for setting, is_set in checked_settings.items():
        if is_set:
            yield setting, f"[{'.'.join(setting[:-1])}] {setting[-1]} {message}"


def _check_tls(config: Config) -> Iterator[SettingProblem]:
    """Yield the TLS errors in `[listen]`, `[tls]` and `[control]`."""
    listen, tls = config.listen, config.tls
    for name in ("tls", "wss"):
        if getattr(listen, name) and tls.certificate is None:
            yield ("listen", name), f"[listen] {name} needs [tls] certificate and key"
            return
    for section, settings in (("tls", tls), ("control", config.control.tls)):
        if settings.certificate is not None:
            from workers.settings.certificates import TlsContexts  # import ssl only if TLS is used

            try:
                TlsContexts(settings)
            except SipherdError as error:
                yield (section, "certificate"), f"[{section}] {str(error).removesuffix('.')}"
