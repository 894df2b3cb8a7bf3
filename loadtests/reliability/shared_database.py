"""Two servers share a database while links, databases and processes fail at random.

    python -m loadtests.reliability.shared_database [--store redis] [--rounds 50] [--seed 1]
        [--mode write-back]

Phones register and unregister at either server and try the other one if they get no 200. Meanwhile
a server's link to the database is cut and restored, and the database, a server or its storage
process is killed and restarted. After each round everything is restored, and the rows must match
the 200 responses: no confirmed binding is missing and no removed one is back. After `ul_sync`, both
servers must have the same bindings.
"""

from __future__ import annotations

import json
import os
import random
import select
import shutil
import signal
import sys
import tempfile
import time
from collections import Counter
from contextlib import ExitStack, suppress
from pathlib import Path
from typing import Final

from loadtests.databases.database_proxy import run_proxy_in_thread
from loadtests.databases.mariadb import MariaDb
from loadtests.databases.redis_server import RedisServer
from loadtests.nodes.servers import wait_for
from loadtests.nodes.storage_node import StorageNode
from loadtests.phones.phone import Phone
from loadtests.phones.wire import ReceivedSipMessage, build_register
from loadtests.results.command import build_option_parser
from proxy.errors import SipherdError

# -- A Redis primary and a replica that is promoted when the primary is killed --------------------


class _RedisPair:
    """A Redis primary and replica that act as one server. Promotion loses unreplicated writes."""

    def __init__(self, directory: Path) -> None:
        self.cluster_members = [RedisServer(directory / f"redis{number}") for number in (1, 2)]
        self.primary, self.replica = self.cluster_members

    @property
    def is_up(self) -> bool:
        """Whether both servers are running."""
        return all(member.is_up for member in self.cluster_members)

    def start(self) -> None:
        """Start any server that is down, with the replica following the primary."""
        if not self.primary.is_up:
            self.primary.start()
        if not self.replica.is_up:
            self.replica.options = ("--replicaof", "127.0.0.1", str(self.primary.port))
            self.replica.start()

    def signal(self, signal_number: signal.Signals) -> None:
        """Kill or freeze the Redis primary with a signal, and promote the replica in its place."""
        self.primary.signal(signal_number)
        self.primary, self.replica = self.replica, self.primary
        self.primary.options = ()
        self.primary.run_admin_command("REPLICAOF", "NO", "ONE")

    def resume_or_restart(self) -> None:
        """Restart any server that is down."""
        self.start()

    def registered_cseq_by_user(self, name: str) -> dict[str, int]:
        """Return the highest CSeq of each user that has a binding on the primary."""
        return self.primary.registered_cseq_by_user(name)

    def stop(self) -> None:
        """Stop both servers."""
        for member in self.cluster_members:
            member.stop()


# -- the run --------------------------------------------------------------------------------------


AnyDatabaseServer = MariaDb | RedisServer | _RedisPair
_DATABASE_CLASS_BY_NAME: Final = {"mariadb": MariaDb, "redis": RedisServer, "redis-pair": _RedisPair}
STORAGE_MODES: Final = ("write-through", "write-back")
_STORAGE_SETTINGS_TOML: Final = """urls = {urls}
mode = "single-instance-sql-{mode}"
interval_seconds = 0.3
wait_seconds = 1.0
"""
_REGISTER_BATCHES_PER_FAULT_ROUND: Final = 4
RESPONSE_TIMEOUT_S: Final = 15.0  # response timeout; a running server always responds
RECOVERY_TIMEOUT_S: Final = 240.0  # generous, because the machine may be busy
# time for each server to learn of the other's removals
_DATABASE_CONSISTENCY_TIMEOUT_S: Final = 10.0


