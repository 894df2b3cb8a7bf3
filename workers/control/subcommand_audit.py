"""Reports the subcommands that change a node, by a signal or by SQL, to the audit log of its running server."""

from __future__ import annotations

from collections.abc import Callable
from contextlib import suppress
from pathlib import Path
from typing import Final

from proxy.errors import ConfigError
from workers.settings.toml_file import runtime_dir

# The `user` and `tenant` commands need no note, because their changes are logged. It would outlive an erasure.
AUDITED_SUBCOMMANDS: Final = frozenset(
    {
        "reload",
        "stop",
        "upgrade",
        "cdr forget-gaps",
        "cdr replay",
        "db create",
        "db upgrade",
        "db import",
        "db import-aliases",
        "db import-rates",
        "db import-routes",
        "db import-tenants",
        "db remove-rates",
    }
)


def run_audited(subcommand: Callable[[], int | None], argv: list[str], config: Path) -> int | None:
    """Run a subcommand and report it. Its arguments hold no secret, because passwords come from standard input."""
    if argv[0] == "stop":  # no server will be left to log the outcome
        _send_note(config, argv, "requested")
        return subcommand()
    status: int | None = 1
    try:
        status = subcommand()
    finally:
        _send_note(config, argv, "failed" if status else "OK")
    return status


def _send_note(config: Path, argv: list[str], outcome: str) -> None:
    from workers.control.client import send_notification

    text = " ".join(("sipherd", *argv)).encode(errors="replace").decode()
    with suppress(ConfigError):  # the subcommand reports it
        send_notification(runtime_dir(config), "audit_note", [text, outcome])
