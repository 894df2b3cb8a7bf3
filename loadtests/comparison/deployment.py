"""Starts sipherd, Kamailio or OpenSIPS for one benchmark case, with the services that it needs.

A benchmark case is a `BenchmarkCase` of the comparison table.
"""

from __future__ import annotations

import sqlite3
import subprocess
import sys
from collections.abc import Iterable
from contextlib import ExitStack, closing
from hashlib import md5
from pathlib import Path
from typing import Any, Final

from loadtests.comparison.cases import E164_PREFIX, NATIONAL_PREFIX, BenchmarkCase
from loadtests.databases.mariadb import MariaDb
from loadtests.databases.redis_server import RedisServer
from loadtests.databases.subscribers import run_subscriber_database
from loadtests.machine import processes
from loadtests.machine.certificates import generate_certificate
from loadtests.machine.ports import find_free_port
from loadtests.nodes.opensips import OpenSips
from loadtests.nodes.pair import make_cluster_pair
from loadtests.nodes.rtpengine import Rtpengine
from loadtests.nodes.servers import (
    DOMAIN,
    PASSWORD,
    PROJECT_ROOT,
    Kamailio,
    Server,
    ServerFailed,
    Sipherd,
    wait_for,
)
from loadtests.nodes.setups import service_data, settings
from loadtests.nodes.setups.settings import PBX_ADDRESSES, SUBSCRIBER_NUMBER_PREFIX, replace_once
from loadtests.nodes.tutorial import has_service_package, tutorial_policy
from loadtests.phones.load_generator import TlsLoadGenerator, run_load_generator
from loadtests.phones.tcp_tls_phones import run_tcp_tls_benchmark
from workers.storage.setup import create_tables

HISTORY_BYTES_PER_PHONE = 640

_DEBIAN_KAMAILIO_SCRIPT: Final = Path("/etc/kamailio/kamailio.cfg")
DIALOG_CAPACITY: Final = 100_000  # ended calls stay in the table for some seconds
_TRANSACTION_LIMIT_TOML: Final = "[limits]\ntransactions = 2_000_000\n"
# their cost depends on the phones, not on the load
_NO_KEEPALIVES_TOML: Final = "[nat]\nping = 0\n"
_TLS_TOML: Final = '[tls]\ncertificate = "server.crt"\nkey = "server.key"\n'
_MINIMAL_SETTINGS: Final = {
    "dialogs": "[dialog]\nenabled = true\ncapacity = 200_000\n",
    "streams": _TLS_TOML + '[streams]\ntrusted = ["127.0.0.0/8"]\n',
}


