"""Two servers on a three-node Galera cluster behind HAProxy: conflicts, crashes, quorum loss.

    python -m loadtests.reliability.galera [--seconds 10] [--users 40] [--deaths 3] [--idle 2]

Both servers register the same phones at the same time, so that their transactions conflict. Then
the database nodes are killed in turn, and finally all but one. Every REGISTER that got a 200 must
be in the table, in write-through and in sql-only mode, and a binding confirmed by one server must
be visible to the other. With all database servers listed, an import and the REST API must store each
row once, also while the first server is down.

Requires the Debian packages mariadb-server, galera-4, haproxy and rsync.
"""

from __future__ import annotations

import argparse
import json
import os
import re
import select
import shutil
import signal
import socket
import subprocess
import sys
import tempfile
import time
from collections import Counter
from collections.abc import Iterator
from contextlib import contextmanager
from pathlib import Path

from loadtests.databases.mariadb import MariaDb
from loadtests.machine.ports import find_free_port
from loadtests.nodes.api_client import ApiClient, build_control_section_toml
from loadtests.nodes.servers import wait_for
from loadtests.nodes.storage_node import StorageNode
from loadtests.phones.phone import Phone
from loadtests.phones.wire import ReceivedSipMessage, build_register
from loadtests.results.command import build_option_parser
from workers.storage.setup import create_tables

# -- A Galera cluster of MariaDB servers on this machine, and haproxy in front of them ------------


_GALERA_LIBRARY_PATHS = ("/usr/lib/galera/libgalera_smm.so", "/usr/lib/libgalera_smm.so")
_HAPROXY_START_TIMEOUT_S, _SYNC_TIMEOUT_S = 10.0, 60.0
# Faster failure detection than Galera's default of about five seconds.
_FAST_FAILURE_DETECTION_OPTIONS = (
    "evs.keepalive_period=PT0.3S;evs.suspect_timeout=PT1.5S;evs.inactive_check_period=PT0.3S;"
    "evs.inactive_timeout=PT3S;evs.install_timeout=PT3S"
)
_HAPROXY_CONFIG_TEMPLATE = """global
    stats socket {folder}/haproxy.stats
defaults
    mode tcp
    timeout connect 1s
    timeout client {idle}ms
    timeout server {idle}ms
listen database
    bind 127.0.0.1:{port}
    balance roundrobin
    option tcp-check
    default-server inter 200ms fall 2 rise 2 on-marked-down shutdown-sessions
{servers}
"""


def find_galera_library() -> str:
    """Return the path of the library from Debian's galera-4, or "" if it is not installed."""
    return next((path for path in _GALERA_LIBRARY_PATHS if Path(path).exists()), "")


class GaleraNode(MariaDb):
    """One MariaDB node of a Galera cluster. Call `set_cluster_peers` before starting it."""

    start_timeout_s = 240.0  # includes a full state transfer

    def __init__(self, directory: Path, address: str) -> None:
        super().__init__(directory)
        if os.geteuid() == 0:  # as root, rsync would write as the unprivileged default user
            for path in (directory, *directory.rglob("*")):
                shutil.chown(path, "mysql")
            self.os_user_options = ["--user=mysql"]
        self.replication_address = f"{address}:{find_free_port()}"
        self.snapshot_transfer_address = f"{address}:{find_free_port()}"
        self.incremental_transfer_address = f"{address}:{find_free_port()}"

    def set_cluster_peers(self, peers: list[str]) -> None:
        """Set the peers to join at the next start; with none, bootstrap a new cluster."""
        host = self.replication_address.partition(":")[0]
        self.command_line_options = (
            "--wsrep-on=ON",
            f"--wsrep-provider={find_galera_library()}",
            "--wsrep-cluster-name=loadtest",
            f"--wsrep-cluster-address=gcomm://{','.join(peers)}",
            f"--wsrep-node-address={host}",
            f"--wsrep-node-name={host}",
            "--wsrep-sst-method=rsync",
            f"--wsrep-sst-receive-address={self.snapshot_transfer_address}",
            f"--wsrep-provider-options=gmcast.listen_addr=tcp://{self.replication_address};"
            f"ist.recv_addr={self.incremental_transfer_address};{_FAST_FAILURE_DETECTION_OPTIONS}",
            "--binlog-format=ROW",
            "--innodb-autoinc-lock-mode=2",
            *(() if peers else ("--wsrep-new-cluster",)),
        )

    def wsrep_status(self, name: str) -> str:
        """Return a wsrep status variable, or "" if the server does not respond."""
        try:
            return self.execute_sql(f"SHOW STATUS LIKE 'wsrep_{name}'").partition("\t")[2].strip()
        except subprocess.CalledProcessError:
            return ""

    def _accepts_queries(self) -> bool:
        return self.wsrep_status("ready") == "ON" and self.wsrep_status("local_state_comment") == "Synced"


