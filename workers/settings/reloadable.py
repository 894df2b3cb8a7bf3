"""Which settings a running server takes over, and which take a restart."""

from __future__ import annotations

from typing import Any, Final

from workers.settings.declaration import LIVE
from workers.settings.sections import Config
from workers.settings.value_types import Section

_CANNOT_CHANGE: Final = "cannot change while the server runs: restart it, or put the old value back"

TABLES: Final = "tables"  # each has a file, which has its capacity

# Everything else is fixed while the server runs: it shapes files, sockets or processes.
LIVE_SETTINGS: Final[dict[str, frozenset[str]]] = {
    section: frozenset(
        name for name, field in model.annotation.model_fields.items() if LIVE in field.metadata
    )
    for section, model in Config.model_fields.items()
    if isinstance(model.annotation, type) and issubclass(model.annotation, Section)
}


def fixed(config: Config) -> dict[str, dict[str, Any]]:
    """What cannot change while the server runs, in a form that other versions read as well."""
    found = {
        section: getattr(config, section).model_dump(mode="json", exclude=live)
        for section, live in LIVE_SETTINGS.items()
    }
    if not config.flood.enabled:  # else its files are there, whatever wrong_passwords says
        found["flood"]["wrong_passwords"] = config.flood.wrong_passwords > 0
    return {**found, TABLES: {name: each.capacity for name, each in config.tables.items()}}


def moved(old: dict[str, dict[str, Any]], config: Config) -> list[str]:
    """A sentence for each difference between what another version has as `fixed` and `config`."""
    now = fixed(config)
    tables = now.pop(TABLES)
    before = old.get(TABLES, tables)  # 0.1.0 has none
    names = sorted(tables.keys() | before.keys())
    found = [name for name in names if tables.get(name) != before.get(name)]
    return [f"[{TABLES}.{name}] {_CANNOT_CHANGE}" for name in found] + [
        f"[{section}] {name} {_CANNOT_CHANGE}"
        for section, values in now.items()
        for name, value in values.items()
        if name in old.get(section, {})
        and _differ(old[section][name], value, getattr(getattr(config, section), name))
    ]


def _differ(old: Any, new: Any, typed: Any) -> bool:
    """Whether a setting has another value; `typed` is the new one before it was written down.

    That only one version knows a field of it makes no difference, but one more key of a table does.
    """
    if old is None:
        return new is not None
    if isinstance(new, dict) and not isinstance(typed, dict):
        known = old.keys() & new.keys()
        return any(_differ(old[name], new[name], getattr(typed, name)) for name in known)
    if isinstance(typed, dict):
        pairs = zip(new.items(), typed.values(), strict=True)
        return old.keys() != new.keys() or any(_differ(old[k], v, t) for (k, v), t in pairs)
    if isinstance(typed, tuple) and isinstance(new, list):
        return len(old) != len(new) or any(map(_differ, old, new, typed))
    return bool(old != new)


def changes(old: Config, new: Config) -> list[tuple[str, str]]:
    """(section, setting) of everything in which two configurations differ."""
    found = []
    for section in type(old).model_fields:
        ours, theirs = getattr(old, section), getattr(new, section)
        if isinstance(ours, Section):
            was, now = ours.model_dump(), theirs.model_dump()  # with what others know listeners by
            found += [(section, name) for name, value in was.items() if now[name] != value]
        elif isinstance(ours, dict):
            names = sorted(ours.keys() | theirs.keys())
            found += [(section, name) for name in names if ours.get(name) != theirs.get(name)]
    return found
