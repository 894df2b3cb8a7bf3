"""Machines that boot Debian's systemd in a container, each with its own disk, boot ID and uptime.

A machine's root is an ext4 disk over the image of `make-image`. A power cut loses what has not reached that disk.
"""

from __future__ import annotations

import fcntl
import os
import resource
import struct
import subprocess
import uuid
from contextlib import suppress
from pathlib import Path
from typing import Final

from loadtests.machine.namespaces import NETNS_DIRECTORY, PHONES_NAMESPACE, NamespaceNetwork, NamespacesNotPermitted
from loadtests.nodes.servers import ServerFailed, wait_until

MAKE_IMAGE: Final = Path(__file__).with_name("make-image")
_DISK_SIZE: Final = "6G"  # each of up to eight `streams` processes can keep another version installed
_EXT4_IOC_SHUTDOWN: Final = 0x8004_587D
_EXT4_GOING_FLAGS_NOLOGFLUSH: Final = 2
_TIMEOUT_S: Final = 600.0  # for a boot, a shutdown or a command on a busy host
_SHELL_ENVIRONMENT: Final = ("PATH=/usr/sbin:/usr/bin", "HOME=/root", "LANG=C.UTF-8", "DEBIAN_FRONTEND=noninteractive")
_BOOT_SCRIPT: Final = """
mount -t cgroup2 cgroup2 /sys/fs/cgroup
mount -o loop disk.img disk
mount -t overlay -o "lowerdir=$IMAGE,upperdir=disk/upper,workdir=disk/work" overlay root
systemd-nspawn --quiet --boot --directory=root --register=no --keep-unit --console=read-only --link-journal=no \\
    --resolv-conf=off --timezone=off --capability=CAP_NET_ADMIN "$@"
"""


def find_own_cgroup() -> Path:
    """Return this process's directory in the cgroup2 hierarchy."""
    mounts = [line.split() for line in Path("/proc/self/mounts").read_text().splitlines()]
    roots = [fields[1] for fields in mounts if fields[2] == "cgroup2"]
    if not roots or os.geteuid():
        raise NamespacesNotPermitted("machines need root and a mounted cgroup2")
    return Path(roots[0] + Path("/proc/self/cgroup").read_text().rpartition("0::")[2].strip())


