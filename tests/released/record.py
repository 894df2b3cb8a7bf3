"""Record a running server of a release for the upgrade tests: `python -m tests.released.record TREE VERSION`.

TREE is the release's compiled source tree; see `need_release` in .ci/prepare. The server gets the configuration of the
newest recording, three phones and a call. It is then told to upgrade to a program that only copies what it hands over.

That configuration sets many values. So `settings.jsonl` gets the handed-over settings of some that rely on defaults.
"""

from __future__ import annotations

import io
import json
import os
import signal
import subprocess
import sys
import tarfile
import tempfile
from contextlib import ExitStack
from pathlib import Path
from typing import Any

from loadtests.machine.ports import find_free_port
from loadtests.nodes.installed_versions import InstalledSipherdVersions
from loadtests.nodes.servers import Sipherd, wait_for
from loadtests.phones.phone import Phone
from tests.support.workers.released_state import PORT, PROGRAM_DIRECTORY, RECORDED

_COPYING_PROGRAM = """
import json, os, pathlib
state = pathlib.Path("/proc/self/fd", os.environ["SIPHERD_HANDOVER"]).read_bytes()
copies = pathlib.Path(__file__).with_name("copies")
for name, fd in json.loads(state)["files"].items():
    (copies / name).write_bytes(os.pread(fd, os.fstat(fd).st_size, 0))
(copies / "state.json").write_bytes(state)
raise SystemExit(1)
"""
_SETTINGS_PROGRAM = """
import json, sys
from workers.settings.reloadable import restart_only_settings
from workers.settings.sections import Config
for line in sys.stdin:
    config = json.loads(line)["config"]
    print(json.dumps({"config": config, "settings": restart_only_settings(Config.model_validate(config))}))
"""


def _record_settings(tree: Path) -> None:
    """Replace the settings of each configuration in `settings.jsonl` with those that a release compares."""
    file = RECORDED / "settings.jsonl"
    command = [sys.executable, "-c", _SETTINGS_PROGRAM]
    file.write_bytes(subprocess.check_output(command, cwd=tree, input=file.read_bytes()))


def _copy_running_server(tree: Path, directory: Path, config: str) -> dict[str, bytes]:
    """Return the files that a server hands over, with its addresses and paths replaced by the usual ones."""
    versions, server = InstalledSipherdVersions(directory), Sipherd(directory)
    copies = directory / "copier/bin/copies"
    copies.mkdir(parents=True)
    copies.with_name("sipherd").write_text(_COPYING_PROGRAM)
    own_by_usual = {
        PROGRAM_DIRECTORY: str(server.runtime_dir),
        f":{PORT}": f":{server.port}",
        ":5555": f":{find_free_port()}",
    }
    for usual, own in own_by_usual.items():
        config = config.replace(usual, own)
    server.config_path.write_text(config)
    versions.install_from("release", tree)
    server.source_root = versions.current_symlink
    server.run_command("db", "create", "-c", str(server.config_path)).check_returncode()
    with server, ExitStack() as stack:
        phones = [stack.enter_context(Phone(name, (server.host, server.port))) for name in ("alice", "bob", "carol")]
        for phone in phones:
            phone.register()
        invite = phones[0].build_invite("bob")
        phones[0].send(invite)
        phones[1].respond(phones[1].expect(method="INVITE"), 200, "OK")
        phones[0].acknowledge(invite)
        phones[1].expect(method="ACK")
        versions.install_from("next", directory / "copier")
        os.kill(server.pid, signal.SIGUSR2)
        wait_for(lambda: "upgrade refused" in server.log)
    files = {path.name: path.read_bytes() for path in copies.iterdir()}
    for usual, own in own_by_usual.items():
        files["state.json"] = files["state.json"].replace(own.encode(), usual.encode())
    own_directory = str(server.runtime_dir).encode()
    same_length = PROGRAM_DIRECTORY.encode().rjust(len(own_directory), b"/")  # the status pages store their lengths
    return {name: content.replace(own_directory, same_length) for name, content in files.items()}


def _rename_installation(state: dict[str, Any], version: str) -> None:
    """Replace the recording machine's paths, which the pickled configuration has too."""
    arguments = ["run", "-c", f"{PROGRAM_DIRECTORY}.toml"]
    command = {"executable": "/opt/sipherd/bin/sipherd", "arguments": arguments, "path": "", "version": version}
    state["command"] = state["before"]["command"] = command
    state["before"]["edition"] = ""


def main(tree: str, version: str) -> None:
    """Write `running-VERSION.tar.xz` and `settings.jsonl`."""
    _record_settings(Path(tree))
    with tarfile.open(max(RECORDED.glob("running-*.tar.xz"))) as newest:
        member = newest.extractfile("sipherd.toml")
        assert member is not None
        config = member.read()
    with tempfile.TemporaryDirectory() as directory:
        files = _copy_running_server(Path(tree), Path(directory), config.decode())
    state = json.loads(files["state.json"])
    _rename_installation(state, version)
    files |= {"state.json": json.dumps(state).encode(), "sipherd.toml": config}
    with tarfile.open(RECORDED / f"running-{version}.tar.xz", "w:xz") as archive:
        for name, content in sorted(files.items()):
            entry = tarfile.TarInfo(name)
            entry.size = len(content)
            archive.addfile(entry, io.BytesIO(content))


if __name__ == "__main__":
    main(*sys.argv[1:])
