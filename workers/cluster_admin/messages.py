"""The messages between `sipherd cluster apply` and the agent on each node, as one line of JSON each.

Unknown fields are ignored, because the nodes may run different versions.
"""

from __future__ import annotations

from typing import Literal

from pydantic import BaseModel, ConfigDict


class _Message(BaseModel):
    model_config = ConfigDict(ser_json_bytes="base64", val_json_bytes="base64")


class ApplyRecord(_Message):
    """What a node stores about the latest `apply`."""

    run_id: str = ""  # a run stops when it finds that another one has begun
    previous: dict[str, bytes] = {}  # the files for `--undo`
    skipped_nodes: list[int] = []


class Request(_Message):
    """One step for a node."""

    step: Literal["greet", "describe", "check", "begin", "install", "reload", "restart"]
    run_id: str = ""
    names: list[str] = []  # for "describe": the files to read
    files: dict[str, bytes] = {}
    record: ApplyRecord = ApplyRecord()


class Response(_Message):
    """The result of a step. `errors` is empty if it has succeeded."""

    errors: list[str] = []
    is_superseded: bool = False  # another run has begun
    is_rejected: bool = False  # the server has rejected a reload, and so runs what it ran before
    is_running: bool = False
    is_active: bool = False
    files: dict[str, bytes] = {}
    record: ApplyRecord = ApplyRecord()
    restart_settings: list[str] = []  # those that differ from the running server's, and need a restart
    can_restart: bool = False
    warnings: list[str] = []
    summary: str = ""
