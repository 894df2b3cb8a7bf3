"""Determines which settings take effect on reload and which require a restart."""

from __future__ import annotations

from collections.abc import Sequence
from typing import Any, Final

from workers.settings.declaration import RELOADABLE
from workers.settings.sections import Config
from workers.settings.value_types import SettingsSection

_RESTART_REQUIRED_TEXT: Final = "cannot be changed while the server is running: restart it, or restore the old value"

# each table has a file whose size depends on its capacity
SCRIPT_TABLES_SECTION_NAME: Final = "tables"

# The defaults of 1.4 that a live upgrade may replace, because the new version adds the files and processes for them.
_FORMER_DEFAULTS: Final[dict[tuple[str, str], object]] = {
    ("cluster", "seed"): False,
    ("dialog", "enabled"): False,
    ("dialog", "cdr_file"): None,
    ("dialog", "sharing_tag"): "",
    ("location", "sharing_tag"): "",
}
_FORMER_TABLE_CAPACITY: Final = 10_000
_FORMER_RATE_LIMIT_CAPACITY: Final = 1_024
_DEFAULTS_VERSION_KEY: Final = "defaults_version"  # in `[node]`; 1.4 does not report it

# All other settings require a restart, because they determine files, sockets or processes.
RELOADABLE_SETTINGS: Final[dict[str, frozenset[str]]] = {
    section: frozenset(name for name, field in model.annotation.model_fields.items() if RELOADABLE in field.metadata)
    for section, model in Config.model_fields.items()
    if isinstance(model.annotation, type) and issubclass(model.annotation, SettingsSection)
}


def restart_only_settings(config: Config) -> dict[str, dict[str, Any]]:
    """Return the settings that a reload cannot change, as plain JSON data that another program
    version can compare in a live upgrade.
    """
    values = {
        section: getattr(config, section).model_dump(mode="json", exclude=reloadable)
        for section, reloadable in RELOADABLE_SETTINGS.items()
    }
    values["node"]["secret"] = config.node.secret
    values["node"][_DEFAULTS_VERSION_KEY] = 2
    # Nodes can join any cluster, but whether it has `homes` determines the size of a table.
    clusters = zip(
        (config.cluster, *config.cluster.further), (values["cluster"], *values["cluster"]["further"]), strict=True
    )
    for member, member_values in clusters:
        member_values.pop("peers", None)
        member_values["homes"] = {address: list(nodes) for address, nodes in member.homes.items()}
    # with flood protection enabled, its files exist regardless of wrong_passwords
    if not config.flood.enabled:
        values["flood"]["wrong_passwords"] = config.flood.wrong_passwords > 0
    values["control"]["api_token"] = next(iter(config.control.api_tokens), "")  # see `restart_required_errors`
    # a reload can replace the authorities, but cannot start or stop the lookups process for them
    if not config.uses_http_client:
        values["stir"]["authorities"] = config.stir.authorities is not None
    return {
        **values,
        SCRIPT_TABLES_SECTION_NAME: {name: table_settings.capacity for name, table_settings in config.tables.items()},
    }


def settings_for_upgrade(config: Config) -> dict[str, dict[str, Any]]:
    """Return the settings to hand over to another version, which may be release 1.4 in a rollback.

    That release must not take our defaults of the capacities and of `seed` for changes. It adopts our files.
    """
    values = restart_only_settings(config)
    values["ratelimit"]["capacity"] = values["ratelimit"]["capacity"] or _FORMER_RATE_LIMIT_CAPACITY
    tables = values[SCRIPT_TABLES_SECTION_NAME]
    tables |= {name: _FORMER_TABLE_CAPACITY for name, capacity in tables.items() if capacity is None}
    _remove_default_seeds([config.cluster, *config.cluster.further], [values["cluster"], *values["cluster"]["further"]])
    return values


def _remove_default_seeds(clusters: Sequence[SettingsSection], values: list[dict[str, Any]]) -> None:
    for cluster, cluster_values in zip(clusters, values, strict=True):
        if "seed" not in cluster.model_fields_set:
            del cluster_values["seed"]


def restart_required_errors(old: dict[str, dict[str, Any]], config: Config) -> list[str]:
    """Return an error message for each setting that `config` changes although that needs a restart."""
    return [f"{name} {_RESTART_REQUIRED_TEXT}" for name in list_restart_settings(old, config)]