class GaleraCluster:
    """A Galera cluster with HAProxy balancing connections on `haproxy_port`."""

    def __init__(self, directory: Path, size: int, idle_s: float = 3_600.0) -> None:
        self.haproxy_idle_timeout_ms = round(idle_s * 1_000)
        directory.chmod(0o755)
        self.directory = directory
        self.haproxy_port = find_free_port()
        self.nodes: list[GaleraNode] = []
        self.haproxy_process: subprocess.Popen[bytes] | None = None
        for node_number in range(1, size + 1):
            path = directory / f"node{node_number}"
            path.mkdir()
            self.nodes.append(GaleraNode(path, f"127.0.0.{10 + node_number}"))

    def start(self) -> None:
        """Start the nodes one after the other, then HAProxy."""
        for node_number, node in enumerate(self.nodes):
            node.set_cluster_peers([peer.replication_address for peer in self.nodes[:node_number]])
            node.start()
        servers = "\n".join(
            f"    server node{node_number} 127.0.0.1:{node.port} check"
            for node_number, node in enumerate(self.nodes, 1)
        )
        file = self.directory / "haproxy.cfg"
        file.write_text(
            _HAPROXY_CONFIG_TEMPLATE.format(
                folder=self.directory, port=self.haproxy_port, servers=servers, idle=self.haproxy_idle_timeout_ms
            )
        )
        with (self.directory / "haproxy.log").open("ab") as log:
            command = ["haproxy", "-db", "-f", str(file)]
            self.haproxy_process = subprocess.Popen(command, stdout=log, stderr=log)
        deadline = time.monotonic() + _HAPROXY_START_TIMEOUT_S
        while not self._is_haproxy_listening():
            assert time.monotonic() < deadline, "haproxy does not listen"
            time.sleep(0.05)

    def _is_haproxy_listening(self) -> bool:
        with socket.socket() as probe:
            return probe.connect_ex(("127.0.0.1", self.haproxy_port)) == 0

    def kill_node(self, node_number: int) -> None:
        """Kill a node with SIGKILL."""
        self.nodes[node_number].signal(signal.SIGKILL)

    def restart_node(self, node_number: int) -> None:
        """Restart a node, which catches up from the others."""
        node = self.nodes[node_number]
        node.set_cluster_peers([peer.replication_address for peer in self.nodes if peer is not node])
        node.start()

    def url(self, database: str) -> str:
        """Return the URL of a database, reached through HAProxy."""
        node = self.nodes[0]
        direct_url = node.url(database)
        return direct_url.replace(f":{node.port}/", f":{self.haproxy_port}/")

    def count_conflicts(self) -> int:
        """Return the number of certification failures and aborted transactions on all nodes."""
        names = ("local_cert_failures", "local_bf_aborts")
        return sum(int(node.wsrep_status(name) or 0) for node in self.nodes for name in names)

    def wait_synced(self) -> None:
        """Wait until all running Galera nodes have applied the writes received from the other nodes."""
        deadline = time.monotonic() + _SYNC_TIMEOUT_S
        for node in self.nodes:
            while node.wsrep_status("local_recv_queue") not in {"0", ""}:
                assert time.monotonic() < deadline, "a Galera node does not catch up"
                time.sleep(0.05)

    def stop(self) -> None:
        """Stop HAProxy and all nodes."""
        if self.haproxy_process is not None:
            self.haproxy_process.kill()
            self.haproxy_process.wait()
        for node in self.nodes:
            node.stop()


def _are_galera_tools_installed() -> bool:
    """Return True if Galera, HAProxy and rsync are installed."""
    return bool(find_galera_library() and shutil.which("haproxy") and shutil.which("rsync"))


# -- the run --------------------------------------------------------------------------------------


