"""`sipherd cluster export` and `join`: copy a cluster's configuration, with its policy and keys, to another node."""

from __future__ import annotations

import os
import subprocess
import sys
import tomllib
from pathlib import Path

from pydantic import Base64Bytes, BaseModel, ValidationError

from proxy.errors import SipherdError
from workers.backup.config_files import find_config_files
from workers.backup.databases import is_sqlite_database, list_sqlite_files
from workers.backup.directory_scan import DirectoryScan
from workers.cluster_setup.host_files import NODE_ID_FILE, changing_files, find_server_owner
from workers.settings.file import load_config
from workers.settings.host_values import look_up_host
from workers.settings.secret_values import NeededSecrets
from workers.settings.sections import Config
from workers.settings.toml_file import read_config_text
from workers.system.durable_files import sync_new_entry
from workers.system.kernel_addresses import is_assigned_address
from workers.system.pure_python import SOURCE_ROOT_DIRECTORY
from workers.system.systemd_units import SystemdUnits


class _Export(BaseModel):
    """The output of `sipherd cluster export`, as JSON."""

    config: str
    runtime_dir: Path
    peer_hosts: dict[int, str]
    files: dict[str, Base64Bytes]  # relative to the configuration file


def export_config(path: Path) -> tuple[str, list[str]]:
    """Return the input for `join_cluster`, and a note for each needed file that it lacks."""
    config, text = load_config(path, NeededSecrets.NONE), read_config_text(path)
    if not config.cluster.shared_key or not isinstance(tomllib.loads(text)["node"].get("id"), str):
        raise SipherdError(f"{path} is specific to this node: `sipherd cluster init` writes one for all nodes")
    directory, files, notes = config.path.parent, {}, []
    for file in find_config_files(config, (), DirectoryScan(config)).values():
        if not file.is_relative_to(directory):
            notes.append(f"{file} is outside {directory}: copy it yourself.")
        elif file.name != NODE_ID_FILE and file.suffix != ".old" and not is_sqlite_database(file):
            files[str(file.relative_to(directory))] = file.read_bytes()
    hosts = {node: url.host for node, url in config.cluster.peers.items()}
    export = _Export.model_construct(config=text, runtime_dir=config.node.runtime_dir, peer_hosts=hosts, files=files)
    return export.model_dump_json(), notes


def join_cluster(path: Path, data: bytes, node_id: int | None, keepalived_file: Path) -> list[str]:
    """Install another node's exported configuration; return the lines to print."""
    try:
        export = _Export.model_validate_json(data)
    except ValidationError:
        raise SipherdError("the input is not the output of `sipherd cluster export`") from None
    if any(os.path.isabs(name) or ".." in Path(name).parts for name in export.files):
        raise SipherdError("the input has a file outside the configuration's directory")
    node_id = _find_own_id(export.peer_hosts, node_id)
    with changing_files(export.runtime_dir) as files:
        for name, content in (
            export.files | {NODE_ID_FILE: b"%d\n" % node_id, path.name: export.config.encode()}
        ).items():
            files.write(path.parent / name, content)
        config = load_config(path, NeededSecrets.DATABASES)
        files.write_keepalived_config(config, keepalived_file)
        if config.cluster.provisioned:
            _create_tables(config)
        files.write_drop_ins(config, SystemdUnits())
    return [
        *files.messages,
        f"This is node {node_id}. Start sipherd, sipherd-health and keepalived, or reload sipherd.",
    ]


def _find_own_id(peer_hosts: dict[int, str], given_id: int | None) -> int:
    if given_id is None:
        found = [node for node, host in peer_hosts.items() if any(map(is_assigned_address, look_up_host(host)))]
    else:
        found = [node for node in peer_hosts if node == given_id]
    if len(found) != 1:
        peers = ", ".join(f"node {node} at {host}" for node, host in peer_hosts.items())
        raise SipherdError(f"cannot tell which peer this host is ({peers}): add it to [cluster] peers, or use --node")
    return found[0]


def _create_tables(config: Config) -> None:
    """Run `sipherd db create` as the server's user, who must own an SQLite file."""
    user, group = find_server_owner(config.node.runtime_dir)
    command = [sys.executable, "-m", "workers", "db", "create", "-c", str(config.path)]
    result = subprocess.run(command, user=user, group=group, cwd=SOURCE_ROOT_DIRECTORY, capture_output=True, text=True)
    if result.returncode:
        raise SipherdError(f"cannot create the database tables: {result.stderr.strip().removeprefix('sipherd: ')}")
    for database in filter(Path.exists, list_sqlite_files(config)):
        sync_new_entry(database)