class BootedMachine:
    """A machine in one node's namespace of `network`. `files` are on its new disk, by their path below its root."""

    def __init__(
        self, network: NamespaceNetwork, node: int, image: Path, directory: Path, files: dict[str, str]
    ) -> None:
        self.network, self.node, self.name = network, node, f"sip{node}"
        self.working_directory = "/root"
        self._image, self._directory = image, directory
        self._cgroup = find_own_cgroup() / f"{network.namespace_prefix}-{directory.name}"
        self._process: subprocess.Popen[bytes] | None = None
        self._init_pid = 0
        identity = {
            "etc/hostname": f"{self.name}\n",
            "etc/hosts": f"127.0.0.1 localhost\n127.0.1.1 {self.name}\n",
            "etc/machine-id": f"{uuid.uuid4().hex}\n",
        }
        for name in ("disk", "root", "content/work"):
            (directory / name).mkdir(parents=True)
        for name, text in (identity | files).items():
            (path := directory / "content/upper" / name).parent.mkdir(parents=True, exist_ok=True)
            path.write_text(text)
        command = ["mkfs.ext4", "-q", "-E", "lazy_itable_init=0", "-d", "content", "disk.img", _DISK_SIZE]
        subprocess.run(command, cwd=directory, check=True, stdout=subprocess.DEVNULL)

    @property
    def root(self) -> Path:
        """The running machine's root directory. Absolute symbolic links below it lead to the host's files."""
        return Path(f"/proc/{self._init_pid}/root")

    def has_address(self, address: str) -> bool:
        """Return True if the machine is running and has this IPv4 address."""
        return self._process is not None and f" {address}\n" in (self.root.parent / "net/fib_trie").read_text()

    def boot(self) -> None:
        """Switch the machine on, and wait until systemd accepts commands."""
        self.network.run_ip_command(PHONES_NAMESPACE, "link", "set", f"node{self.node}", "master", "br0")
        self._cgroup.mkdir()
        uptime_s = int(float(Path("/proc/uptime").read_text().split()[0])) - 1
        command = [
            *("sh", "-ec", 'echo $$ >"$0/cgroup.procs"; exec "$@"', str(self._cgroup)),
            *("unshare", "--cgroup", "--pid", "--mount-proc", "--fork"),
            *("--time", f"--monotonic=-{uptime_s}", f"--boottime=-{uptime_s}"),
            *("sh", "-ec", _BOOT_SCRIPT, "boot", f"--machine={self.name}"),
            f"--network-namespace-path={NETNS_DIRECTORY / self.network.namespace_name(self.node)}",
            f"--rlimit=NOFILE=1024:{resource.getrlimit(resource.RLIMIT_NOFILE)[1]}",
        ]
        console, environment = self._directory / "console", {**os.environ, "IMAGE": str(self._image)}
        with console.open("wb") as output:
            self._process = process = subprocess.Popen(
                command, cwd=self._directory, env=environment, stdin=subprocess.DEVNULL, stdout=output, stderr=output
            )
        if not wait_until(lambda: process.poll() is not None or self._find_init(), _TIMEOUT_S) or process.returncode:
            raise ServerFailed(f"{self.name} does not boot: {console.read_text(errors='replace')[-1_000:]}")

    def _find_init(self) -> bool:
        with suppress(OSError, ValueError):
            self._init_pid = min(map(int, (self._cgroup / "payload/init.scope/cgroup.procs").read_text().split()))
            return (self.root / "run/systemd/private").exists()
        return False

    def run(self, script: str, stdin: str = "", check: bool = True) -> str:
        """Run shell commands as root, and return their output. With `check`, a failure raises ServerFailed."""
        assert self._process is not None, "the PID of a machine that is off may belong to another process"
        shell = ["bash", "-o", "pipefail", "-ec", f"cd {self.working_directory} 2>/dev/null || cd; {script}"]
        result = subprocess.run(
            ["nsenter", "--all", f"--target={self._init_pid}", "env", "-i", *_SHELL_ENVIRONMENT, *shell],
            input=stdin,
            stdout=subprocess.PIPE,
            stderr=subprocess.STDOUT,
            errors="replace",
            timeout=_TIMEOUT_S,
            start_new_session=True,
        )
        if check and result.returncode:
            raise ServerFailed(f"on {self.name}, `{script}` failed: {result.stdout[-1_000:]}")
        return result.stdout

    def shut_down(self) -> None:
        """Have systemd stop all services and switch the machine off."""
        self.run("systemctl poweroff", check=False)
        self._wait_until_off()

    def cut_power(self) -> None:
        """Disconnect the machine, discard the writes that have not reached its disk, and end its processes."""
        if self._process is None:
            return
        self.network.run_ip_command(PHONES_NAMESPACE, "link", "set", f"node{self.node}", "nomaster")
        if self._process.poll() is None:
            self._stop_file_system(Path(f"/proc/{self._process.pid}/root{self._directory}/disk"))
        (self._cgroup / "cgroup.kill").write_text("1")
        self._wait_until_off()

    def _stop_file_system(self, mount_point: Path) -> None:
        fd = os.open(mount_point, os.O_RDONLY)
        try:
            device = os.fstat(fd).st_dev
            backing_file = Path(f"/sys/dev/block/{os.major(device)}:{os.minor(device)}/loop/backing_file")
            # Before the disk is mounted, the descriptor belongs to a file system of the host.
            if backing_file.exists() and backing_file.read_text().strip() == str(self._directory / "disk.img"):
                fcntl.ioctl(fd, _EXT4_IOC_SHUTDOWN, struct.pack("I", _EXT4_GOING_FLAGS_NOLOGFLUSH))
        finally:
            os.close(fd)

    def _wait_until_off(self) -> None:
        assert self._process is not None
        self._process.wait(_TIMEOUT_S)
        self._process = None
        self.network.run_ip_command(self.node, "address", "flush", "dev", "eth0")  # the namespace outlives the machine
        find_loop_devices = ["losetup", "--associated", str(self._directory / "disk.img")]
        wait_until(lambda: "populated 0" in (self._cgroup / "cgroup.events").read_text(), _TIMEOUT_S)
        wait_until(lambda: not subprocess.check_output(find_loop_devices), _TIMEOUT_S, 0.1)
        for directory, _, _ in os.walk(self._cgroup, topdown=False):
            os.rmdir(directory)
