"""Rows of the OpenSIPS `clusterer` table."""

from __future__ import annotations

from proxy.storage.queries import FieldValues


def row(node: int, state: int = 1) -> FieldValues:
    """Return a row of the OpenSIPS `clusterer` table."""
    url = b"bin:10.0.0.%d:5555" % node
    return [b"%d" % node, b"1", b"%d" % node, url, b"%d" % state, b"3", b"50", None, None, None]
