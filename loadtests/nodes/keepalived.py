"""keepalived on a simulated host, using the shipped configuration file."""

from __future__ import annotations

from pathlib import Path
from typing import Final

from loadtests.machine.namespaces import VIRTUAL_IP
from loadtests.nodes.servers import PROJECT_ROOT

SHIPPED_CONFIG_PATH: Final = PROJECT_ROOT / "conf" / "failover" / "keepalived.conf"
# Mimics a pip installation that systemd restarts.
_BOOT_SCRIPT_TEMPLATE: Final = """
mount -t tmpfs opt /opt
mkdir -p /opt/sipherd/bin /opt/sipherd/share /run/sipherd
ln -s {binary} /opt/sipherd/bin/sipherd
ln -s {failover} /opt/sipherd/share/sipherd
mount --bind "$disk" /run/sipherd
while :; do
    /opt/sipherd/bin/sipherd run -c /run/sipherd/sipherd.toml >>/run/sipherd/sipherd.log 2>&1 || true
    sleep 0.1
done &
/opt/sipherd/share/sipherd/tell-keepalived -c /run/sipherd/sipherd.toml &
keepalived --dont-fork --log-console --use-file /run/sipherd/keepalived.conf &
"""


def build_boot_script(binary: Path) -> str:
    """Return the script that starts a host's services at boot."""
    return _BOOT_SCRIPT_TEMPLATE.format(binary=binary, failover=SHIPPED_CONFIG_PATH.parent)


def build_keepalived_config(virtual_ip: str = VIRTUAL_IP, router: int = 77) -> str:
    """Return the keepalived configuration that ships with sipherd, changed to use `virtual_ip` and
    the VRRP router ID `router`.
    """
    text = SHIPPED_CONFIG_PATH.read_text()
    for shipped, replacement in (("10.0.0.10", virtual_ip), ("virtual_router_id 77", f"virtual_router_id {router}")):
        assert shipped in text, shipped
        text = text.replace(shipped, replacement)
    return text
