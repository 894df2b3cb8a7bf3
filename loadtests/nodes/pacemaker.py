"""Pacemaker and Corosync on a pair of simulated hosts, using the shipped resource agent and configuration files."""

from __future__ import annotations

from pathlib import Path
from typing import Final

from loadtests.machine.namespaces import node_static_address
from loadtests.nodes.servers import PROJECT_ROOT

# With two nodes, `consensus` may be shorter than `token`; see corosync.conf(5).
_COROSYNC_CONFIG: Final = """
totem {{
  version: 2
  cluster_name: takeover
  token: {token}
  consensus: {consensus}
  crypto_cipher: none
  crypto_hash: none
}}
system {{
  move_to_root_cgroup: no
}}
logging {{
  to_logfile: yes
  logfile: /var/log/corosync/corosync.log
  to_syslog: no
}}
quorum {{
  provider: corosync_votequorum
  two_node: 1
}}
nodelist {{
  node {{
    name: node1
    nodeid: 1
    ring0_addr: {first}
  }}
  node {{
    name: node2
    nodeid: 2
    ring0_addr: {second}
  }}
}}
"""
# Both nodes boot together, so neither needs the default 20 s wait for its peer.
BOOT_SCRIPT: Final = f"""
mkdir -p /run/sipherd /run/fence
mount --bind "$disk" /run/sipherd
cp {Path(__file__).with_name("fence_simulated")} /run/fence
mount -t overlay fence -o lowerdir=/run/fence:/usr/sbin /usr/sbin
cat >/var/lib/pacemaker/cib/cib.xml <<'END'
<cib admin_epoch="0" epoch="1" num_updates="0" validate-with="pacemaker-3.0">
  <configuration>
    <crm_config><cluster_property_set id="cib-bootstrap-options">
      <nvpair id="dc-deadtime" name="dc-deadtime" value="2s"/>
    </cluster_property_set></crm_config>
    <nodes/><resources/><constraints/>
  </configuration>
  <status/>
</cib>
END
chown hacluster:haclient /var/lib/pacemaker/cib/cib.xml
chmod 600 /var/lib/pacemaker/cib/cib.xml
corosync -f &
until corosync-cfgtool -s >/dev/null; do sleep 0.1; done
pacemakerd >/dev/null &
"""
FENCING_REQUEST_FILE: Final = "fencing"  # on the disk of the host that fences its peer
# In a split, the node that runs sipherd fences the other one first.
_FENCING: Final = """primitive power stonith:fence_simulated params pcmk_host_list="node1 node2"
property stonith-action=off priority-fencing-delay=2s
rsc_defaults priority=1"""


def build_corosync_config(token_ms: int) -> str:
    """Return corosync.conf for the nodes 1 and 2."""
    first, second = node_static_address(1), node_static_address(2)
    return _COROSYNC_CONFIG.format(token=token_ms, consensus=max(150, token_ms // 4), first=first, second=second)


def build_resources(binary: Path, moves_sipherd: bool) -> str:
    """Return the shipped resource configuration, with the hosts' paths and longer timeouts.

    A cold standby gets the fencing that docs/ha-virtual-ip.md asks for.
    """
    text = (PROJECT_ROOT / "conf/failover" / ("pacemaker-moving.crm" if moves_sipherd else "pacemaker.crm")).read_text()
    server = f"params binary={binary} config=/run/sipherd/sipherd.toml user=root log=/run/sipherd/sipherd.log"
    for shipped, replacement in (
        ("cidr_netmask=24", "cidr_netmask=24 nic=eth0"),
        ("ocf:sipherd:sipherd", f"ocf:sipherd:sipherd {server}"),
        ("start timeout=60s op stop timeout=20s", "start timeout=180s op stop timeout=60s"),
        ("interval=10s timeout=10s", "interval=10s timeout=30s"),
    ):
        assert shipped in text, shipped
        text = text.replace(shipped, replacement)
    if moves_sipherd:
        text = text.replace("property stonith-enabled=true\nrsc_defaults", _FENCING)
    return text
