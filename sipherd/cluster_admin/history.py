"""The stored versions: `sipherd cluster versions`."""

from __future__ import annotations

import time
from pathlib import Path
from typing import Any, Final

from proxy.errors import ConfigError
from sipherd.cluster_admin.file_sets import list_shared_files
from sipherd.cluster_admin.node_files import NodeFiles
from sipherd.cluster_admin.versions import Version, list_changed
from workers.settings.file import load_config
from workers.settings.secret_values import NeededSecrets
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
