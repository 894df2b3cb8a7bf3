"""rtpengine's configuration file, whose layout and comments a change keeps."""

from __future__ import annotations

import re
from collections.abc import Container
from contextlib import suppress
from dataclasses import dataclass
from ipaddress import ip_address
from pathlib import Path
from typing import Final

from proxy.errors import SipherdError
from workers.system.kernel_addresses import read_local_addresses

RELAY_CONFIG_FILE: Final = "etc/rtpengine/rtpengine.conf"
MAIN_SECTION: Final = "rtpengine"


@dataclass(frozen=True)
class RelayConfig:
    """The text of the file."""

    text: str

    @classmethod
    def read(cls, root: Path) -> RelayConfig:
        """Return the file of the system below `root`; an empty one if it is missing or unreadable."""
        try:
            return cls((root / RELAY_CONFIG_FILE).read_bytes().decode(errors="surrogateescape").replace("\r\n", "\n"))
        except OSError:
            return cls("")

    def _find_section(self, name: str) -> re.Match[str] | None:
        return re.search(rf"(?ms)^\[{re.escape(name)}\][ \t]*$.*?(?=^\[|\Z)", self.text)

    def get(self, option: str, section: str = MAIN_SECTION) -> str:
        """Return an option's value; empty if it is not set."""
        found = self._find_section(section)
        values = re.findall(rf"(?m)^[ \t]*{option}[ \t]*=(.*)", found[0]) if found else []
        return str(values[-1].strip()) if values else ""

    def list_values(self, option: str) -> list[str]:
        """Return the items of a list in the main section."""
        return re.findall(r"[^;\s]+", self.get(option))

    def with_option(self, option: str, value: str, section: str = MAIN_SECTION) -> RelayConfig:
        """Return the file with an option set, or without it if `value` is empty."""
        if (found := self._find_section(section)) is None:
            raise SipherdError(f"/{RELAY_CONFIG_FILE} has no section [{section}]")
        line = f"{option} = {value}\n" if value else ""
        body, count = re.subn(rf"(?m)^[ \t]*{option}[ \t]*=.*\n?", lambda _: line, found[0])
        if not count:
            header, _, rest = body.partition("\n")
            body = f"{header}\n{line}{rest}"
        return RelayConfig(self.text[: found.start()] + body + self.text[found.end() :])

    @property
    def interface_sections(self) -> list[str]:
        """The sections with an address, which rtpengine 13.3 and later add to those of the option `interface`."""
        prefix = self.get("interfaces-config")
        names = re.findall(rf"(?m)^\[({re.escape(prefix)}-.+)\]", self.text) if prefix else []
        return [name for name in names if self.get("address", name)]

    @property
    def sections_with_own_ports(self) -> list[str]:
        """The interface sections whose port range overrides that of the command line."""
        return [name for name in self.interface_sections if self.get("port-min", name) or self.get("port-max", name)]

    @property
    def local_hosts(self) -> list[str]:
        """The addresses, network interfaces or host names at which the relay opens its RTP ports."""
        hosts = [value.rpartition("/")[2].partition("!")[0] for value in self.list_values("interface")]
        return hosts + [self.get("address", name) for name in self.interface_sections]

    def list_absent_addresses(self, virtual_ips: Container[str | None]) -> list[str]:
        """Return the IP addresses in `local_hosts` that this machine lacks, other than the virtual IPs.

        An address whose link is down is not absent, because the file needs no change.
        """
        absent, configured = [], read_local_addresses().list_all_addresses()
        for host in self.local_hosts:
            with suppress(ValueError):  # a name
                address = ip_address(host)
                if host not in virtual_ips and not address.is_loopback and address not in configured:
                    absent.append(host)
        return absent
