"""Says what remains of a person after `sipherd user remove --erase`, and until when."""

from __future__ import annotations

import re
from collections.abc import Iterator
from contextlib import suppress
from datetime import UTC, datetime, timedelta
from pathlib import Path
from typing import Final

from workers.settings.sections import Config
from workers.storage.setup import sqlite_file
from workers.system.systemd_units import SystemdUnits

_BACKUP_TIMER: Final = "sipherd-backup.timer"
_BACKUP_DAYS: Final = 7  # it writes one archive for each day of the week
_LOGROTATE_FILE: Final = "etc/logrotate.d/sipherd"
_DAYS_BY_ROTATION: Final = {"daily": 1, "weekly": 7, "monthly": 31, "yearly": 366}


def describe_remains(config: Config, now_ms: int, root: Path = Path("/")) -> list[str]:
    """Return a sentence for each place that may still have data of a user who is erased now.

    The sentences follow from this node's settings, and from its backup timer and logrotate rules below `root`.
    """
    now = datetime.fromtimestamp(now_ms / 1_000, UTC)
    return [
        *_describe_cdrs(config, now),
        _describe_backups(now, root),
        _describe_log(config, now, root),
        *_describe_databases(config, now),
        f"The server's tables in {config.node.runtime_dir} keep ended registrations, calls and spending totals until "
        "their space is reused.",
        "Other users' settings, such as a forward, and their entries in the change log may still have the number.",
    ]


def _format_day(now: datetime, days: int) -> str:
    return f"{now + timedelta(days):%Y-%m-%d}"


def _describe_cdrs(config: Config, now: datetime) -> Iterator[str]:
    dialog = config.dialog
    if dialog.writes_cdr_file:
        yield f"The user's CDRs remain in {dialog.cdr_file} and its rotated files until you delete those files."
    if config.keeps_cdr_copies:
        yield f"The copies of the CDRs, which queries read, remain until {_format_day(now, dialog.cdr_copy_days)}."
    if dialog.enabled and dialog.cdr_tables:
        yield "The CDRs in the tables acc and missed_calls remain until you delete those rows."
    if config.webhook.url:
        yield "The webhook's receiver has got events about the user."


def _describe_backups(now: datetime, root: Path) -> str:
    if not SystemdUnits(root).is_enabled(_BACKUP_TIMER):
        return "Any backup that you have made has the user and the CDRs until you delete it."
    return (
        f"The nightly backups have the user until {_format_day(now, _BACKUP_DAYS)}, and later ones still have the CDRs "
        "of their last 100 days. Your own copies of backups remain until you delete them."
    )


def _describe_log(config: Config, now: datetime, root: Path) -> str:
    if (file := config.log.file) is None:
        return "The log lines about the user remain for as long as the journal or your log collector keeps them."
    if days := _read_rotation_days(file, root):
        return f"The log lines about the user remain in {file} and its rotated files until {_format_day(now, days)}."
    return f"The log lines about the user remain in {file} until you delete them."


def _read_rotation_days(file: Path, root: Path) -> int:
    """Return after how many days logrotate deletes today's lines; 0 if that is unknown."""
    with suppress(OSError):
        rules = (root / _LOGROTATE_FILE).read_text(errors="replace")
        rule = re.search(rf'(?m)^"?{re.escape(str(file))}"?\s*\{{([^}}]*)', rules)
        period = rule and re.search(rf"(?m)^\s*({'|'.join(_DAYS_BY_ROTATION)})\s*$", rule[1])
        count = rule and re.search(r"(?m)^\s*rotate\s+([0-9]{1,4})\s*$", rule[1])
        if period and count:
            return _DAYS_BY_ROTATION[period[1]] * (int(count[1]) + 1)
    return 0


def _describe_databases(config: Config, now: datetime) -> Iterator[str]:
    until = _format_day(now, config.storage.change_log_days)
    yield f"The change log keeps who has changed the user and when, under a hash of the address, until {until}."
    if any(sqlite_file(url) is None for url in config.storage.urls):
        yield "The database server keeps deleted rows in its free space and its own logs until it reuses them."
