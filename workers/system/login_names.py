"""The person who runs a command."""

from __future__ import annotations

import os
import pwd


def find_sudo_user() -> str:
    """Return the user who has called sudo for this process; empty if there is none."""
    name = os.environ.get("SUDO_USER", "")
    return name if name.isprintable() else ""


def find_operator_name() -> str:
    """Return the user who has called sudo for this process, or else the one who runs it."""
    try:
        return find_sudo_user() or pwd.getpwuid(os.getuid()).pw_name
    except KeyError:
        return f"uid:{os.getuid()}"