_SIP_RESPONSE_PATTERN = re.compile(r"SIP/2.0 (\d+).*Call-ID: (\w+)-(\w+)\r.*CSeq: (\d+)", re.DOTALL)
STORAGE_MODES = ("single-instance-sql-write-through", "sql-only")
REGISTER_RESPONSE_TIMEOUT_S = 3.0  # response timeout of a round; longer than wait_seconds
RECOVERY_TIMEOUT_S = 60.0
_IMPORTED_ROWS = 5_000
_API_ROUTES = 1_000
_IMPORT_HEADER = "prefix,gateways,price,username,password\n"
_COUNT_QUERY_BY_IMPORT = {
    "import-routes": "SELECT count(*) FROM dr_rules WHERE groupid = '0'",
    "import": "SELECT count(*) FROM subscriber WHERE username LIKE '{}%'",
    "import-rates --complete north": "SELECT sum(prefixes) FROM sipherd_rate_decks WHERE part = 0",
}


def _create_phone_for_node(node: StorageNode) -> Phone:
    """Return a phone that registers users and makes calls at a node."""
    return Phone("caller", ("127.0.0.1", node.port))


class _ConcurrentlyRegisteringPhones:
    """Phones that register the same users with the same contact at every server at once, to provoke
    database write conflicts.
    """

    def __init__(self, nodes: list[StorageNode], users: int) -> None:
        self.phones = [_create_phone_for_node(node) for node in nodes]
        self.users = [f"u{number}" for number in range(users)]
        self.cseq = 0
        self.status_counts: Counter[int] = Counter()
        # (user, server) -> last CSeq that got a 200
        self.confirmed_cseqs: dict[tuple[str, str], int] = {}
        self.current_outage_s = self.longest_outage_s = 0.0

    def _register_all_once(self) -> None:
        """Register all users at all servers at once and record the 200 responses."""
        self.cseq += 1
        for user in self.users:
            for node_number, phone in enumerate(self.phones):
                register = build_register(user, self.phones[0].port, cseq=self.cseq)
                phone.send(register.replace(b"Call-ID: call-", b"Call-ID: server%d-" % node_number))
        pending_count, any_confirmed = len(self.users) * len(self.phones), False
        started_at = time.monotonic()
        while pending_count and (remaining_s := started_at + REGISTER_RESPONSE_TIMEOUT_S - time.monotonic()) > 0:
            for sock in select.select([phone.sock for phone in self.phones], [], [], remaining_s)[0]:
                match = _SIP_RESPONSE_PATTERN.match(sock.recv(65_535).decode())
                if match is None:  # a NAT keepalive, sent because source port and Contact differ
                    continue
                status, server, user, cseq = match.groups()
                self.status_counts[int(status)] += 1
                pending_count -= int(cseq) == self.cseq
                if status == "200":
                    any_confirmed = True
                    self.confirmed_cseqs[user, server] = int(cseq)
        if pending_count:
            self.status_counts[0] += pending_count
        elapsed_s = time.monotonic() - started_at
        self.current_outage_s = 0.0 if any_confirmed else self.current_outage_s + elapsed_s
        self.longest_outage_s = max(self.longest_outage_s, self.current_outage_s)

    def run(self, seconds: float) -> int:
        """Re-register all users repeatedly for `seconds`, and return the number of repetitions."""
        deadline, first_cseq = time.monotonic() + seconds, self.cseq
        while time.monotonic() < deadline:
            self._register_all_once()
        return self.cseq - first_cseq

    def find_unstored_registrations(self, cluster: GaleraCluster, live_node: int) -> list[str]:
        """Return the registrations that got a 200 but are not up to date in the `location` table of
        the database node `live_node`.
        """
        cluster.wait_synced()
        query = "SELECT username, callid, cseq FROM location"
        lines = cluster.nodes[live_node].execute_sql(query, "sipherd").splitlines()
        rows = {user: (call_id, int(cseq)) for user, call_id, cseq in map(str.split, lines)}
        lost = []
        for (user, server), cseq in self.confirmed_cseqs.items():
            call_id, stored = rows.get(user, ("", 0))
            other_call_id = call_id != f"{server}-{user}" and call_id
            if not other_call_id and stored < cseq:
                lost.append(f"{user} of {server}: {cseq} promised, {stored} stored")
        return lost

    def close(self) -> None:
        """Close the sockets."""
        for phone in self.phones:
            phone.sock.close()


