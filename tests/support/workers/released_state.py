"""The recorded upgrade state of released servers."""

from __future__ import annotations

import json
import os
import socket
import tarfile
from itertools import chain
from pathlib import Path
from typing import Any

from loadtests.machine.ports import find_free_port
from workers.runtime.revision import ConfigReloadCoordinator
from workers.settings.file import load_config
from workers.supervisor.upgrade_state import UpgradeState

RECORDED = Path(__file__).parents[2] / "released"
PROGRAM_DIRECTORY, PORT = "/var/lib/sipherd", 5060  # where the recorded servers ran


class ReleasedServer:
    """Recorded upgrade state of a released server, with descriptors opened in this process."""

    def __init__(self, archive: Path, directory: Path) -> None:
        directory.mkdir()
        with tarfile.open(archive) as files:
            for member in files:
                content = files.extractfile(member)
                assert content is not None
                (directory / member.name).write_bytes(content.read())
        self.directory = directory
        self.port = find_free_port()
        for name in ("sipherd.toml", "state.json"):
            text = (directory / name).read_text().replace(PROGRAM_DIRECTORY, str(directory))
            (directory / name).write_text(text.replace(f":{PORT}", f":{self.port}"))
        self.config = load_config(directory / "sipherd.toml")
        self.raw_state = json.loads((directory / "state.json").read_text())
        self.state = UpgradeState.model_validate(self.with_descriptors(dict(self.raw_state)))

    def with_descriptors(self, raw_state: dict[str, Any]) -> dict[str, Any]:
        events = {name: [self.event() for _ in fds] for name, fds in raw_state["events"].items()}
        children = [{**child, "stop_fd": self.event()} for child in raw_state["children"]]
        return raw_state | {
            "pid": os.getpid(),
            "lock": self.open("sipherd.toml"),
            "files": {name: self.open(name) for name in raw_state["files"]},
            "sockets": {name: [self.socket() for _ in fds] for name, fds in raw_state["sockets"].items()},
            "events": events,
            "pipes": {name: os.pipe2(os.O_NONBLOCK) for name in raw_state["pipes"]},
            "children": children,
            "before": raw_state["before"] | {"area": ConfigReloadCoordinator().fd},
        }

    def open(self, name: str) -> int:
        return os.open(self.directory / name, os.O_RDWR)

    def event(self) -> int:
        return os.eventfd(0, os.EFD_NONBLOCK)

    def socket(self) -> int:
        sock = socket.socket(socket.AF_INET, socket.SOCK_DGRAM)
        sock.setsockopt(socket.SOL_SOCKET, socket.SO_REUSEPORT, 1)
        sock.bind(("127.0.0.1", self.port))
        return sock.detach()

    def close(self) -> None:
        for fd in chain(*self.state.fds_to_keep_open().values()):
            os.close(fd)
