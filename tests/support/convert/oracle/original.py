"""Plays cases to Kamailio or OpenSIPS. Cases with the same settings share one server."""

from __future__ import annotations

import re
import shutil
import socket
import sqlite3
import subprocess
import sys
import time
from contextlib import closing
from pathlib import Path

from proxy.errors import SipherdError
from sipherd.converter.compare.comparison import SERVER_COMMAND_ARGUMENTS, find_opensips_modules, find_peer_addresses
from sipherd.converter.compare.isolated_network import SimulatedPeerSockets, run_isolated, running_server
from sipherd.converter.compare.scenarios import PHONE_HOSTS, CapturedMessage, ScenarioPlayer, ScenarioStep
from tests.support.convert.oracle.cases import DATABASE_URL, DOMAIN, MAIN_ROUTE, SERVER, Case

ROOTS = (Path("/"), Path(sys.prefix) / "debian")  # ./test unpacks the database modules
SCHEMAS = "standard auth_db alias_db permissions dialplan dispatcher domain group usrloc acc"
SCHEMAS += " speeddial"
USERS = "INSERT INTO subscriber (username, domain, password) VALUES " + ", ".join(
    f"('{name}', '{DOMAIN}', 'secret')" for name in ("alice", "bob")
)
CONTROL = ("10.77.0.99", 5060)
MAX_CASES_PER_SERVER = 100
# The only worker handles datagrams in order, so its response to CONTROL shows that it is idle.
HOOK = """if ($si == "{source}") {{
    if ($rU != "idle") {{ $shv(case) = $rU; {reset} }}
    sl_send_reply(200, "OK");
    exit;
}}
"""
RESET = {
    "kamailio": 'sht_reset("t"); unregister("location", "{0}"); unregister("location", "{1}");',
    "opensips": 'remove("location", "{0}"); remove("location", "{1}");',
}
# These keep state that HOOK does not reset, or exist once per script.
_NEEDS_OWN_SERVER = re.compile(
    r"(?m)^(?:(?:on)?reply_route\s*{|onsend_route|event_route)|\$sh[tv]\w*\((?!t=>)|_profile|\bds_"
    r"|cache_|local_route|route_(?:if_)?exists|route\(\s*[\"$]"
)
# by case name: the steps, or the server's error
Results = dict[str, list[list[ScenarioStep]] | str]


def is_installed(program: str) -> bool:
    """Return True if a server is available; Kamailio also needs its SQLite module."""
    has_modules = program == "opensips" or _find("usr/lib/*/kamailio/modules/db_sqlite.so")
    return bool(shutil.which(program) and has_modules)


def is_kamailio_6() -> bool:
    """Return True if the installed Kamailio is version 6. The converter follows 5.6 where they differ."""
    return bool(shutil.which("kamailio")) and b"kamailio 6." in subprocess.check_output(["kamailio", "-v"])


def _find(pattern: str) -> list[Path]:
    return [path for root in ROOTS for path in root.glob(pattern)]


def fill_database(database: sqlite3.Connection, case: Case) -> None:
    """Create Kamailio's tables, the test users and the rows of a case."""
    files = (_find(f"usr/share/kamailio/db_sqlite/{each}-create.sql")[0] for each in SCHEMAS.split())
    statements = [*(each.read_text() for each in files), USERS, *case.files.get("sql", "").split("\n")]
    database.executescript(";".join(["BEGIN", *statements, "COMMIT"]))


class PolledNetwork(SimulatedPeerSockets):
    """Asks the server whether it is idle, instead of waiting for silence."""

    idle_timeout_s = 0.0

    def __init__(self, peers: list[tuple[str, int]]) -> None:
        super().__init__(SERVER, peers)
        self.control = socket.socket(socket.AF_INET, socket.SOCK_DGRAM)
        self.control.bind(CONTROL)

    def ask(self, user: str, timeout_s: float = 20) -> bool:
        """Select the case `user`, or wait for "idle". Return False without a response."""
        lines = [f"OPTIONS sip:{user}@{DOMAIN} SIP/2.0", f"Via: SIP/2.0/UDP {CONTROL[0]}"]
        lines += ["From: <sip:a@b>;tag=1", "To: <sip:a@b>", f"Call-ID: {user}", "CSeq: 1 OPTIONS"]
        self.control.sendto("\r\n".join([*lines, "", ""]).encode(), SERVER)
        self.control.settimeout(timeout_s)
        try:
            while f"Call-ID: {user}\r".encode() not in self.control.recv(9999):
                pass
        except TimeoutError:
            return False
        return True

    def receive(self, wait_s: float) -> list[CapturedMessage]:
        start = time.monotonic()
        if wait_s:
            self.selector.select(wait_s)
            time.sleep(0.05)  # timers run in another process
        if not (self.ask("idle") and self.ask("idle")):  # twice, for a request sent to itself
            raise SipherdError("the server has crashed or hangs")
        waited_s = time.monotonic() - start
        return [each._replace(delay_s=waited_s) for each in super().receive(0)]

    def close(self) -> None:
        self.control.close()
        super().close()


