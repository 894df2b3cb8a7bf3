"""The everyday tasks of the manual, as events in the life of a pair. Each raises ServerFailed if a result is wrong."""

from __future__ import annotations

import json
import time
from typing import Any, Final

from loadtests.machine.booted import BootedMachine
from loadtests.nodes.servers import ServerFailed
from loadtests.reliability.unattended.pair import MachinePair

_PAGE: Final = "everyday-tasks.md"
_MOVE_S: Final = 5.0
_SWITCHOVER_S: Final = 15.0  # the command's start, its checks, and the move of the calls
_CREATE_TABLE: Final = """import sqlite3
sqlite3.connect("/var/lib/sipherd/sipherd.db").execute("CREATE TABLE IF NOT EXISTS routes (prefix TEXT PRIMARY KEY)")
"""
_NEW_CERTIFICATE: Final = (
    "openssl req -x509 -newkey ec -pkeyopt ec_paramgen_curve:P-256 -nodes -days 90 -subj /CN=example.com "
    "-keyout tls.key -out tls.crt"
)
_LIST_FILES: Final = (
    "find /etc/sipherd -type f ! -name node.id ! -name '*.pyc' -printf '%m %u %g ' -exec md5sum {} ';' | sort"
)


def _run_json(machine: BootedMachine, command: str) -> Any:
    return json.loads(machine.run(f"sipherd {command} --json 2>/dev/null || true"))


class EverydayTasks:
    """The tasks, which run on the standby unless they need the active node."""

    def __init__(self, pair: MachinePair) -> None:
        self._pair = pair

    def check_set_up(self) -> None:
        """Run `sipherd setup` again, try the protections that it has installed, and let it replace a lost drop-in."""
        with self._pair.expect_no_failover():
            for machine in (self._pair.active, self._pair.standby):
                machine.run("sipherd setup; systemctl is-active sipherd-reset sipherd-backup.timer")
                if _run_json(machine, "setup")["changed"]:
                    raise ServerFailed(f"`sipherd setup` changes {machine.name} each time")
                machine.run("systemctl start sipherd-backup; sipherd restore --check /var/backups/sipherd/day-?.tar.gz")
                machine.run("logrotate --debug /etc/logrotate.d/sipherd 2>&1 | { ! grep ^error; }")
            machine.run("rm /etc/systemd/system/rtpengine-daemon.service.d/rtp-ports.conf")
            if "rtp-ports.conf" not in machine.run("sipherd check"):
                raise ServerFailed("`sipherd check` misses the drop-in")
            machine.run("sipherd setup relay; pgrep --full 'rtpengine.*--port-min'")

    def manage_customers(self) -> None:
        """Run the manual's `sipherd user` commands, twice as a script would."""
        for machine in (self._pair.standby, self._pair.active):
            machine.run("sipherd user add +4930555102", "secret-3\n")
            for heading in ("Block a customer", "Give a customer a second number"):
                self._pair.follow_manual(machine, _PAGE, heading)
        if _run_json(self._pair.active, "user show +4930555200").get("user") != "+4930555100@example.com":
            raise ServerFailed("the second number does not lead to its user")

    def change_files(self) -> None:
        """Edit on both nodes at once, merge, renew the certificate, and take that back."""
        active, standby = self._pair.active, self._pair.standby
        active.run("cd /etc/sipherd; sed -i '1a # ON_ACTIVE' sipherd.toml; install -m 750 -g sipherd /dev/null hook")
        standby.run("cd /etc/sipherd; echo '# ON_STANDBY' >>sipherd.toml")
        result = _run_json(standby, "cluster apply")
        if "has an edit" not in result.get("error", ""):
            raise ServerFailed(f"the standby has not reported the active node's edit: {result}")
        standby.run("sipherd cluster apply --merge; grep ON_ACTIVE /etc/sipherd/sipherd.toml")
        merged = self._read_common_files()
        standby.run(f"cd /etc/sipherd; {_NEW_CERTIFICATE}")
        self._pair.follow_manual(standby, _PAGE, "Renew the TLS certificate")
        if self._read_common_files() == merged or _run_json(active, "cluster apply")["changed"]:
            raise ServerFailed("the certificate has not arrived with the first command")
        active.run("sipherd cluster apply --undo")
        if self._read_common_files() != merged:
            raise ServerFailed("--undo has not gone back one version")

    def apply_with_restart(self) -> None:
        """Change settings that need a restart of both nodes. One of them keeps the nodes apart until both have it."""
        standby = self._pair.standby
        standby.run("printf '\\n[metrics]\\nlisten = \"127.0.0.1:9090\"\\n' >>/etc/sipherd/sipherd.toml")
        for machine in self._pair.machines.values():
            machine.run("runuser -u sipherd -- python3", _CREATE_TABLE)
        standby.run("""sed -i 's/^provisioned = true/provisioned = ["+routes"]/' /etc/sipherd/sipherd.toml""")
        began_at = time.monotonic()
        standby.run("sipherd cluster apply --restart")
        self._pair.silent_periods.append((began_at, time.monotonic() + _MOVE_S))
        self._read_common_files()

    def maintain_a_node(self) -> None:
        """Take the active node out of service, reboot it, and give the service back to it."""
        machine = self._pair.active
        self._pair.allow_silence(_SWITCHOVER_S)
        machine.run("sipherd cluster maintenance on")
        time.sleep(_MOVE_S)
        machine.shut_down()
        machine.boot()
        machine.run("systemctl is-system-running --wait", check=False)
        machine.run("sipherd cluster maintenance off")
        self._pair.wait_until_ready()
        self._pair.allow_silence(_SWITCHOVER_S)
        changes = [_run_json(machine, f"cluster switchover --to {machine.node}")["changed"] for _ in range(2)]
        if changes != [True, False] or self._pair.active is not machine:
            raise ServerFailed(f"two switchovers to {machine.name} have reported the changes {changes}")
        time.sleep(_MOVE_S)

    def _read_common_files(self) -> str:
        listings = {machine.run(_LIST_FILES) for machine in self._pair.machines.values()}
        if len(listings) != 1:
            raise ServerFailed(f"the nodes have different files: {listings}")
        return listings.pop()