class BenchmarkHelperServices:
    """The services that both compared servers need in a benchmark. There is always a simulated SIP
    gateway, and some cases add a media relay, a database or a web service.
    """

    def __init__(self, case: BenchmarkCase, directory: Path, cleanup: ExitStack) -> None:
        self.load_generator_port = find_free_port(2)
        self.gateway_address = f"127.0.0.2:{self.load_generator_port + 1}"
        self.media_relay_address = self.database = self.web_service = self.auth_settings = ""
        self.redis_port = 0
        self.sipherd_database = ""  # if sipherd does not share `database` with Kamailio
        if case.server_setup_variant in ("media", "nat"):
            self.media_relay_address = cleanup.enter_context(Rtpengine(directory)).address
        elif case.server_setup_variant == "sql":
            self._start_database(case.phone_count, directory, cleanup)
        elif case.server_setup_variant == "service":
            self._start_user_databases(case.phone_count, directory, cleanup)
        elif case.server_setup_variant == "http":
            self._start_web_service(cleanup)
        elif case.server_setup_variant == "redis":
            self._start_redis(case.phone_count, directory, cleanup)
        elif case.server_setup_variant == "auth":
            users = cleanup.enter_context(run_subscriber_database(case.phone_count))
            self.auth_settings = users.auth_settings_toml()

    def _start_database(self, number_count: int, directory: Path, cleanup: ExitStack) -> None:
        server = MariaDb(directory)
        cleanup.callback(server.stop)
        server.start()
        server.prepare_empty_database("routing")
        rows = ",".join(f"('{NATIONAL_PREFIX}{n}', '{self.gateway_address}')" for n in range(number_count))
        server.execute_sql(
            "CREATE TABLE numbers (number VARCHAR(32) PRIMARY KEY, gateway VARCHAR(64));"
            f"INSERT INTO numbers VALUES {rows};"
            # Kamailio does not decode the URL, so the usual password would not work.
            f"GRANT ALL ON routing.* TO 'load'@'127.0.0.1' IDENTIFIED BY '{PASSWORD}'",
            "routing",
        )
        self.database = f"mysql://load:{PASSWORD}@127.0.0.1:{server.port}/routing"

    def _start_user_databases(self, user_count: int, directory: Path, cleanup: ExitStack) -> None:
        server = MariaDb(directory)
        cleanup.callback(server.stop)
        server.start()
        users = [f"{SUBSCRIBER_NUMBER_PREFIX}{number}" for number in range(user_count)]
        service_data.fill_kamailio_database(server, "kamailio", users)
        service_data.fill_sipherd_database(server, "sipherd", users, True)
        self.database = service_data.build_database_url(server, "kamailio")
        self.sipherd_database = service_data.build_database_url(server, "sipherd")

    def _start_redis(self, number_count: int, directory: Path, cleanup: ExitStack) -> None:
        server = RedisServer(directory / "redis")
        cleanup.callback(server.stop)
        server.start()
        with server.open_admin_client() as client:
            client.mset({f"{NATIONAL_PREFIX}{number}": self.gateway_address for number in range(number_count)})
            client.config_set("requirepass", "")
        self.redis_port = server.port

    def _start_web_service(self, cleanup: ExitStack) -> None:
        port = find_free_port()
        program = Path(__file__).with_name("web_service.py")
        process = subprocess.Popen([sys.executable, "-I", program, str(port), self.gateway_address])
        cleanup.callback(process.wait)
        cleanup.callback(process.kill)
        self.web_service = f"127.0.0.1:{port}"