def _combine(cases: list[Case]) -> str:
    """Return one script for several cases, with their routes and $var names kept apart."""
    reset = RESET[cases[0].program].format(f"sip:alice@{DOMAIN}", f"sip:bob@{DOMAIN}")
    hook = HOOK.format(source=CONTROL[0], reset=reset)
    if len(cases) == 1:
        return MAIN_ROUTE.sub(lambda match: match[0] + hook, cases[0].body)
    out, calls = [], ""
    for number, case in enumerate(cases):
        body = MAIN_ROUTE.sub("route[main] {", case.body)
        names = r"route\[|\broute\(|\bt_on_\w+\(\"|(?<=[$(])v[az]r?\("
        out.append(re.sub(rf"({names})\s*(?=\w)", rf"\g<1>c{number}_", body))
        calls += f'if ($shv(case) == "c{number}") {{ route(c{number}_main); exit; }}\n'
    return f"route {{\n{hook}{calls}}}\n{''.join(out)}"


def _play_group(cases: list[Case], directory: Path) -> Results:
    first, file, database = cases[0], directory / "kamailio.cfg", directory / "kamailio.db"
    for name, text in first.files.items():
        (directory / name).write_text(text)
    for stale in (database, directory / "pid"):
        stale.unlink(missing_ok=True)
    if DATABASE_URL in first.head:
        with closing(sqlite3.connect(database)) as connection:
            fill_database(connection, first)
    script = first.head.replace(DATABASE_URL, f"sqlite:///{database}") + _combine(cases)
    words = SERVER_COMMAND_ARGUMENTS[first.program].replace("-m 64", "-m 16").format(file=file, folder=directory)
    command = [first.program, *words.split()]
    if first.program == "kamailio":
        command += ["-L", ":".join(map(str, _find("usr/lib/*/kamailio/modules")))]
    else:
        script = f'mpath="{find_opensips_modules()}"\n{script}'
    file.write_text(script)
    text = f"{[each.scenarios for each in cases]} {first.files} {script}"
    peers = {*find_peer_addresses(text), *((f"192.0.2.{n}", 5060) for n in range(50, 56))}
    ports = {5060, *map(int, re.findall(r"\b50[6-9]\d\b", text))}
    own = re.findall(r"(?:listen|socket)=\w+:([\d.]+)", script)
    hosts = {*(host for host, _ in peers), *PHONE_HOSTS.values()} - {*own, CONTROL[0]}
    results: Results = {}
    with (
        closing(PolledNetwork([(host, port) for host in hosts for port in ports])) as network,
        running_server(command, directory / "log", lambda: network.ask("idle", 0.02)),
    ):
        past: set[bytes] = set()
        for number, case in enumerate(cases):
            network.ask(f"c{number}")
            # TCP and further listeners have their own processes, which `ask` does not reach.
            has_other_processes = re.search("tcp|listen=|socket=", f"{case}".lower())
            network.idle_timeout_s = 0.15 if has_other_processes else 0.0
            player = ScenarioPlayer(network, DOMAIN, call_label(case))
            player.earlier_scenario_call_ids = past
            results[case.name] = [player.play(each) for each in case.scenarios]
    return results


def call_label(case: Case) -> str:
    """Return the start of the Call-IDs of a case."""
    return re.sub(r"\W", "-", case.name)


def _play_or_split(cases: list[Case], directory: Path) -> Results:
    """Play a group of cases; if the server fails, find the cases that cause it by bisection."""
    try:
        return _play_group(cases, directory)
    except SipherdError as error:
        if len(cases) == 1:
            return {cases[0].name: str(error)}
        half = len(cases) // 2
        return _play_or_split(cases[:half], directory) | _play_or_split(cases[half:], directory)


def play_all(cases: list[Case], directory: Path) -> Results:
    """Play cases to the original server. The caller provides the network namespace."""
    groups: dict[str, list[Case]] = {}
    for case in cases:
        is_alone = _NEEDS_OWN_SERVER.search(case.body)
        groups.setdefault(case.name if is_alone else f"{case.head}{case.files}", []).append(case)
    results: Results = {}
    for group in groups.values():
        for start in range(0, len(group), MAX_CASES_PER_SERVER):
            results |= _play_or_split(group[start : start + MAX_CASES_PER_SERVER], directory)
    return results


def play_to_original(cases: list[Case], directory: Path) -> Results:
    """Play cases to the original server in a private network namespace."""
    return run_isolated(play_all, cases, directory, timeout_s=600)
