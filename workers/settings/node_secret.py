"""Decides which text the node's key is derived from, and warns if that text is easy to guess.

Version 1.0.0 did not resolve `env:NAME` or `file:NAME` in `[node] secret`, and derived the key from that reference
itself. Established calls and cluster peers depend on the key, so an in-place upgrade stores the reference in
`LEGACY_SECRET_FILE`, and it stays in use for as long as that file exists.
"""

from __future__ import annotations

from collections.abc import Iterator
from contextlib import suppress
from typing import Final

from workers.settings.node import NodeSettings
from workers.settings.secret_values import ENV_PREFIX, FILE_PREFIX

LEGACY_SECRET_FILE: Final = "legacy-secret"
# Every secret that the manual or the examples show, or showed in a released version.
PUBLIC_EXAMPLE_SECRETS: Final = (
    "change me to something long and random",
    "a secret of this example, replace it",
    "a long word that both servers know",
)


def is_legacy_secret(node: NodeSettings, running_secret: object) -> bool:
    """Return True if a server's secret is the unresolved form of the configured one."""
    return bool(node.secret_reference) and running_secret == node.secret_reference


def keep_legacy_secret(node: NodeSettings, running_secret: object) -> None:
    """Keep the key of the server that is being upgraded, if it has not resolved its secret."""
    if is_legacy_secret(node, running_secret):
        (node.runtime_dir / LEGACY_SECRET_FILE).write_bytes(node.secret_reference.encode())


def discard_legacy_secret(node: NodeSettings) -> None:
    """Switch to the configured secret."""
    (node.runtime_dir / LEGACY_SECRET_FILE).unlink(missing_ok=True)


def find_secret_in_use(node: NodeSettings) -> str | None:
    """Return the text from which the key is derived, or None if the node generates its key."""
    with suppress(OSError):
        if is_legacy_secret(node, (node.runtime_dir / LEGACY_SECRET_FILE).read_text("utf-8", "replace")):
            return node.secret_reference
    return node.secret


def guessable_secret_warnings(node: NodeSettings) -> Iterator[str]:
    """Yield a warning if the secret in use is easy to guess, which would let an attacker forge Route headers."""
    if find_secret_in_use(node) != node.secret:
        remedy = f"stop all nodes at a quiet time, delete {node.runtime_dir / LEGACY_SECRET_FILE} and start them"
    else:
        remedy = "replace it with the output of `openssl rand -hex 32`"
    if (find_secret_in_use(node) or "").startswith((ENV_PREFIX, FILE_PREFIX)):
        yield f"[node] secret is still the name of its variable or file, which is easy to guess: {remedy}"