class SharedDatabaseDeployment:
    """Two SIP servers that share one database. Each server reaches each database host through its
    own TCP proxy, so that the test can cut that link.
    """

    def __init__(self, directory: Path, database: AnyDatabaseServer, mode: str) -> None:
        self.database, self.database_name = database, mode.replace("-", "_")
        members = database.cluster_members
        urls = {member.port: member.prepare_empty_database(self.database_name) for member in members}
        self.exit_stack = ExitStack()
        self.database_tcp_proxies = [[member.make_tcp_proxy() for member in members] for _ in range(2)]
        self.nodes: list[StorageNode] = []
        self.fault_event_counts: Counter[str] = Counter()
        for number, server_proxies in enumerate(self.database_tcp_proxies, 1):
            path = directory / f"{mode}{number}"
            path.mkdir()
            proxy_urls = [
                urls[proxy.server_port].replace(f":{proxy.server_port}/", f":{proxy.port}/")
                for proxy in map(self.exit_stack.enter_context, map(run_proxy_in_thread, server_proxies))
            ]
            node = StorageNode(path, _STORAGE_SETTINGS_TOML.format(urls=json.dumps(proxy_urls), mode=mode))
            node.config_path.write_text(node.config_path.read_text().replace("[node]", f"[node]\nid = {number}"))
            self.nodes.append(node.start())

    def server_pid(self, index: int) -> int:
        """Return the PID of a server, or 0 if it is not running."""
        process = self.nodes[index].process
        return process.pid if process is not None and process.poll() is None else 0

    def inject_or_undo_random_fault(self, rng: random.Random) -> None:
        """Cause or undo one randomly chosen failure of a database link, the database or a server."""
        index = rng.randrange(2)
        node = self.nodes[index]
        event = rng.choice(("cut", "mend", "storage", "server", "database"))
        self.fault_event_counts[event] += 1
        if event in {"cut", "mend"}:
            self._set_database_link_cut(index, event == "cut")
        elif event == "server":
            node.kill() if self.server_pid(index) else node.start()
        elif event == "storage" and self.server_pid(index) and (pid := _database_writer_pid(node)):
            with suppress(ProcessLookupError):  # just killed, but still listed
                os.kill(pid, signal.SIGKILL)
        elif event == "database" and self.database.is_up:
            self.database.signal(signal.SIGKILL)
        elif event == "database":
            self.database.start()

    def _set_database_link_cut(self, index: int, is_cut: bool) -> None:
        """Cut or restore a server's links to the database."""
        for proxy in self.database_tcp_proxies[index]:
            proxy.is_link_down = is_cut

    def undo_all_faults(self) -> None:
        """Undo all injected faults, and wait until both servers have written their pending changes to the database."""
        self.database.resume_or_restart()
        for index in range(2):
            self._set_database_link_cut(index, False)
            if not self.server_pid(index):
                self.nodes[index].start()
        for node in self.nodes:
            wait_for(lambda node=node: _try_flush_bindings_to_database(node), RECOVERY_TIMEOUT_S)

    def stored_cseq_by_user(self) -> dict[str, int]:
        """Return the CSeq of each user in the database."""
        return self.database.registered_cseq_by_user(self.database_name)

    def stop(self) -> None:
        """Stop the SIP servers and the TCP proxies in front of the database."""
        for node in self.nodes:
            node.cleanup()
        for index in range(2):
            self._set_database_link_cut(index, False)
        self.exit_stack.close()


def _database_writer_pid(node: StorageNode) -> int:
    """Return the PID of a server's storage process, or 0 if there is none at the moment."""
    with suppress(AssertionError, SipherdError):
        return node.storage_pid()
    return 0


def _try_flush_bindings_to_database(node: StorageNode) -> bool:
    """Run `ul_flush` and return True if the server has written everything to its database."""
    with suppress(AssertionError, SipherdError):
        return bool(node.ctl("ul_flush") == "OK")
    return False


def _try_sync_bindings_from_database(node: StorageNode) -> bool:
    """Make a server synchronize its bindings with the database, using the control command
    `ul_sync`. Return False if the command fails or times out.
    """
    with suppress(AssertionError, SipherdError):
        return bool(node.ctl("ul_sync") == "OK")
    return False


def registered_users(node: StorageNode) -> set[str]:
    """Return the users registered in a server's memory."""
    domains = node.ctl("ul_dump")["Domains"]
    return {item["AOR"].partition("@")[0] for domain in domains for item in domain["AORs"]}


