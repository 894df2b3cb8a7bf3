"""The messages between `sipherd cluster apply` and the agent on each node, as one line of JSON each.

Unknown fields are ignored, because the nodes may run different versions. An empty line is a heartbeat.
"""

from __future__ import annotations

from typing import Final, Literal

from pydantic import BaseModel, ConfigDict

from sipherd.cluster_admin.node_files import Change
from sipherd.cluster_admin.versions import Contents, FileSet, Version

PROTOCOL: Final = 2
OLD_PROTOCOL_VERSION: Final = "1.2"  # the release that sends no protocol number and takes no lock; it is rejected
HEARTBEAT_INTERVAL_S: Final = 5.0

Step = Literal["greet", "lock", "describe", "fetch", "check", "install", "reload", "restart", "finish"]


class _Message(BaseModel):
    model_config = ConfigDict(ser_json_bytes="base64", val_json_bytes="base64")


class Request(_Message):
    """One step for a node."""

    step: Step
    operator: str = ""
    origin: int = 0  # the node on which the command runs
    names: list[str] = []  # for "describe": further files to read; for "fetch": digests; for "reload": changed files
    external_names: list[str] = []  # for "describe": further files for `external_digests`
    change: Change | None = None  # for "reload" and "restart": the files `after` are in place only meanwhile
    contents: Contents = {}  # those that the node lacks


class NodeDescription(_Message):
    """The state of a node before a change."""

    node_id: int = 0  # according to its files; 0 if they are invalid
    own_key_digest: str = ""  # of its cluster key, if each node has its own
    files: FileSet = {}  # those that are shared, requested, or in a version
    shared: list[str] = []  # the names of those that its configuration selects
    secret_names: list[str] = []  # the files that its configuration reads with `file:`
    external_names: list[str] = []  # the files that its configuration names, but that are not copied
    external_digests: dict[str, str] = {}  # of those, and of the requested ones
    foreign_links: dict[str, str] = {}
    log: list[Version] = []
    is_unfinished: bool = False
    stored_digests: list[str] = []
    is_running: bool = False
    is_active: bool = False
    is_up_to_date: bool = False  # the server has loaded the files as they are now


class Response(_Message):
    """The result of a step. `errors` is empty if it has succeeded."""

    protocol: int = 0
    errors: list[str] = []
    advice: str = ""  # what to do about the errors
    is_unreachable: bool = False  # the node may be down, so `--skip-unreachable` applies
    is_denied: bool = False  # the agent does not run as root
    is_rejected: bool = False  # the failed reload or installation has changed nothing
    description: NodeDescription = NodeDescription()
    contents: Contents = {}
    restart_settings: list[str] = []  # those that differ from the running server's, and need a restart
    can_restart: bool = False
    warnings: list[str] = []
    summary: str = ""
    changes: list[str] = []  # the settings that a reload has changed, and "policy"
