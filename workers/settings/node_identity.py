"""Finds this node in a configuration file that all nodes of a cluster share."""

from __future__ import annotations

import os
import re
import socket
from contextlib import suppress
from pathlib import Path
from typing import Any, Final

from workers.settings.secret_values import ENV_PREFIX, FILE_PREFIX, resolve_secret

# What is added to the number in the host name. A StatefulSet counts from 0, which is not a valid ID.
_OFFSET_BY_KEYWORD: Final = {"hostname": 0, "ordinal": 1}


def resolve_node_id(value: object, directory: Path) -> object:
    """Return the number that a `[node] id` refers to, or the value itself if it is not a reference."""
    if isinstance(value, str) and value in _OFFSET_BY_KEYWORD:
        # a pod on the host network has the host name of its Kubernetes node
        name = os.environ.get("POD_NAME", socket.gethostname()).partition(".")[0]
        if not (number := re.search(r"\d+$", name)):
            raise ValueError(f"needs a host name that ends with a number, not {name}")
        return int(number[0]) + _OFFSET_BY_KEYWORD[value]
    if isinstance(value, str) and value.startswith((ENV_PREFIX, FILE_PREFIX)):
        if not (text := resolve_secret(value, directory)).isdecimal():
            raise ValueError("does not contain a number")
        return int(text)
    return value


def add_default_bind(settings: dict[str, Any], directory: Path) -> None:
    """Default `[cluster] bind` in unvalidated settings to this node's own entry in `peers`."""
    with suppress(LookupError, TypeError, AttributeError, ValueError):  # the validation reports any mistake
        node_id = resolve_node_id(settings["node"].get("id", 1), directory)
        settings["cluster"].setdefault("bind", settings["cluster"]["peers"][str(node_id)])