class Deployment:
    """The nodes of one server, set up for one benchmark case.

    The first node gets the load. A case uses one of these set-ups:

    - "provider", "trunk", "lookup": from `loadtests/nodes/setups`.
    - "debian": Debian's kamailio.cfg, converted for sipherd.
    - "plain": sipherd's default policy, or a Kamailio script that validates requests.
    - "minimal": the same policy, or a Kamailio script that does not validate requests.
    """

    title = ""
    # Seconds after the last request until all timers have fired and all state is freed.
    state_cleanup_wait_s = 0.0

    def __init__(
        self, benchmark_case: BenchmarkCase, helper_services: BenchmarkHelperServices, directory: Path
    ) -> None:
        self.benchmark_case, self.helper_services, self.directory = (benchmark_case, helper_services, directory)
        self.nodes: list[Server] = []
        self._tls_generator: TlsLoadGenerator | None = None
        directory.mkdir()

    def create_nodes(self) -> list[Server]:
        """Write the configuration and return the nodes, which are not started yet."""
        raise NotImplementedError

    def count_cdrs(self) -> int:
        """Return the number of CDRs that the first node has written."""
        return self.nodes[0].count_cdrs()

    def start(self, cleanup: ExitStack) -> None:
        """Start the nodes, and register the phones if the benchmark case needs them."""
        self.nodes = self.create_nodes()
        for node in self.nodes:
            node.load_generator_port = self.helper_services.load_generator_port
            cleanup.callback(node.kill_all_processes)
            node.start()
        self.wait_until_ready()
        case = self.benchmark_case
        if case.uses_python_phones or not case.needs_registrations:
            return
        options = ("-u", case.phone_count, *case.generator_options)
        if case.uses_tcp_or_tls:
            self._tls_generator = TlsLoadGenerator(self.nodes[0], case.load_generator_mode, *options)
            cleanup.callback(self._tls_generator.stop)
        else:
            run_load_generator(self.nodes[0], case.load_generator_mode, *options, "-d", 0)

    def wait_until_ready(self) -> None:
        """Wait for start-up work that may continue after the server first responds to OPTIONS."""

    def run_load(self, seconds: float, *options: object) -> dict[str, Any]:
        """Run the load generator and return its result, whether or not calls failed."""
        node, case = self.nodes[0], self.benchmark_case
        if self._tls_generator is not None:
            return self._tls_generator.run(seconds)
        if not case.uses_python_phones:
            arguments = ("-K", "-u", case.phone_count, *case.generator_options, "-d", seconds, *options)
            return run_load_generator(node, case.load_generator_mode, *arguments, strict=False)
        try:
            return run_tcp_tls_benchmark(node, case.load_generator_mode, seconds)
        except TimeoutError:
            if isinstance(node, Sipherd):
                raise
            # Kamailio may lose a message
            return run_tcp_tls_benchmark(node, case.load_generator_mode, seconds)

    def cpu_seconds(self) -> float:
        """Return the CPU time that all processes of all nodes have used so far."""
        pids = [pid for node in self.nodes for pid in processes.process_tree_pids(node.pid)]
        return sum(map(processes.process_cpu_seconds, pids))

    def stop(self) -> None:
        """Kill all nodes."""
        for node in self.nodes:
            node.kill_all_processes()

    def _allocate_tcp_and_tls_ports(self) -> int:
        """Allocate a TCP port, with the TLS port after it; return 0 if the benchmark uses UDP."""
        if not self.benchmark_case.uses_tcp_or_tls:
            return 0
        generate_certificate(self.directory)
        return find_free_port(2)

    def _write_debian_kamailio_config(self) -> Path:
        """Write Debian's kamailio.cfg with the changes that every installation needs."""
        text = replace_once(_DEBIAN_KAMAILIO_SCRIPT.read_text(), "^children=8$", "children=2")
        text = text.replace("udp:127.0.0.1:2223", f"udp:{self.helper_services.media_relay_address}")
        defines = "#!define WITH_NAT\n#!define WITH_RTPENGINE\n" if self.benchmark_case.server_setup_variant else ""
        local_settings = f'#LISTEN#\nalias="{DOMAIN}"\nauto_aliases=no\ndisable_tcp=yes\nshm_force_alloc=yes\n'
        path = self.directory / "debian.cfg"
        path.write_text(f"#!KAMAILIO\n{defines}{local_settings}{text}")
        return path