@contextmanager
def running_sipherd_pair(directory: Path, url: str, mode: str) -> Iterator[list[StorageNode]]:
    """Run two sipherd servers on the database at `url`, in the storage mode `mode`, and yield them."""
    nodes = []
    try:
        for name in ("one", "two"):
            path = directory / f"{mode}-{name}"
            path.mkdir()
            nodes.append(StorageNode(path, f'urls = ["{url}"]\nmode = "{mode}"\nwait_seconds = 2.0'))
            nodes[-1].start()
        yield nodes
    finally:
        for node in nodes:
            node.cleanup()


def _count_retried_transactions(nodes: list[StorageNode]) -> int:
    """Return the number of database transactions that the servers have retried."""
    return sum(int(node.ctl("db_status")["databases"][0]["repeated"]) for node in nodes)


def _count_failed_cross_node_lookups(nodes: list[StorageNode], tries: int) -> int:
    """Register at one server, call via the other, and return the number of failed lookups."""
    phones = [_create_phone_for_node(node) for node in nodes]
    failed_count = 0
    for attempt in range(tries):
        callee, caller = phones[attempt % 2], phones[1 - attempt % 2]
        user = f"seen{attempt}"
        assert callee.try_register(user) == 200
        caller.send(caller.build_invite(user))
        status = 0
        while status < 200 and not select.select([callee.sock], [], [], 0)[0]:
            if select.select([callee.sock, caller.sock], [], [], 2.0)[0] == [caller.sock]:
                status = ReceivedSipMessage(caller.receive_raw() or b"").status
        failed_count += status >= 200
        for phone in phones:
            phone.discard_received()
    for phone in phones:
        phone.sock.close()
    return failed_count


def _check_storage_mode(directory: Path, cluster: GaleraCluster, mode: str, args: argparse.Namespace) -> list[str]:
    """Test write conflicts, database node crashes and quorum loss, and return the failures. `mode`
    is sipherd's storage mode, such as "sql-only".
    """
    failures: list[str] = []
    cluster.nodes[0].execute_sql("DELETE FROM location", "sipherd")
    with running_sipherd_pair(directory, cluster.url("sipherd"), mode) as nodes:
        writers = _ConcurrentlyRegisteringPhones(nodes, args.users)

        def run_phase(name: str, seconds: float, live_node: int = -1) -> None:
            conflicts, retries = cluster.count_conflicts(), _count_retried_transactions(nodes)
            writers.status_counts.clear()
            writers.longest_outage_s = 0.0
            rounds = writers.run(seconds)
            lost = writers.find_unstored_registrations(cluster, live_node) if live_node >= 0 else []
            print(
                f"{mode}, {name}: {rounds} rounds, responses {dict(writers.status_counts)}, "
                f"Galera conflicts {max(0, cluster.count_conflicts() - conflicts)}, retried "
                f"{_count_retried_transactions(nodes) - retries}, longest without a 200 "
                f"{writers.longest_outage_s:.1f} s",
                flush=True,
            )
            failures.extend(f"{mode}, {name}: {item}" for item in lost)

        wait_for(lambda: writers.run(0.01) and writers.status_counts[200], RECOVERY_TIMEOUT_S)
        run_phase("both write", args.seconds, 0)
        if set(writers.status_counts) != {200}:
            failures.append(f"{mode}: conflicting REGISTERs got {dict(writers.status_counts)}")
        if mode == "sql-only" and (failed_lookups := _count_failed_cross_node_lookups(nodes, 50)):
            failures.append(f"{mode}: {failed_lookups} of 50 registrations were not seen by the other")
        for index in range(args.deaths):
            cluster.kill_node(index % 3)
            run_phase(f"crash of database {index % 3 + 1}", args.seconds, (index + 1) % 3)
            if not writers.status_counts[200]:
                failures.append(f"{mode}: no failover from database {index % 3 + 1}")
            cluster.restart_node(index % 3)
        cluster.kill_node(0)
        cluster.kill_node(1)
        run_phase("no majority", args.seconds / 2)
        cluster.nodes[2].execute_sql("SET GLOBAL wsrep_provider_options = 'pc.bootstrap=YES'")
        cluster.restart_node(0)
        cluster.restart_node(1)
        writers.status_counts.clear()
        wait_for(lambda: writers.run(0.01) and writers.status_counts[200], RECOVERY_TIMEOUT_S)
        run_phase("all back", args.seconds / 2, 0)
        writers.close()
    return failures


