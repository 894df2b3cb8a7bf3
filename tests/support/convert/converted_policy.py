"""Runs a converted script in a `PolicyKit`."""

from __future__ import annotations

from pathlib import Path

from sipherd.testing import PolicyKit
from tests.support.convert.conversion import convert_text, lint_errors

USERS = {"alice": "secret"}
GATEWAY = {"members": {"a": {"uri": "sip:192.0.2.7"}}}


def converted_kit(directory: Path, text: str, **given: object) -> PolicyKit:
    """Return a `PolicyKit` that runs the converted script."""
    convert_text(directory, text, "script.cfg")
    assert lint_errors(directory) == []
    return PolicyKit(settings=directory / "sipherd.toml", users=USERS, **given)  # type: ignore[arg-type]


def call(kit: PolicyKit, uri: str, **given: object) -> str:
    """Send an INVITE and return the forwarded request or the response, as text."""
    return str(kit.request("INVITE", uri, **given)[-1])  # type: ignore[arg-type]