class SipherdDeployment(Deployment):
    """A sipherd installation configured for one benchmark case (`BenchmarkCase`)."""

    title = "sipherd"
    state_cleanup_wait_s = 33.0  # transactions are kept for 64*T1
    source_root = PROJECT_ROOT  # the source tree to run

    def create_nodes(self) -> list[Server]:
        nodes: list[Server]
        capacity = 2 * self.benchmark_case.phone_count
        if self.benchmark_case.server_setup_variant == "cluster":
            directories = [self.directory / f"node-{number}" for number in (1, 2)]
            sections = [self._build_settings_toml(directory) for directory in directories]
            nodes = [*make_cluster_pair(self.directory, capacity, sections, ("dialogs", "profiles"))]
        elif self.benchmark_case.server_setup == "debian":
            nodes = [self._convert_debian_kamailio_config()]
        else:
            port = self._allocate_tcp_and_tls_ports()
            listen = {"tcp": [f"127.0.0.1:{port}"], "tls": [f"127.0.0.1:{port + 1}"]}
            node = Sipherd(
                self.directory,
                capacity=capacity,
                settings=self._build_settings_toml(self.directory),
                stream_listen_addresses=listen if port else None,
            )
            node.tcp_port = port
            nodes = [node]
        for directory in nodes:
            directory.source_root = self.source_root
            self._write_policy_and_database(directory.directory)
        return nodes

    def wait_until_ready(self) -> None:
        for node in self.nodes if len(self.nodes) > 1 else ():
            assert isinstance(node, Sipherd)
            wait_for(lambda node=node: "has everything" in str(node.ctl("cluster_status")))  # type: ignore[misc]

    def _build_settings_toml(self, directory: Path) -> str:
        """Return the TOML sections that this benchmark case adds to the default test settings."""
        case, services = self.benchmark_case, self.helper_services
        if case.server_setup in ("plain", "minimal"):
            return _TRANSACTION_LIMIT_TOML + _MINIMAL_SETTINGS.get(case.server_setup_variant, services.auth_settings)
        sections = _TRANSACTION_LIMIT_TOML + _NO_KEEPALIVES_TOML + '[routing]\nscript = "routing.py"\n'
        if case.server_setup == "lookup":
            return sections + {
                "sql": f'[storage]\nurls = ["{services.database}"]\n',
                "http": "[lookups]\nenabled = true\n",
                "redis": "",
                "table": f"[tables.calls]\ncapacity = {2 * case.phone_count}\n",
            }[case.server_setup_variant]  # fmt: skip
        url = services.sipherd_database or f"sqlite:///{directory}/sipherd.db"
        sections += f'[storage]\nurls = ["{url}"]\n'
        if case.server_setup == "trunk":
            return sections + settings.trunk_settings(services.gateway_address, DIALOG_CAPACITY)
        if case.server_setup_variant == "media":
            sections += f'[media]\nrtpengine = ["{services.media_relay_address}"]\n'
        if case.uses_tcp_or_tls:
            sections += _TLS_TOML
        if case.server_setup_variant == "lcr":
            sections += '[gateways.lcr]\ntable = "dr_gateways"\nprobe = 0\n'
            sections += f"[control]\nhistory_bytes = {HISTORY_BYTES_PER_PHONE * case.phone_count}\n"
        auth = f"nonces = 2_000_000\ncache = {2 * case.phone_count}\n"
        sections += settings.build_provider_benchmark_toml(
            services.gateway_address, DIALOG_CAPACITY + case.phone_count, auth
        )
        if case.server_setup_variant == "service":
            return settings.add_service(sections, case.phone_count, has_service_package(self.source_root))
        return sections

    def _write_policy_and_database(self, directory: Path) -> None:
        case, services = self.benchmark_case, self.helper_services
        if case.server_setup_variant == "redis":
            policy = settings.build_redis_policy(services.redis_port)
        elif case.server_setup == "lookup":
            policy = settings.build_gateway_lookup_policy(
                case.server_setup_variant, services.web_service, services.gateway_address
            )
        elif case.server_setup == "trunk":
            policy = settings.trunk_policy()
            accounts = [(1, ip, 32, f"pbx{n}") for n, ip in enumerate(PBX_ADDRESSES)]
            _insert_rows(directory, "address (grp, ip, mask, context_info)", accounts)
        elif case.server_setup_variant == "service":
            policy = tutorial_policy(self.source_root)
        elif case.server_setup == "provider":
            statements = {"hiding": "request.hide_topology()", "media": "request.anchor_media()"}
            policy = settings.example_provider_policy_source(
                statements.get(case.server_setup_variant, ""), case.server_setup_variant == "lcr"
            )
            self._insert_provider_rows(directory)
        else:
            return
        (directory / "routing.py").write_text(policy)

    def _insert_provider_rows(self, directory: Path) -> None:
        numbers = range(self.benchmark_case.phone_count)
        names = (f"{SUBSCRIBER_NUMBER_PREFIX}{number}" for number in numbers)
        users = [(n, DOMAIN, md5(f"{n}:{DOMAIN}:{PASSWORD}".encode()).hexdigest()) for n in names]
        _insert_rows(directory, "subscriber (username, domain, ha1)", users)
        if self.benchmark_case.server_setup_variant == "lcr":
            gateways = [(f"gw{n}", f"sip:{self.helper_services.gateway_address};trunk={n}") for n in (1, 2)]
            _insert_rows(directory, "dr_gateways (gwid, address)", gateways)
            rules = [("0", f"{E164_PREFIX}{number}", "gw1,gw2") for number in numbers]
            _insert_rows(directory, "dr_rules (groupid, prefix, gwlist)", rules)

    def _convert_debian_kamailio_config(self) -> Sipherd:
        node = Sipherd(self.directory)
        script = self._write_debian_kamailio_config()
        listen = f"listen=udp:{node.host}:{node.port}"
        script.write_text(script.read_text().replace("#LISTEN#", listen))
        converted = node.run_command("convert", str(script), "-o", str(self.directory / "converted"))
        if converted.returncode:
            raise ServerFailed(f"sipherd convert: {converted.stdout}{converted.stderr}")
        node.config_path = self.directory / "converted" / "sipherd.toml"
        text = node.config_path.read_text()
        text = replace_once(text, r"^\[node\]$", f'[node]\nruntime_dir = "{node.runtime_dir}"')
        text = text.replace("\n[dialog]\n", f"\n[dialog]\ncapacity = {DIALOG_CAPACITY}\n")
        node.config_path.write_text(text + _TRANSACTION_LIMIT_TOML)
        return node


