"""The events in the life of a pair. Each raises ServerFailed if the machines do not cope with it by themselves."""

from __future__ import annotations

import random
import re
import shutil
import time
from collections.abc import Callable
from concurrent.futures import ThreadPoolExecutor
from functools import partial
from typing import Final

from loadtests.machine.booted import BootedMachine
from loadtests.nodes.servers import ServerFailed, wait_until
from loadtests.phones.wire import SAMPLE_AUDIO_SDP
from loadtests.reliability.ledger.traffic import VIRTUAL_IP
from loadtests.reliability.unattended.manual import Package, find_code_block
from loadtests.reliability.unattended.pair import SERVICES, MachinePair, run_ctl
from loadtests.reliability.unattended.tasks import EverydayTasks

_MOVE_S: Final = 5.0  # as in the ledger test: until calls have moved to another relay, with one retry after glare
_HANDOVER_S: Final = 12.0  # four missed pings, the delay of rule R26, and the move
_RELAY_STALL_S: Final = 3.0
_WATCHDOG_S: Final = 30.0  # of conf/sipherd.service
_CFFI_CALLBACK: Final = "import cffi; cffi.FFI().callback('int(int)', abs)"


def expect(condition: object, failure: str) -> None:
    """Raise ServerFailed with the text `failure` unless the condition holds."""
    if not condition:
        raise ServerFailed(failure)


def _kill(machine: BootedMachine, *services: str) -> None:
    """Send SIGKILL to all processes of the services."""
    for service in services:
        machine.run(f"xargs -r kill -KILL </sys/fs/cgroup/system.slice/{service}.service/cgroup.procs", check=False)


