"""Sets up the two machines with the shipped Ansible playbook, and runs it again for the tasks that it promises."""

from __future__ import annotations

import os
import re
import shutil
import subprocess
from pathlib import Path

from loadtests.nodes.servers import PROJECT_ROOT, ServerFailed
from loadtests.reliability.unattended.pair import MachinePair, run_ctl


class Playbook:
    """A copy of conf/ansible in `directory`, with the package where the inventory expects it."""

    def __init__(self, pair: MachinePair, image: Path, directory: Path) -> None:
        self._pair, self._directory = pair, directory / "conf/ansible"
        shutil.copytree(PROJECT_ROOT / "conf", directory / "conf")
        (directory / "dist").mkdir()
        shutil.copy(pair.package.file, directory / "dist/sipherd_package.deb")
        self._environment = os.environ | {
            "ANSIBLE_HOME": str(directory),
            "ANSIBLE_PIPELINING": "1",
            "ANSIBLE_PRIVATE_KEY_FILE": str(image / "root/.ssh/id_ed25519"),
            "ANSIBLE_SSH_ARGS": "-o StrictHostKeyChecking=no -o UserKnownHostsFile=/dev/null",
            "LC_ALL": "C.UTF-8",
        }

    def set_up(self) -> None:
        """Set up two empty machines, change a setting that needs a restart, and replace the first machine."""
        pair = self._pair
        pair.add_machine(1), pair.add_machine(2)
        self._run()
        if changes := self._run():
            raise ServerFailed(f"the second run of the playbook has made {changes} changes")
        with (self._directory / "sipherd.toml.j2").open("a") as template:
            template.write("\n[location]\ncapacity = 123_456\n")
        self._run()
        pair.machines[2].run("grep 123_456 /etc/sipherd/sipherd.toml")
        self._run_with_invalid_policy()
        pair.machines[1].cut_power()
        pair.add_machine(1)
        self._run()
        if run_ctl(pair.machines[1], "cluster_status")["Failover"]["problems"]:
            raise ServerFailed("the new machine has not joined the remaining node")
        if users := pair.machines[2].run("sipherd user list").strip():
            raise ServerFailed(f"the playbook has left users: {users}")
        for number in ("+4930555100", "+4930555101"):  # the tutorial's, whom the later events use
            pair.machines[2].run(f"sipherd user add {number}", f"password-of-{number}\n")

    def _run_with_invalid_policy(self) -> None:
        policy = self._directory / "invalid.py"
        policy.write_text("raise ValueError\n")
        try:
            self._run("--extra-vars", f"sipherd_policy={policy}")
        except ServerFailed:
            for machine in self._pair.machines.values():
                machine.run("sipherd check")  # fails if the invalid policy has remained
        else:
            raise ServerFailed("the playbook has accepted an invalid policy")

    def _run(self, *options: str) -> int:
        """Run the playbook, and return the number of tasks that have changed something."""
        result = subprocess.run(
            ["ansible-playbook", "-i", "inventory.yml", "pair.yml", *options],
            cwd=self._directory,
            env=self._environment,
            stdin=subprocess.DEVNULL,
            capture_output=True,
            text=True,
        )
        if result.returncode:
            raise ServerFailed(f"the playbook has failed: {result.stdout[-3_000:]}{result.stderr[-1_000:]}")
        return sum(map(int, re.findall(r" changed=(\d+)", result.stdout)))