def list_restart_settings(old: dict[str, dict[str, Any]], config: Config) -> list[str]:
    """Return the settings that `config` changes although they cannot be changed without a restart.

    `old` holds the running server's values, as returned by `restart_only_settings`. In a live
    upgrade, they come from another sipherd version.
    """
    now = restart_only_settings(config)
    if config.needs_database_without_api or (config.control.api_tokens and old.get("control", {}).get("api_token")):
        del now["control"]["api_token"]  # it matters only if it alone starts or stops the storage process
    if now["node"].pop(_DEFAULTS_VERSION_KEY) != old.get("node", {}).get(_DEFAULTS_VERSION_KEY):
        for (section, name), former_default in _FORMER_DEFAULTS.items():
            is_omitted = name not in getattr(config, section).model_fields_set
            if is_omitted and old.get(section, {}).get(name) == former_default:
                del now[section][name]
        _remove_default_seeds(config.cluster.further, now["cluster"]["further"])
    tables = now.pop(SCRIPT_TABLES_SECTION_NAME)
    old_tables = old.get(SCRIPT_TABLES_SECTION_NAME, {})
    names = sorted(tables.keys() | old_tables.keys())
    # A table with the default capacity of release 1.4 keeps that until the next restart.
    pairs = {name: (old_tables.get(name, 0), tables.get(name, 0)) for name in names}
    changed = [name for name, pair in pairs.items() if pair[0] != pair[1] and pair != (_FORMER_TABLE_CAPACITY, None)]
    if (old.get("ratelimit", {}).get("capacity"), now["ratelimit"]["capacity"]) == (_FORMER_RATE_LIMIT_CAPACITY, None):
        del now["ratelimit"]["capacity"]
    return [f"[{SCRIPT_TABLES_SECTION_NAME}.{name}]" for name in changed] + [
        f"[{section}] {_name_as_written(section, name, config)}"
        for section, values in now.items()
        for name, value in values.items()
        if name in old.get(section, {}) and _setting_changed(name, old[section][name], value, getattr(config, section))
    ]


def _name_as_written(section: str, name: str, config: Config) -> str:
    """Return the name of a changed setting. The first token starts the storage process, whichever setting has it."""
    if (section, name) == ("control", "api_token") and name not in config.control.model_fields_set:
        return "whether there is a token for the REST API, on a server without a database,"
    if section == "dialog" and name in ("enabled", "cdr_file") and name not in config.dialog.model_fields_set:
        return f"{name}, whose default depends on whether there are gateways or other features that need it,"
    return name


def _setting_changed(name: str, old: Any, new: Any, section: object) -> bool:
    if name == "homes":
        return bool(old) != bool(new)
    return _value_changed(old, new, getattr(section, name))


def _value_changed(old: Any, new: Any, new_unserialized: Any) -> bool:
    """Return True if a setting's value has changed.

    The values may come from different sipherd versions, so a field that only one of them has is
    ignored. In a setting that is a dict, an added or removed key does count as a change.

    Args:
        old: The previous value, as JSON data.
        new: The new value, as JSON data.
        new_unserialized: The new value as a Python object. It tells a real dict from an object with
            fields, which look alike in JSON.
    """
    if old is None:
        return new is not None
    if isinstance(new, dict) and not isinstance(new_unserialized, dict):
        common_keys = old.keys() & new.keys()
        return any(_setting_changed(name, old[name], new[name], new_unserialized) for name in common_keys)
    if isinstance(new_unserialized, dict):
        pairs = zip(new.items(), new_unserialized.values(), strict=True)
        return old.keys() != new.keys() or any(_value_changed(old[k], v, t) for (k, v), t in pairs)
    if isinstance(new_unserialized, tuple) and isinstance(new, list):
        return len(old) != len(new) or any(map(_value_changed, old, new, new_unserialized))
    return bool(old != new)


def changed_settings(old: Config, new: Config) -> list[tuple[str, str]]:
    """Return (section, setting) for every difference between two configurations."""
    changes = []
    for section in type(old).model_fields:
        old_section, new_section = getattr(old, section), getattr(new, section)
        if isinstance(old_section, SettingsSection):
            # the dumps include advertised addresses
            old_values, now = old_section.model_dump(), new_section.model_dump()
            changes += [(section, name) for name, value in old_values.items() if now[name] != value]
        elif isinstance(old_section, dict):
            names = sorted(old_section.keys() | new_section.keys())
            changes += [(section, name) for name in names if old_section.get(name) != new_section.get(name)]
    old_files, new_files = old.stir.file_contents_by_setting, new.stir.file_contents_by_setting
    rewritten = [("stir", name) for name in new_files if old_files.get(name) != new_files[name]]
    return changes + [item for item in rewritten if item not in changes]
