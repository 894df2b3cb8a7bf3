"""The tutorial's provider on sipherd or on Kamailio, each with its own phones, database and media relays."""

from __future__ import annotations

import json
import re
import subprocess
from contextlib import ExitStack
from itertools import count
from math import ceil
from pathlib import Path
from typing import Final

from loadtests.databases.mariadb import MariaDb
from loadtests.machine.certificates import generate_certificate
from loadtests.machine.ports import find_free_port, unique_loopback_address
from loadtests.machine.processes import process_tree_pids
from loadtests.nodes.rtpengine import Rtpengine
from loadtests.nodes.servers import Kamailio, Server, Sipherd
from loadtests.nodes.setups import service_data, settings
from loadtests.nodes.tutorial import (
    add_anchoring,
    basic_provider_policy,
    has_service_package,
    tutorial_config,
    tutorial_policy,
)
from loadtests.speed.ordinary_day.population import Population, Traffic
from proxy.storage.modes import WRITE_BACK

_DATABASE: Final = "provider"
_CALLS_PER_RELAY: Final = 3_200  # a call takes four ports and file descriptors
_RELAY_OPTIONS: Final = ("--timeout=3600", "--log-level=3")  # the parties send next to no RTP
# Arguments: a directory that must be visible in the chroot, the chroot, and the command.
_CHROOT_SCRIPT: Final = 'mount -t tmpfs none "$1/tmp" && mount --mkdir --bind "$0" "$1$0" && exec chroot "$@"'
_relay_numbers = count(100)  # the second byte of the address, above those of the phones


class Provider:
    """A server with everything around it."""

    title: str
    server: Server
    population: Population

    def __init__(self, traffic: Traffic, directory: Path) -> None:
        self.traffic, self.directory = traffic, directory
        self.user_prefix, self.binding_count = settings.SUBSCRIBER_NUMBER_PREFIX, traffic.phones
        self.sip_port: int | None = None
        self.party_port = find_free_port()
        self.north, self.south, self.voicemail = (f"127.0.0.{host}:{self.party_port}" for host in (2, 3, 4))
        (directory / "db").mkdir(parents=True)
        # Kamailio commits each row, and would otherwise wait for the disk.
        self.database = MariaDb(
            directory / "db", "--innodb-flush-log-at-trx-commit=0", "--innodb-buffer-pool-size=256M"
        )
        self.database_url = service_data.build_database_url(self.database, _DATABASE)
        self.relays: list[Rtpengine] = []
        for _ in range(ceil(traffic.concurrent_calls / _CALLS_PER_RELAY)):
            self.add_relay()

    def add_relay(self) -> None:
        """Add a media relay, before the start."""
        address = unique_loopback_address(next(_relay_numbers))
        self.relays.append(Rtpengine(self.directory, address, options=_RELAY_OPTIONS))

    def start(self, cleanup: ExitStack) -> None:
        """Start the database, the relays and the servers."""
        cleanup.callback(self.database.stop)
        self.database.start()
        self._fill_database(_DATABASE)
        for relay in self.relays:
            cleanup.enter_context(relay)
        generate_certificate(self.directory)
        self._start_servers(cleanup)

    def start_phones(self, cleanup: ExitStack) -> None:
        """Start the phones and carriers. The phones begin to register."""
        self.population = Population(self.server, self.party_port, self.traffic, self.user_prefix)
        cleanup.callback(self.population.stop)

    def _start_servers(self, cleanup: ExitStack) -> None:
        self.server = self._configure_server(find_free_port(2))
        cleanup.callback(self.server.kill_all_processes)
        self.server.start()

    def list_pids(self) -> list[int]:
        """Return the processes of the node that serves."""
        return list(process_tree_pids(self.server.pid))

    def list_standby_pids(self) -> list[int]:
        """Return the processes of the standby, if there is one."""
        return []

    def count_location_rows(self, min_cseq: int = 0) -> int:
        """Return the number of bindings in the database."""
        return int(self.database.execute_sql(f"SELECT COUNT(*) FROM location WHERE cseq >= {min_cseq}", _DATABASE))

    def _list_users(self) -> list[str]:
        return [f"{self.user_prefix}{number}" for number in range(self.traffic.phones)]

    def _fill_database(self, database: str) -> None:
        raise NotImplementedError

    def _configure_server(self, tcp_port: int) -> Server:
        """Return the server, not yet started. It listens for TLS on the port after `tcp_port`."""
        raise NotImplementedError


