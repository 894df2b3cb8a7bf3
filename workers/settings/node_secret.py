"""Finds the node secrets that are easy to guess."""

from __future__ import annotations

from collections.abc import Iterator
from typing import Final

from workers.settings.node import NodeSettings
from workers.settings.secret_values import ENV_PREFIX, FILE_PREFIX

# Every secret that the manual or the examples show, or showed in a released version.
PUBLIC_EXAMPLE_SECRETS: Final = (
    "change me to something long and random",
    "a secret of this example, replace it",
    "a long word that both servers know",
)


def guessable_secret_warnings(node: NodeSettings) -> Iterator[str]:
    """Yield a warning if the secret is easy to guess, which would let an attacker forge Route headers."""
    if (node.secret or "").startswith((ENV_PREFIX, FILE_PREFIX)):
        remedy = "replace it with the output of `openssl rand -hex 32`"
        yield f"[node] secret is still the name of its variable or file, which is easy to guess: {remedy}"
