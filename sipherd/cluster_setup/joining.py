"""`sipherd cluster export` and `join`: copy a cluster's configuration, with its policy and keys, to another node."""

from __future__ import annotations

import grp
import os
import pwd
import subprocess
import sys
import time
import tomllib
from collections.abc import Iterator
from contextlib import contextmanager, suppress
from pathlib import Path

from pydantic import Base64Bytes, BaseModel, Field, ValidationError

from proxy.errors import SipherdError
from sipherd.backup.databases import list_sqlite_files
from sipherd.cluster_admin.file_sets import (
    IGNORE_FILE,
    list_shared_files,
    list_used_files,
    require_shared_config,
    take_snapshot,
)
from sipherd.cluster_admin.node_files import Change, NodeFiles
from sipherd.cluster_admin.versions import (
    Contents,
    FileEntry,
    Version,
    compute_digest,
    create_version,
    list_changed,
    list_digests,
)
from sipherd.cluster_setup.host_files import NODE_ID_FILE, HostFiles, changing_files, find_server_owner
from sipherd.cluster_setup.new_pair import adapt_to_pair, list_other_pairs
from workers.settings.file import load_config
from workers.settings.host_values import look_up_host
from workers.settings.secret_values import NeededSecrets
from workers.settings.sections import Config
from workers.settings.toml_file import read_config_text
from workers.system.durable_files import sync_new_entry
from workers.system.kernel_addresses import is_assigned_address
from workers.system.login_names import find_operator_name
from workers.system.pure_python import SOURCE_ROOT_DIRECTORY
from workers.system.systemd_units import SystemdUnits


class _Export(BaseModel):
    """The output of `sipherd cluster export`, as JSON."""

    config: str
    runtime_dir: Path
    peer_hosts: dict[int, str]
    files: dict[str, Base64Bytes]  # relative to the configuration file
    config_name: str
    versions: list[Version] = Field(min_length=1)  # the last one describes the files
    contents: dict[str, Base64Bytes]  # of all versions, by digest
    other_pairs: dict[int, str] = {}  # the hosts of the nodes that only `[[cluster.further]]` lists


def export_config(path: Path) -> tuple[str, list[str]]:
    """Return the input for `join_cluster`, and a note for each needed file that it lacks.

    The present files become a version, so that the two nodes have one in common.
    """
    config = load_config(path, NeededSecrets.NONE)
    require_shared_config(config)
    directory = config.path.parent
    shared = list_shared_files(config)
    if config.path.name not in shared:
        raise SipherdError(f"{IGNORE_FILE} lists {config.path.name}, so each node needs one of its own")
    log, contents = _read_versions(config, shared)
    names = [name for name in log[-1].files if not os.path.isabs(name) and name != config.path.name]
    export = _Export.model_construct(
        config=read_config_text(path),
        runtime_dir=config.node.runtime_dir,
        peer_hosts={node: url.host for node, url in config.cluster.peers.items()},
        files={name: (directory / name).read_bytes() for name in names if (directory / name).is_file()},
        config_name=config.path.name,
        versions=log,
        contents=contents,
        other_pairs=list_other_pairs(config),
    )
    outside = sorted({file for file in list_used_files(config) if not file.is_relative_to(directory)})
    return export.model_dump_json(), [f"{file} is outside {directory}: copy it yourself." for file in outside]


def _read_versions(config: Config, shared: list[str]) -> tuple[list[Version], Contents]:
    """Return this node's versions, which end with the present files, and their contents."""
    files = NodeFiles(config.path.parent, config.node.runtime_dir)
    try:
        with files.locked("`sipherd cluster export`"):
            files.record_version(shared, config.node.id, find_operator_name())
            return files.state.log, files.read_contents(list_digests(version.files for version in files.state.log))
    except PermissionError:  # a user who may read the configuration, but not the versions
        snapshot = take_snapshot(config.path.parent, shared)
        return [
            create_version([], snapshot.files, config.node.id, find_operator_name(), time.time())
        ], snapshot.contents