class SipherdProvider(Provider):
    """The tutorial's settings and policy, with anchoring, write-back to MariaDB and capacities that fit."""

    def __init__(self, traffic: Traffic, directory: Path, source_root: Path, title: str) -> None:
        super().__init__(traffic, directory)
        self.title, self._source_root = title, source_root
        self._has_service = traffic.has_service

    def _fill_database(self, database: str) -> None:
        service_data.fill_sipherd_database(self.database, database, self._list_users(), self._has_service)

    def _configure_server(self, tcp_port: int) -> Server:
        server = Sipherd(self.directory, self.sip_port)
        server.tcp_port, server.source_root = tcp_port, self._source_root
        phones, calls = self.binding_count * 5 // 4, 2 * self.traffic.concurrent_calls
        text = tutorial_config(self._has_service and has_service_package(self._source_root))
        text = text.replace("203.0.113.2", self.south).replace('"tls.', '"server.')
        for pattern, replacement in {
            r"^\[tables.spent\]": f"[tables.spent]\ncapacity = {2 * phones}",
            "^secret = .*": 'secret = "load-and-end-to-end-tests-0001"',
            "^runtime_dir = .*": f'runtime_dir = "{server.runtime_dir}"',
            r"^\[dialog\]": f'[dialog]\nenabled = true\ncdr_file = "cdr.jsonl"\ncapacity = {calls}',
            "^urls = .*": f'urls = ["{self.database_url}"]\nmode = "{WRITE_BACK}"',
            r"^\[auth\]": f"[auth]\ncache = {phones}\nnonces = {2 * phones}",
            "^tcp = .*": "",
            "192.0.2.10:5060": f"{server.host}:{server.port}",
            "192.0.2.10:5061": f"{server.host}:{tcp_port + 1}",
            "203.0.113.1": self.north,
            "192.0.2.20": self.voicemail,
            "calls = 30": f"calls = {calls}",
        }.items():
            text = settings.replace_once(text, pattern, replacement)
        relays = json.dumps([relay.address for relay in self.relays])
        server.config_path.write_text(f"{text}[location]\ncapacity = {phones}\n[media]\nrtpengine = {relays}\n")
        policy = tutorial_policy(self._source_root) if self._has_service else basic_provider_policy()
        (self.directory / "routing.py").write_text(add_anchoring(policy))
        return server


class KamailioProvider(Provider):
    """The equivalent on Kamailio. `program` is its executable, or a chroot in which it is installed."""

    def __init__(self, traffic: Traffic, directory: Path, program: str) -> None:
        super().__init__(traffic, directory)
        self._root = Path("/")
        self._command: tuple[str, ...] = (program,)
        if Path(program, service_data.KAMAILIO_SCHEMA_DIR).is_dir():
            self._root = Path(program).resolve()
            self._command = ("unshare", "-m", "sh", "-c", _CHROOT_SCRIPT, str(directory), str(self._root), "kamailio")
        version = re.findall(r"\d[\d.]+", subprocess.check_output([*self._command, "-v"], text=True))[0]
        self.title = f"Kamailio {version}"

    def _fill_database(self, database: str) -> None:
        service_data.fill_kamailio_database(self.database, database, self._list_users(), self._root)

    def _configure_server(self, tcp_port: int) -> Server:
        server = Kamailio(self.directory)
        server.command, server.tcp_port = self._command, tcp_port
        server.config_template_path = settings.SETUPS_DIR / "kamailio.cfg"
        server.preprocessor_defines = ("PROVIDER", "MEDIA", "STREAMS", "AUTH_DB", "DAY")
        server.preprocessor_defines += ("SERVICE",) if self.traffic.has_service else ()
        server.template_substitutions = {
            "DIRECTORY": str(self.directory),
            "DATABASE": self.database_url,
            "RELAY": " udp:".join(relay.address for relay in self.relays),
        }
        sets = f"1 sip:{self.north} 0 2\n1 sip:{self.south} 0 1\n2 sip:{self.south}\n3 sip:{self.voicemail}\n"
        (self.directory / "gateways.list").write_text(sets)
        return server