class KamailioDeployment(Deployment):
    """A Kamailio installation configured for one benchmark case (`BenchmarkCase`)."""

    title = "Kamailio"
    state_cleanup_wait_s = 7.0  # `wt_timer` keeps a completed transaction for five seconds

    def create_nodes(self) -> list[Server]:
        case = self.benchmark_case
        nodes = [Kamailio(self.directory)]
        if case.server_setup_variant == "cluster":
            nodes.append(Kamailio(self.directory / "second"))
            nodes[1].directory.mkdir()
        for node, peer in zip(nodes, reversed(nodes), strict=True):
            node.tcp_port = self._allocate_tcp_and_tls_ports()
            if not case.uses_tcp_or_tls and (case.load_generator_mode != "call" or "-r" in case.generator_options):
                node.memory_mb = 512  # it takes a second per gigabyte to allocate
            elif case.server_setup != "minimal":
                node.memory_mb = 2_560
            node.preprocessor_defines = (case.server_setup_variant.upper(),) if case.server_setup_variant else ()
            node.template_substitutions = {
                "SELF": f"{node.host}:{node.port}",
                "PEER": f"{peer.host}:{peer.port}",
                "DIRECTORY": str(node.directory),
                "PASSWORD": PASSWORD,
                "GATEWAY": self.helper_services.gateway_address,
                "RELAY": self.helper_services.media_relay_address,
                "DATABASE": self.helper_services.database,
                "REDIS_PORT": str(self.helper_services.redis_port),
                "WEB_SERVICE": self.helper_services.web_service,
            }
            if case.server_setup == "debian":
                node.config_template_path, node.preprocessor_defines = (self._write_debian_kamailio_config(), ())
            elif case.server_setup != "minimal":
                node.config_template_path = settings.SETUPS_DIR / "kamailio.cfg"
                node.preprocessor_defines += (case.server_setup.upper(),)
                self._write_lookup_tables(node.directory)
        return [*nodes]

    def _write_lookup_tables(self, directory: Path) -> None:
        north = f"sip:{self.helper_services.gateway_address}"
        south = f"{north};trunk=2"
        sets = f"1 {north}\n1 {south}\n2 {south}\n3 sip:127.0.9.250\n"
        (directory / "gateways.list").write_text(sets)
        accounts = (f"1 {ip} 32 0 pbx{number}\n" for number, ip in enumerate(PBX_ADDRESSES))
        (directory / "pbx.list").write_text("".join(accounts))


class OpenSipsDeployment(Deployment):
    """OpenSIPS as a plain registrar and proxy, configured for one benchmark case."""

    title = "OpenSIPS"
    state_cleanup_wait_s = 10.0
    executable = "opensips"

    def create_nodes(self) -> list[Server]:
        return [OpenSips(self.directory, self.executable)]

    def wait_until_ready(self) -> None:
        """Run a warm-up load, because first use of each shared memory page costs OpenSIPS CPU time."""
        run_load_generator(self.nodes[0], "call", "-w", 64, "-u", 1_000, "-d", 15, strict=False)


def _insert_rows(directory: Path, table_and_columns: str, rows: Iterable[tuple[object, ...]]) -> None:
    """Insert rows into a node's SQLite database, which is created if it is missing."""
    file = directory / "sipherd.db"
    if not file.exists():
        create_tables(f"sqlite:///{file}")
    placeholders = ", ".join("?" * (table_and_columns.count(",") + 1))
    with closing(sqlite3.connect(file)) as database, database:
        database.executemany(f"INSERT INTO {table_and_columns} VALUES ({placeholders})", rows)
