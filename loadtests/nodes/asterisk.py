"""Runs the Asterisk of Debian 11 in a chroot, because later releases have no such package."""

from __future__ import annotations

import shutil
import socket
import sqlite3
import subprocess
import tempfile
from contextlib import closing, suppress
from pathlib import Path
from typing import Final, Self

from loadtests.nodes.servers import PROJECT_ROOT, ServerFailed, wait_until

_INSTALL_SCRIPT: Final = """
source .ci/packaging
need_packages baresip rtpengine-daemon nftables iproute2
[[ ! -f $1/installed ]] || exit 0
[[ -x $1/usr/sbin/policy-rc.d ]] || create_chroot "$1" bullseye
in_chroot "$1" env DEBIAN_FRONTEND=noninteractive apt-get -qq install -y --no-install-recommends \
    asterisk asterisk-voicemail >&2
touch "$1/installed"
"""
# Loading all modules would also start chan_sip and other listeners.
_MODULE_PATTERNS: Final = (
    *("res_pj*", "res_sorcery_[acm]*", "res_rtp_asterisk", "res_timing_timerfd", "res_security_log"),
    *("chan_pjsip", "pbx_config", "bridge_*", "app_dial", "app_verbose", "func_callerid"),
    *("codec_?law", "codec_gsm", "format_gsm", "format_wav"),
)


def install_asterisk(chroot: Path) -> str:
    """Install Asterisk into the directory `chroot` unless it is there, and return its version."""
    subprocess.run(["bash", "-euc", _INSTALL_SCRIPT, "install", chroot], cwd=PROJECT_ROOT, check=True)
    return subprocess.check_output(["chroot", chroot, "asterisk", "-V"], text=True).strip()


class Asterisk:
    """Context manager for an Asterisk with these configuration files, by name.

    Its directory takes the place of /var/lib/asterisk in them. Each NAME.sql creates the database NAME.sqlite3.
    """

    def __init__(self, chroot: Path, files: dict[str, str]) -> None:
        self.directory = Path(tempfile.mkdtemp(dir=chroot / "tmp"))
        inside = Path("/", self.directory.relative_to(chroot))
        directories = "".join(f"ast{kind}dir = {inside}\n" for kind in ("db", "etc", "log", "run", "spool"))
        modules = [path for each in _MODULE_PATTERNS for path in chroot.glob(f"usr/lib/asterisk/modules/{each}.so")]
        own_files = {
            "asterisk.conf": f"[directories]\n{directories}",
            "modules.conf": "[modules]\n" + "".join(f"load = {path.name}\n" for path in modules),
            "logger.conf": "[logfiles]\nlog = error,warning,notice,security,verbose(3)\n",
            "rtp.conf": "[general]\nrtpstart = 10000\nrtpend = 20000\n",
        }
        for name, text in (own_files | files).items():
            (self.directory / name).write_text(text.replace("/var/lib/asterisk", str(inside)))
            if name.endswith(".sql"):
                with closing(sqlite3.connect(self.directory / Path(name).with_suffix(".sqlite3"))) as database:
                    database.executescript(text)
        self._command = ["chroot", str(chroot), "asterisk", "-fq", "-C", f"{inside}/asterisk.conf"]

    def __enter__(self) -> Self:
        null = subprocess.DEVNULL
        self._process = subprocess.Popen(self._command, stdin=null, stdout=null, stderr=null)
        if not wait_until(lambda: "fully booted" in self.run("core waitfullybooted"), 60, 0.2):
            log = self.log
            self.__exit__()
            raise ServerFailed(f"Asterisk did not start:\n{log[-4000:]}")
        self.run("pjsip set logger on")
        return self

    def __exit__(self, *_: object) -> None:
        self._process.kill()
        self._process.wait()
        shutil.rmtree(self.directory)

    @property
    def log(self) -> str:
        """The log so far, with all SIP messages."""
        path = self.directory / "log"
        return path.read_text(errors="replace") if path.exists() else ""

    def run(self, command: str) -> str:
        """Run a console command and return its output; "" if Asterisk is not listening."""
        with socket.socket(socket.AF_UNIX) as console, suppress(FileNotFoundError, ConnectionError):
            console.settimeout(60)
            console.connect(str(self.directory / "asterisk.ctl"))
            console.sendall(b"cli quit after %b\0" % command.encode())
            with console.makefile(errors="replace") as output:
                return output.read()
        return ""

    def count_channels(self) -> int:
        """Return the number of channels."""
        return sum("!" in line for line in self.run("core show channels concise").splitlines())
