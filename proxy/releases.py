"""The oldest release with which this one can share a cluster, or from which it can take over in place."""

from __future__ import annotations

import re
from typing import Final

_OLDEST_SUPPORTED_RELEASE: Final = (1, 4)
OLDEST_SUPPORTED_VERSION: Final = "{}.{}".format(*_OLDEST_SUPPORTED_RELEASE)
UPGRADE_PATH_ADVICE: Final = f"upgrade it to {OLDEST_SUPPORTED_VERSION} first, or stop all nodes to upgrade them"


def is_unsupported_version(version: str) -> bool:
    """Return True if a version such as 1.3.0 is too old. Return False if it has no number, as in a source tree."""
    match = re.match(r"([0-9]{1,9})\.([0-9]{1,9})", version)
    return match is not None and (int(match[1]), int(match[2])) < _OLDEST_SUPPORTED_RELEASE


def describe_unsupported_version(version: str) -> str:
    """Return the predicate of an error message about a node or process that is too old."""
    return f"runs sipherd {version}: {UPGRADE_PATH_ADVICE}"