class _RegisteringPhones:
    """Simulated phones that register and unregister at either of two servers. They record which
    REGISTERs were confirmed, for comparison with the database.
    """

    def __init__(self, deployment: SharedDatabaseDeployment, users: int, rng: random.Random) -> None:
        self.deployment, self.rng = deployment, rng
        self.sockets = [Phone("", ("127.0.0.1", node.port)) for node in deployment.nodes]
        self.users = [f"u{number}" for number in range(users)]
        self.cseq = 0
        self.status_counts: Counter[int] = Counter()
        # Per user: the possible registration states, and the last CSeq that got a 200.
        self.possible_registration_states = {user: {False} for user in self.users}
        self.confirmed_cseq_by_user = dict.fromkeys(self.users, 0)

    def send_register_batch(self) -> None:
        """Register or unregister half of the users at once; retry failures at the other server."""
        rng = self.rng
        registers_by_user = {user: rng.random() < 0.6 for user in self.users if rng.random() < 0.5}
        server_by_user = {user: rng.randrange(2) for user in registers_by_user}
        failed_users = self._send_registers(server_by_user, registers_by_user, rng.randrange(3))
        self._send_registers({user: 1 - server_by_user[user] for user in failed_users}, registers_by_user, 0)

    def _send_registers(
        self, server_by_user: dict[str, int], registers_by_user: dict[str, bool], failures: int
    ) -> set[str]:
        """Send one REGISTER per user while injecting `failures` random faults, and return the users who got no 200."""
        self.cseq += 1
        pids = [self.deployment.server_pid(index) for index in range(2)]
        for user, index in server_by_user.items():
            expires = 3_600 if registers_by_user[user] else 0
            port = self.sockets[0].port
            self.sockets[index].send(build_register(user, port, cseq=self.cseq, expires=expires))
            self.possible_registration_states[user].add(registers_by_user[user])
        pending_users, failed_users = set(server_by_user), set[str]()
        deadline = time.monotonic() + RESPONSE_TIMEOUT_S
        while pending_users and time.monotonic() < deadline:
            while response := self.receive_final_response():
                status, user = response
                if status == 200:
                    self.possible_registration_states[user] = {registers_by_user[user]}
                    self.confirmed_cseq_by_user[user] = self.cseq if registers_by_user[user] else 0
                else:
                    failed_users.add(user)
                pending_users.discard(user)
            dead_servers = {
                index for index in range(2) if self.deployment.server_pid(index) != pids[index] or not pids[index]
            }
            failed_users |= {user for user in pending_users if server_by_user[user] in dead_servers}
            pending_users -= failed_users
            if failures:
                failures -= 1
                self.deployment.inject_or_undo_random_fault(self.rng)
        return failed_users | pending_users

    def receive_final_response(self) -> tuple[int, str] | None:
        """Return the status and user of the next final response to the latest batch of REGISTERs,
        or None if none is waiting.
        """
        sockets = {phone.sock: phone for phone in self.sockets}
        while ready := select.select(list(sockets), [], [], 0.05)[0]:
            packet = ReceivedSipMessage(sockets[ready[0]].receive_raw() or b"")
            # Skip NAT keepalives, which are sent when source port and Contact differ.
            if packet.status >= 200 and packet.get("cseq").startswith(f"{self.cseq} "):
                self.status_counts[packet.status] += 1
                return packet.status, packet.get("call-id").removeprefix("call-")
        return None

    def find_database_mismatches(self) -> list[str]:
        """Return an error message for each user whose database row does not match the last REGISTER that got a 200."""
        rows, errors = self.deployment.stored_cseq_by_user(), []
        for user in self.users:
            if (user in rows) not in self.possible_registration_states[user]:
                errors.append(f"{user} is {'back' if user in rows else 'missing'}")
            elif rows.get(user, self.cseq) < self.confirmed_cseq_by_user[user]:
                errors.append(f"{user} has an old row")
        return errors

    def close(self) -> None:
        """Close the sockets."""
        for phone in self.sockets:
            phone.sock.close()


def _run_fault_round_and_verify(phones: _RegisteringPhones) -> list[str]:
    """Send batches of REGISTERs while injecting faults, undo the faults, and return the
    inconsistencies in the database.
    """
    site = phones.deployment
    for _ in range(_REGISTER_BATCHES_PER_FAULT_ROUND):
        phones.send_register_batch()
    site.undo_all_faults()
    deadline = time.monotonic() + _DATABASE_CONSISTENCY_TIMEOUT_S
    while (errors := phones.find_database_mismatches()) and time.monotonic() < deadline:
        time.sleep(0.1)
    for number, node in enumerate(site.nodes, 1):
        wait_for(lambda node=node: _try_sync_bindings_from_database(node), RECOVERY_TIMEOUT_S)
        differing_users = registered_users(node) ^ set(site.stored_cseq_by_user())
        errors += [f"server {number} and the rows differ: {user}" for user in sorted(differing_users)]
    return errors


def run(directory: Path, database: AnyDatabaseServer, mode: str, rounds: int, users: int, seed: int) -> list[str]:
    """Run `rounds` rounds of REGISTERs and random faults, and return the inconsistencies found.

    The test stops after the first round in which the database disagrees with what was confirmed to
    the phones. `mode` is the servers' storage mode, such as "write-back".
    """
    rng = random.Random(seed)
    site = SharedDatabaseDeployment(directory, database, mode)
    phones = _RegisteringPhones(site, users, rng)
    try:
        site.undo_all_faults()
        for round_number in range(1, rounds + 1):
            if errors := _run_fault_round_and_verify(phones):
                return [f"{mode}, round {round_number}: {item}" for item in errors]
        print(f"{mode}: {rounds} rounds, {dict(site.fault_event_counts)}, answers {dict(phones.status_counts)}")
        return []
    finally:
        phones.close()
        site.stop()


def main() -> int:
    """Run the test, print the failures and return the exit status."""
    parser = build_option_parser(__doc__, rounds=50, users=200, seed=1)
    parser.add_argument("--mode", choices=STORAGE_MODES, action="append")
    parser.add_argument("--store", choices=_DATABASE_CLASS_BY_NAME, default="mariadb")
    parser.add_argument("--keep", action="store_true", help="keep logs and tables")
    args = parser.parse_args()
    directory = Path(tempfile.mkdtemp(prefix="sipherd-shared-"))
    database = _DATABASE_CLASS_BY_NAME[args.store](directory)
    errors: list[str] = []
    try:
        database.start()
        for mode in args.mode or STORAGE_MODES:
            errors += run(directory, database, mode, args.rounds, args.users, args.seed)
    finally:
        database.stop()
        if args.keep:
            print(f"kept: {directory}")
        else:
            shutil.rmtree(directory, ignore_errors=True)
    for error in errors[:20]:
        print(f"FAILED {error}")
    return 1 if errors else 0


if __name__ == "__main__":
    sys.exit(main())
