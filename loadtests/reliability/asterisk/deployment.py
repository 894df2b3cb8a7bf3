"""One set-up in network namespaces: a pair of sipherd nodes, Asterisks, rtpengine, and phones behind NAT."""

from __future__ import annotations

import re
import sqlite3
import subprocess
from contextlib import ExitStack, closing
from pathlib import Path
from typing import Final

from loadtests.machine.certificates import generate_certificate
from loadtests.machine.namespaces import PHONES_NAMESPACE, NamespaceNetwork
from loadtests.nodes.asterisk import Asterisk
from loadtests.nodes.rtpengine import Rtpengine
from loadtests.nodes.servers import DOMAIN, Kamailio, wait_for
from loadtests.phones.baresip import Baresip
from loadtests.phones.push_service import FakePushService
from loadtests.reliability.asterisk import configuration
from loadtests.reliability.asterisk.configuration import ACCOUNT, EXTENSIONS, PASSWORD, PORT_BY_TRANSPORT, SetUp
from loadtests.reliability.asterisk.desk_phone import DeskPhone
from loadtests.reliability.ledger.pair import ActiveStandbyPair, HighAvailabilityNode
from loadtests.reliability.ledger.setup import NODE_IPS
from loadtests.reliability.ledger.traffic import VIRTUAL_IP
from workers.storage.setup import create_tables, run_in_db_transaction
from workers.storage.subscribers import build_password_update, write_users

_OFFICE: Final = 3  # the namespace of the phones
_PRIVATE_IP, NAT_IP, _SERVICES_IP = "192.168.1.9", "192.0.2.200", "192.0.2.40"
_CUSTOMER_IP, _CARRIER_IP = "192.0.2.60", "203.0.113.1"
_PBX_IPS_BY_ROLE: Final = {
    "edge": ("192.0.2.31", "192.0.2.32"),
    "pool": ("192.0.2.31", "192.0.2.32"),
    "customer": (_CUSTOMER_IP,),
    "voicemail": ("192.0.2.20",),
}
_NAT_RULES: Final = f"""table ip nat {{
    chain outgoing {{ type nat hook postrouting priority srcnat; oifname eth0 snat to {NAT_IP} random; }}
}}
"""
_TONES_HZ: Final = (440.0, 700.0, 1100.0)


class _Pair(ActiveStandbyPair):
    """A pair whose nodes have `files` instead of those of the tutorial."""

    files: dict[str, str]

    def configure(self) -> None:
        for node in self.nodes:
            node.config_path.write_text(self._build_config(node))
            (node.directory / "routing.py").write_text(self.files["routing.py"])
            generate_certificate(node.directory)
            _create_users(node, configuration.OTHER_DOMAIN in self.files["sipherd.toml"])

    def _build_config(self, node: HighAvailabilityNode) -> str:
        own, peer = node.node_number, 3 - node.node_number
        identity = f'id = {own}\nsecret = "the secret of a test with Asterisk"\nruntime_dir = "/var/lib/sipherd"'
        text = self.files["sipherd.toml"].replace("[node]", f"[node]\n{identity}")
        text = text.replace("[dialog]", '[dialog]\nsharing_tag = "vip"')
        return text.replace("/var/lib/sipherd", str(node.runtime_dir)) + (
            f'[workers]\nudp = 2\n[cluster]\nbind = "tcp://{NODE_IPS[own]}:5555"\ninsecure = true\n'
            f'peers.{peer} = "tcp://{NODE_IPS[peer]}:5555"\ntags.vip.address = "{VIRTUAL_IP}"\nprovisioned = false\n'
        )


def _create_users(node: HighAvailabilityNode, has_tenants: bool) -> None:
    create_tables(node.database_url)
    users = [build_password_update(name, DOMAIN, DOMAIN, PASSWORD, False) for name in (*EXTENSIONS, ACCOUNT)]
    aliases = [(number, DOMAIN, ACCOUNT, DOMAIN) for number in (configuration.DID, configuration.FORWARDED_DID)]
    if has_tenants:
        extension, other = configuration.SHARED_EXTENSION, configuration.OTHER_DOMAIN
        users += [build_password_update(extension, domain, domain, PASSWORD, False) for domain in (DOMAIN, other)]
        aliases.append((configuration.OTHER_NUMBER, other, extension, other))
    run_in_db_transaction(node.database_url, lambda db: [each.value for each in write_users(db, users, False)])
    with closing(sqlite3.connect(node.runtime_dir / "sipherd.db")) as database, database:
        database.execute("UPDATE subscriber SET pbx = 1 WHERE username = ?", [ACCOUNT])
        database.executemany(
            "INSERT INTO dbaliases (alias_username, alias_domain, username, domain) VALUES (?, ?, ?, ?)",
            aliases,
        )