def join_cluster(path: Path, data: bytes, node_id: int | None, keepalived_file: Path) -> list[str]:
    """Install another node's exported configuration; return the lines to print."""
    try:
        export = _Export.model_validate_json(data)
    except ValidationError:
        raise SipherdError("the input is not the output of `sipherd cluster export`") from None
    if any(os.path.isabs(name) or ".." in Path(name).parts for name in export.files):
        raise SipherdError("the input has a file outside the configuration's directory")
    path = path.absolute()
    node_id = find_own_id(export.peer_hosts | export.other_pairs, node_id)
    setting = tomllib.loads(export.config).get("node", {}).get("runtime_dir")
    runtime_dir = Path(os.path.normpath(path.parent / setting)) if setting else export.runtime_dir
    notes: list[str] = []
    if node_id in export.other_pairs:
        export.config, notes = adapt_to_pair(export.config, node_id)
    if node_id in export.other_pairs or export.config_name != path.name:
        _start_new_log(export, path.name, node_id, runtime_dir)
    files = NodeFiles(path.parent, runtime_dir)
    with (
        files.locked("`sipherd cluster join`"),
        _installing(files, export) as lines,
        changing_files(runtime_dir, files.create_copy_directory) as host_files,
    ):
        host_files.write(path.parent / NODE_ID_FILE, b"%d\n" % node_id)
        set_up_host(host_files, load_config(path, NeededSecrets.DATABASES), keepalived_file)
    return [
        *lines,
        *host_files.messages,
        *(f"{note}." for note in (*files.notes, *notes)),
        f"This is node {node_id}. Run `sipherd setup` to start its services, or reload sipherd.",
    ]


def set_up_host(host_files: HostFiles, config: Config, keepalived_file: Path) -> None:
    """Write keepalived's file and systemd's drop-ins, and create the tables of a database of this node's own."""
    host_files.write_keepalived_config(config, keepalived_file)
    if config.cluster.provisioned:
        create_tables(config)
    host_files.write_drop_ins(config, SystemdUnits())


def _start_new_log(export: _Export, config_name: str, node_id: int, runtime_dir: Path) -> None:
    """Replace the exported versions with a first one, because this node's configuration is not the exported file."""
    group = find_server_owner(runtime_dir)[1]
    private = FileEntry(mode=0o640, owner=str(os.geteuid()), group=str(group))
    with suppress(KeyError):
        private = FileEntry(mode=0o640, owner=pwd.getpwuid(os.geteuid()).pw_name, group=grp.getgrgid(group).gr_name)
    entries = dict(export.versions[-1].files)
    entry = entries.pop(export.config_name, private)
    content = export.config.encode()
    entries[config_name] = (entry if entry.kind == "file" else private).model_copy(
        update={"digest": compute_digest(content)}
    )
    export.contents[entries[config_name].digest] = content
    export.versions = [create_version([], entries, node_id, find_operator_name(), time.time())]


@contextmanager
def _installing(files: NodeFiles, export: _Export) -> Iterator[list[str]]:
    """Install the exported version, and yield the lines to print. An exception restores the former files."""
    after = {name: entry for name, entry in export.versions[-1].files.items() if not os.path.isabs(name)}
    if any(".." in Path(name).parts for name in after):
        raise SipherdError("the input has a file outside the configuration's directory")
    former_log = files.state.log
    former_names = [name for version in former_log[-1:] for name in version.files if not os.path.isabs(name)]
    snapshot = files.take_snapshot([*after, *former_names])
    files.install(Change(before=snapshot.files, after=after, log=export.versions), export.contents)
    try:
        yield [
            f"{'Wrote' if name in after else 'Removed'} {files.directory / name}."
            for name in list_changed(snapshot.files, after)
        ]
    except BaseException:
        files.install(
            Change(before=after, after=snapshot.files, log=former_log, foreign_links=snapshot.foreign_links), {}
        )
        raise


def find_own_id(peer_hosts: dict[int, str], given_id: int | None) -> int:
    """Return the ID that the operator has given, or else that of the peer whose address this host has."""
    if given_id is not None and not peer_hosts:  # a cold standby, or a node list in the database
        return given_id
    if given_id is None:
        found = [node for node, host in peer_hosts.items() if any(map(is_assigned_address, look_up_host(host)))]
    else:
        found = [node for node in peer_hosts if node == given_id]
    if len(found) != 1:
        peers = ", ".join(f"node {node} at {host}" for node, host in peer_hosts.items()) or "there are none"
        raise SipherdError(f"cannot tell which peer this host is ({peers}): add it to [cluster] peers, or use --node")
    return found[0]


def create_tables(config: Config) -> bool:
    """Run `sipherd db create` as the server's user, who must own an SQLite file. Return False if all exist."""
    user, group = find_server_owner(config.node.runtime_dir)
    command = [sys.executable, "-P", "-m", "sipherd", "db", "create", "-c", str(config.path)]
    result = subprocess.run(command, user=user, group=group, cwd=SOURCE_ROOT_DIRECTORY, capture_output=True, text=True)
    if result.returncode:
        raise SipherdError(f"cannot create the database tables: {result.stderr.strip().removeprefix('sipherd: ')}")
    for database in filter(Path.exists, list_sqlite_files(config)):
        sync_new_entry(database)
    return any("nothing to do" not in line for line in result.stdout.splitlines())
