"""The stored versions: `sipherd cluster versions`, and the configuration of the last one."""

from __future__ import annotations

import sys
import time
from contextlib import suppress
from pathlib import Path
from typing import Any, Final, NamedTuple

from proxy.errors import ConfigError, SipherdError
from sipherd.cluster_admin.file_sets import list_shared_files
from sipherd.cluster_admin.node_files import NodeFiles
from sipherd.cluster_admin.versions import Version, list_changed
from workers.settings.file import load_config
from workers.settings.secret_values import NeededSecrets
from workers.settings.sections import Config
from workers.settings.text_files import decode_text_file
from workers.settings.toml_file import runtime_dir
from workers.system.login_names import find_operator_name

_MAX_LISTED_FILES: Final = 4


def store_first_version(path: Path) -> None:
    """Store a cluster node's present files, unless it has a version, so that later edits can be recognised."""
    config = load_config(path, NeededSecrets.NONE)
    files = NodeFiles(config.path.parent, config.node.runtime_dir)
    if not config.cluster.is_clustering_enabled:
        return
    with files.locked("`sipherd cluster versions --init`"):
        if not files.state.log:
            files.record_version(list_shared_files(config), config.node.id, find_operator_name())


class UsableConfig(NamedTuple):
    """A valid configuration. `stored_content` is None if it is that of the file, and otherwise a version's text."""

    config: Config
    stored_content: bytes | None


def load_usable_config(path: Path, secrets: NeededSecrets) -> UsableConfig:
    """Return the configuration. If an unfinished edit has made it invalid, warn and return that of the last version."""
    try:
        return UsableConfig(load_config(path, secrets), None)
    except ConfigError as error:
        with suppress(SipherdError, OSError):  # only root can read the versions
            if (stored := load_stored_config(path, secrets)) is not None:
                reason = error.errors[0].removesuffix(".")
                print(f"sipherd: warning: {reason}. The last applied version is used instead.", file=sys.stderr)
                return stored
        raise


def load_stored_config(path: Path, secrets: NeededSecrets) -> UsableConfig | None:
    """Return the configuration of the last version; None if there is no valid one."""
    files = NodeFiles(path.absolute().parent, runtime_dir(path))
    log = files.read_state().log
    entries = log[-1].files if log else {}
    entry = entries.get(path.name)
    if entry is not None and entry.kind == "link":
        entry = entries.get(entry.target)
    for content in files.read_contents([entry.digest] if entry else []).values():
        with suppress(ConfigError, UnicodeDecodeError):
            return UsableConfig(load_config(path, secrets, decode_text_file(content)), content)
    return None


def list_versions(path: Path) -> dict[str, Any]:
    """Return this node's versions, the oldest first, and the files that differ from the last one."""
    files = NodeFiles(path.absolute().parent, runtime_dir(path))
    files.state = files.read_state()
    log = files.state.log
    rows = []
    by_id = {version.id: version for version in log}
    for preceding, version in zip([None, *log], log, strict=False):
        earlier = by_id.get(version.previous, preceding)  # they differ if nodes have applied versions separately
        names = list_changed(earlier.files, version.files) if earlier else ["all"]
        if len(names) > _MAX_LISTED_FILES:
            names[_MAX_LISTED_FILES:] = [f"and {len(names) - _MAX_LISTED_FILES} more"]
        rows.append(
            {
                "version": version.number,
                "time": time.strftime("%Y-%m-%d %H:%M:%S", time.localtime(version.time)),
                "node": version.node,
                "operator": version.operator,
                "change": f"back to version {version.restores}" if version.restores else ", ".join(names),
            }
        )
    edited = list_changed(log[-1].files, files.take_snapshot(_list_present_files(path, log[-1])).files) if log else []
    return {"versions": rows, "edited": edited}


def _list_present_files(path: Path, last: Version) -> list[str]:
    """Return the names of the shared files; those of the last version while the configuration is invalid."""
    try:
        return list_shared_files(load_config(path, NeededSecrets.NONE))
    except ConfigError:
        return list(last.files)