class Deployment:
    """A running set-up, which ends with `stack`. The calling thread is left in the phones' namespace until then."""

    def __init__(self, set_up: SetUp, chroot: Path, directory: Path, stack: ExitStack) -> None:
        self.set_up, self.directory, self._chroot, self._stack = set_up, directory, chroot, stack
        self.asterisks: list[Asterisk] = []
        self.pbxs: list[Asterisk | Kamailio] = []
        self.phones: list[Baresip] = []
        self.network = stack.enter_context(NamespaceNetwork(_OFFICE))
        self.pair = _Pair(self.network, directory, uses_keepalived=False, relays="none")
        stack.callback(self.pair.close)
        self._add_addresses()
        with self.network.enter_namespace(PHONES_NAMESPACE):
            self.relay = stack.enter_context(Rtpengine(directory, _SERVICES_IP))
            self.push_service = stack.enter_context(FakePushService(_SERVICES_IP))
            self._start_servers()
        stack.enter_context(self.network.enter_namespace(_OFFICE))
        self._start_phones()

    def desk_phone(self, user: str = EXTENSIONS[2], domain: str = DOMAIN) -> DeskPhone:
        """Return a new desk phone behind the NAT."""
        transport = self.set_up.transport
        return DeskPhone(user, PASSWORD, _PRIVATE_IP, (VIRTUAL_IP, PORT_BY_TRANSPORT[transport]), transport, domain)

    def _add_addresses(self) -> None:
        run_ip = self.network.run_ip_command
        for address in (_SERVICES_IP, *_PBX_IPS_BY_ROLE[self.set_up.role]):
            run_ip(PHONES_NAMESPACE, "addr", "replace", address, "dev", "br0")
        run_ip(_OFFICE, "addr", "flush", "dev", "eth0")
        for address in (_PRIVATE_IP, NAT_IP):
            run_ip(_OFFICE, "addr", "add", address, "dev", "eth0")
        run_ip(_OFFICE, "route", "add", "default", "via", _SERVICES_IP, "dev", "eth0", "onlink", "src", _PRIVATE_IP)
        sysctl = "cd /proc/sys/net/ipv4; echo 1 >ip_forward; echo 0 | tee conf/*/send_redirects >/dev/null"
        subprocess.run(self.network.command_in_namespace(PHONES_NAMESPACE, ["sh", "-ec", sysctl]), check=True)
        nft = self.network.command_in_namespace(_OFFICE, ["nft", "-f", "-"])
        subprocess.run(nft, input=_NAT_RULES, text=True, check=True)

    def _start_servers(self) -> None:
        files = self.pair.files = configuration.build_files(self.set_up)
        settings = files["sipherd.toml"].replace(f"{_SERVICES_IP}:2223", self.relay.address)
        files["sipherd.toml"] = re.sub("http://.*/push", self.push_service.url, settings)
        if self.set_up.role == "customer":
            self._start_asterisk(_CARRIER_IP, configuration.build_carrier_files())
            self.pair.start(users=0)
            self._start_asterisk(_CUSTOMER_IP, files)
            wait_for(self.pair.active_node.bindings)
        else:
            for address in _PBX_IPS_BY_ROLE[self.set_up.role]:
                if self.set_up.variant == "kamailio":
                    self._start_kamailio(address)
                else:
                    self._start_asterisk(address, files)
            self.pair.start(users=0)

    def _start_asterisk(self, address: str, files: dict[str, str]) -> None:
        # The Asterisks share a namespace, so each must use only its own address.
        media = f"[defaults](!)\nmedia_address = {address}\nbind_rtp_to_media_address = yes"
        pjsip = files["pjsip.conf"].replace("0.0.0.0", address).replace("[defaults](!)", media)
        asterisk = self._stack.enter_context(Asterisk(self._chroot, files | {"pjsip.conf": pjsip}))
        self._stack.callback(lambda: (self.directory / f"asterisk-{address}.log").write_text(asterisk.log))
        self.asterisks.append(asterisk)
        self.pbxs.append(asterisk)

    def _start_kamailio(self, address: str) -> None:
        (self.directory / address).mkdir()
        kamailio = Kamailio(self.directory / address, port=5060)
        kamailio.host, kamailio.memory_mb = address, 32
        kamailio.config_template_path = Path(__file__).with_name("kamailio.cfg")
        kamailio.template_substitutions = {"DOMAIN": DOMAIN, "PASSWORD": PASSWORD}
        self._stack.callback(kamailio.stop)
        kamailio.start()
        self.pbxs.append(kamailio)

    def _start_phones(self) -> None:
        servers, transport = dict.fromkeys(EXTENSIONS[:2], VIRTUAL_IP), self.set_up.transport
        if self.set_up.role == "customer":
            subscribers = dict.fromkeys((configuration.LANDLINE, configuration.MOBILE), _CARRIER_IP)
            servers, transport = {EXTENSIONS[0]: _CUSTOMER_IP, **subscribers}, "udp"
        for (user, server), tone in zip(servers.items(), _TONES_HZ, strict=False):
            self.phones.append(self._start_softphone(user, DOMAIN, server, transport, tone))

    def start_softphone(self, user: str, domain: str, expires: int = 600) -> Baresip:
        """Return a further softphone, which stays registered until the set-up ends."""
        return self._start_softphone(user, domain, VIRTUAL_IP, self.set_up.transport, _TONES_HZ[-1], expires)

    def _start_softphone(
        self, user: str, domain: str, server: str, transport: str, tone: float, expires: int = 600
    ) -> Baresip:
        phone = Baresip(
            self.directory / f"{user}@{domain}",
            user,
            PORT_BY_TRANSPORT[transport],
            local=_PRIVATE_IP,
            tone=tone,
            expires=expires,
            password=PASSWORD,
            transport=transport,
            server_host=server,
            domain=domain,
            # When Asterisk changes bridges, RTP sequence numbers may jump back. The buffer would drop the rest.
            has_jitter_buffer=False,
        )
        self._stack.callback(phone.stop)
        phone.wait_registered()
        return phone