def _check_imports(directory: Path, cluster: GaleraCluster) -> list[str]:
    """Import routes, users and a rate deck with all servers listed, and return the failures."""
    config, failures = directory / "imports.toml", []
    urls = json.dumps([node.url("sipherd") for node in cluster.nodes])
    config.write_text(
        f'[node]\nruntime_dir = "var"\ndomains = ["example.com"]\n[storage]\nurls = {urls}\npolicy = "round-robin"\n'
        '[gateways.routed]\ntable = "dr_gateways"\n'
    )
    last = cluster.nodes[-1]
    last.execute_sql("INSERT INTO dr_gateways (gwid, address) VALUES ('north', '127.0.0.8')", "sipherd")
    for state, prefix in (("all servers up", 49), ("first server down", 33)):
        if prefix == 33:
            cluster.kill_node(0)
            wait_for(lambda: last.wsrep_status("cluster_size") == str(len(cluster.nodes) - 1), RECOVERY_TIMEOUT_S)
        text = "".join(f"{prefix}{number},north,0.01,{prefix}{number},secret\n" for number in range(_IMPORTED_ROWS))
        for words, query in _COUNT_QUERY_BY_IMPORT.items():
            cluster.wait_synced()
            command = [sys.executable, "-m", "sipherd", "db", *words.split(), "-", "-c", str(config)]
            result = subprocess.run(command, input=_IMPORT_HEADER + text, text=True, capture_output=True, check=False)
            count = last.execute_sql(f"SET wsrep_sync_wait = 1; {query.format(prefix)}", "sipherd").strip()
            print(f"db {words}, {state}: exit status {result.returncode}, {count} of {_IMPORTED_ROWS} rows", flush=True)
            if result.returncode or count != str(_IMPORTED_ROWS):
                failures.append(f"db {words}, {state}: {count} rows; {result.stderr}")
        failures += [
            f"REST API, {state}: {each}" for each in _check_api(directory / f"api{prefix}", urls, last, prefix)
        ]
    cluster.restart_node(0)
    return failures


def _check_api(directory: Path, urls: str, server: GaleraNode, prefix: int) -> list[str]:
    """Add routes through the REST API of a node with these URLs, and return the failures that `server` shows."""
    directory.mkdir()
    api = ApiClient(find_free_port())
    gateways = '[gateways.routed]\ntable = "dr_gateways"\n'
    node = StorageNode(directory, f"urls = {urls}", gateways + build_control_section_toml(api.port))
    routes = [{"id": f"7/{prefix}{each}", "rules": [{"gateways": [{"name": "north"}]}]} for each in range(_API_ROUTES)]
    try:
        node.start()
        wait_for(api.is_up)
        status = api.request("PATCH", "routes", {"put": routes}).status
    finally:
        node.cleanup()
    query = f"SET wsrep_sync_wait = 1; SELECT COUNT(*) FROM dr_rules WHERE groupid = '7' AND prefix LIKE '{prefix}%'"
    count = int(server.execute_sql(query, "sipherd"))
    print(f"REST API: status {status}, {count} of {_API_ROUTES} rows", flush=True)
    return [] if (status, count) == (200, _API_ROUTES) else [f"status {status}, {count} rows"]


def main() -> int:
    """Run the test, print the failures and return the exit status."""
    parser = build_option_parser(__doc__, seconds=10.0, users=40, deaths=3, idle=3_600.0)
    args = parser.parse_args()
    if not _are_galera_tools_installed():
        parser.error("the packages galera-4, haproxy and rsync are needed")
    directory = Path(tempfile.mkdtemp(prefix="sipherd-galera-"))
    cluster = GaleraCluster(directory, 3, args.idle)
    try:
        cluster.start()
        create_tables(cluster.url("sipherd"))
        failures = [
            message for mode in STORAGE_MODES for message in _check_storage_mode(directory, cluster, mode, args)
        ]
        failures += _check_imports(directory, cluster)
    finally:
        cluster.stop()
        shutil.rmtree(directory, ignore_errors=True)
    for failure in failures:
        print(f"FAILED {failure}")
    return 1 if failures else 0


if __name__ == "__main__":
    sys.exit(main())