class PairEvents:
    """The events, by name in `by_name`. Upgrades install later revisions of `package`."""

    def __init__(self, pair: MachinePair, package: Package, seed: int) -> None:
        self._pair, self._package, self._random = pair, package, random.Random(seed)
        tasks = EverydayTasks(pair)
        self.by_name: dict[str, Callable[[], None]] = {
            "setup": tasks.check_set_up,
            "customers": tasks.manage_customers,
            "apply": tasks.change_files,
            "apply-restart": tasks.apply_with_restart,
            "maintenance": tasks.maintain_a_node,
            "restart-helpers": self.restart_helpers,
            "kill-sipherd": partial(self.kill_and_fail_over, "sipherd"),
            "kill-keepalived": partial(self.kill_and_fail_over, "keepalived"),
            "kill-health": self.kill_health,
            "kill-rtpengine": self.kill_rtpengine,
            "kill-standby": self.kill_standby_services,
            "stall-rtpengine": self.stall_rtpengine,
            "stop-rtpengine": self.stop_rtpengine,
            "reboot": self.reboot,
            "power-cut": self.cut_power,
            "late-interface": self.boot_with_late_interface,
            "forgotten-service": self.boot_without_health_service,
            "upgrade-power-cut": self.cut_power_after_upgrade,
            "restore": self.restore_on_new_machine,
            "recipes": self.check_recipes,
        }

    def restart_helpers(self) -> None:
        """Restart the active node's auxiliary services, as needrestart does after the update of a library."""
        with self._pair.expect_no_failover():
            self._pair.active.run("systemctl restart sipherd-health sipherd-reset")
            time.sleep(_HANDOVER_S)

    def kill_and_fail_over(self, service: str) -> None:
        """Kill a service of the active node that the virtual IP depends on."""
        self._pair.allow_silence(_MOVE_S)
        _kill(self._pair.active, service)

    def kill_health(self) -> None:
        """Kill the active node's health reporter more often than systemd's default start limit allows."""
        with self._pair.expect_no_failover():
            for _ in range(8):
                _kill(self._pair.active, "sipherd-health")
                wait_until(lambda: self._is_active(self._pair.active, "sipherd-health"), 10.0, 0.1)

    def kill_rtpengine(self) -> None:
        with self._pair.expect_no_failover():
            self._pair.allow_silence(_MOVE_S, may_calls_fail=True)
            _kill(self._pair.active, "rtpengine-daemon")
            time.sleep(_HANDOVER_S)

    def kill_standby_services(self) -> None:
        with self._pair.expect_no_failover():
            _kill(self._pair.standby, *SERVICES)

    def stall_rtpengine(self) -> None:
        """Freeze the active node's relay for a moment, which is a false alarm."""
        with self._pair.expect_no_failover():
            self._pair.allow_silence(_RELAY_STALL_S + _MOVE_S, may_calls_fail=True)
            signal = "kill -{} $(systemctl show -P MainPID rtpengine-daemon)"
            self._pair.active.run(f"{signal.format('STOP')}; sleep {_RELAY_STALL_S}; {signal.format('CONT')}")
            time.sleep(_HANDOVER_S)

    def stop_rtpengine(self) -> None:
        """Leave the active node without a relay, until the standby has taken over."""
        active, standby = self._pair.active, self._pair.standby
        self._pair.allow_silence(_HANDOVER_S, may_calls_fail=True)
        active.run("systemctl stop rtpengine-daemon")
        expect(wait_until(lambda: standby.has_address(VIRTUAL_IP), _HANDOVER_S), "the standby has not taken over")
        time.sleep(_MOVE_S)
        active.run("systemctl start rtpengine-daemon")

    def reboot(self) -> None:
        machine = self._pair.active
        self._pair.allow_silence(_MOVE_S)
        machine.shut_down()
        machine.boot()

    def cut_power(self) -> None:
        machine = self._pair.active
        self._pair.allow_silence(_MOVE_S)
        self._pair.power_cut_times.append(time.monotonic())
        machine.cut_power()
        time.sleep(_MOVE_S)
        machine.boot()

    def boot_with_late_interface(self) -> None:
        """Boot the standby without its network interface, which appears after keepalived has tried to start."""
        machine, ip = self._pair.standby, partial(self._pair.standby.network.run_ip_command, self._pair.standby.node)
        with self._pair.expect_no_failover():
            machine.shut_down()
            ip("link", "set", "eth0", "down", "name", "absent")
            machine.boot()
            wait_until(lambda: "eth0" in machine.run("journalctl --boot --unit=keepalived", check=False), 60.0, 1.0)
            time.sleep(_MOVE_S)
            ip("link", "set", "absent", "name", "eth0")
            machine.run("ifup --force eth0")  # as udev would

    def boot_without_health_service(self) -> None:
        """Boot the standby with sipherd-health disabled, which the active node must report."""
        active, standby = self._pair.active, self._pair.standby
        standby.run("systemctl disable sipherd-health")
        standby.shut_down()
        standby.boot()

        def is_reported() -> bool:
            return "sipherd-health" in str(run_ctl(active, "cluster_status")["Failover"]["problems"])

        expect(wait_until(is_reported, 60.0, 1.0), "cluster_status does not miss sipherd-health")
        standby.run("systemctl enable --now sipherd-health")

    def upgrade(self, count: int) -> None:
        """Upgrade each machine `count` / 2 times, independently and at random moments of the watchdog's interval."""
        machines = [self._pair.active, self._pair.standby]
        query = "systemctl show --property=MainPID,NRestarts sipherd keepalived rtpengine-daemon"
        before = [machine.run(query) for machine in machines]
        delays = [self._random.uniform(0, _WATCHDOG_S / 2) for _ in range(count)]

        def upgrade_repeatedly(index: int) -> None:
            for delay_s in delays[index::2]:
                time.sleep(delay_s)
                self._install_next_revision(machines[index])

        with self._pair.expect_no_failover(), ThreadPoolExecutor() as pool:
            list(pool.map(upgrade_repeatedly, (0, 1)))
            time.sleep(_WATCHDOG_S)
        expect([machine.run(query) for machine in machines] == before, "an upgrade has restarted a service")

    def cut_power_after_upgrade(self) -> None:
        machine = self._pair.standby
        with self._pair.expect_no_failover():
            directory = self._install_next_revision(machine)
            machine.cut_power()
            machine.boot()
        expect(machine.run("realpath /opt/sipherd").strip() == directory, "the power cut has undone the upgrade")
        machine.run("md5sum --check --quiet /opt/sipherd/.complete")

    def _install_next_revision(self, machine: BootedMachine) -> str:
        """Upgrade a machine, and return the directory from which its server runs now."""
        self._package.build_next_revision(machine.root / "root/sipherd_NEW.deb")
        self._pair.package, machine.working_directory = self._package, "/root"
        self._pair.follow_manual(machine, "upgrade.md", "In-place upgrade")
        directory = machine.run("realpath /opt/sipherd").strip()
        machine.run(f"grep -qF {directory}/ /proc/$(sipherd pid)/maps")
        return directory

    def restore_on_new_machine(self) -> None:
        """Replace the standby by an empty machine, from its backup. The power fails as soon as that is done."""
        old = self._pair.standby
        with self._pair.expect_no_failover():
            self._pair.follow_manual(old, "backup.md", "Back up a node")
            archive = shutil.copy(old.root / "var/backups/sipherd.tar.gz", self._pair.collect_cdr_files()[0].parent)
            old.cut_power()
            new = self._pair.add_machine(old.node)
            shutil.copy(archive, new.root / "root")
            self._pair.follow_manual(new, "backup.md", "On a new machine")
            new.run("sync /etc/systemd/system/*.wants")  # systemctl does not
            new.cut_power()
            new.boot()

    def check_recipes(self) -> None:
        """Try the standby's journal, the sandbox, recording and the manual's fail2ban jail."""
        machine = self._pair.standby
        self._check_journal(machine)
        self._check_recording(machine)
        unit = "sed -n '/^User=/,/^$/s/^[A-Z].*/--property=&/p' /lib/systemd/system/sipherd.service"
        python = f'/opt/sipherd/bin/python -c "{_CFFI_CALLBACK}"'
        machine.run(f'mapfile -t sandbox < <({unit}); systemd-run --wait --pipe "${{sandbox[@]}}" {python}')
        settings = machine.run("cat /etc/sipherd/sipherd.toml")
        machine.run("cat >/etc/sipherd/sipherd.toml", f'{settings}\n[log]\nfile = "/var/log/sipherd.log"\n')
        output = machine.run("sipherd check; cat >/etc/sipherd/sipherd.toml", settings)
        expect("makes /var/log/sipherd.log read-only" in output, f"`sipherd check` misses the sandbox: {output}")
        jail = find_code_block(self._pair.package.read_page("authentication.md"), "ini")
        machine.run("apt-get install -y fail2ban </dev/null; cat >/etc/fail2ban/jail.d/sipherd.conf", jail)
        machine.run("systemctl restart fail2ban")
        expect(
            wait_until(lambda: "Banned IP" in machine.run("fail2ban-client status sipherd", check=False), 30.0, 1.0),
            "the fail2ban jail does not start",
        )
        machine.run("systemctl disable --now fail2ban")

    def _check_journal(self, machine: BootedMachine) -> None:
        machine.run("kill -KILL $(pgrep --parent $(sipherd pid) --full timekeeper)")
        query = "journalctl --boot --unit=sipherd --priority=warning --output=cat"
        expect(wait_until(lambda: "process replaced" in machine.run(query), 10.0, 0.5), "a warning has no priority")
        expect("mode is different" not in machine.run(query), "systemd complains about a directory")
        expect(machine.run("journalctl --boot --quiet --identifier=rtpengine"), "rtpengine logs under another name")

    def _check_recording(self, machine: BootedMachine) -> None:
        setting = re.findall(r"`(recording-method = \w+)`", self._pair.package.read_page("media.md"))[0]
        machine.run(f"sed -i 's/^recording-method = .*/{setting}/' /etc/rtpengine/rtpengine.conf")
        machine.run("systemctl restart rtpengine-daemon")
        sdp = SAMPLE_AUDIO_SDP
        offer = f"1 d7:call-id1:17:command5:offer8:from-tag1:a11:record call3:yes3:sdp{len(sdp)}:{sdp}e"
        machine.run("dd bs=4096 iflag=fullblock status=none >/dev/udp/127.0.0.1/2223", offer)
        find_recordings = partial(machine.run, "find /var/spool/rtpengine -name '*.pcap'", check=False)
        expect(wait_until(lambda: ".pcap" in find_recordings(), 10.0, 0.5), "rtpengine does not record")

    def remove(self) -> None:
        """Remove and then purge the standby's package. Nothing can follow this event."""
        machine = self._pair.standby
        machine.working_directory = "/root"
        for command in ("remove", "purge"):
            machine.run(f"apt-get {command} -y sipherd && systemctl restart rtpengine-daemon")
        leftovers = machine.run("find /etc /opt /var/lib /var/log -name '*sipherd*' -o -name '*-restart.conf'").split()
        operators_files = ("/etc/sipherd.unused", "/etc/fail2ban/jail.d/sipherd.conf")  # from the manual's recipes
        leftovers = [path for path in leftovers if not path.startswith(operators_files) and path != "/var/lib/sipherd"]
        leftovers += machine.run("find /var/lib/sipherd -type f ! -name 'cdr.jsonl*' ! -path '*/copies-of-*'").split()
        expect(not leftovers, f"the purge has left {leftovers}")

    @staticmethod
    def _is_active(machine: BootedMachine, service: str) -> bool:
        return machine.run(f"systemctl is-active {service}", check=False) == "active\n"
