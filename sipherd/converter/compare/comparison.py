"""`sipherd convert --compare`: plays the same calls to the original server and to sipherd."""

from __future__ import annotations

import hashlib
import ipaddress
import math
import re
import shutil
import subprocess
import sys
import tempfile
import tomllib
from concurrent.futures import ThreadPoolExecutor
from contextlib import closing
from pathlib import Path
from typing import Final, NamedTuple

from proxy.errors import SipherdError
from sipherd.converter.compare.isolated_network import SimulatedPeerSockets, run_isolated, running_server
from sipherd.converter.compare.media_relay import RELAY_ADDRESS, running_media_relay
from sipherd.converter.compare.message_diff import describe_message, find_differences
from sipherd.converter.compare.scenarios import (
    SIP_PORT,
    TEST_USER_PASSWORD,
    Scenario,
    ScenarioPlayer,
    ScenarioStep,
    standard_scenarios,
)
from sipherd.converter.compare.script_scenarios import derive_scenarios
from sipherd.converter.conversion import ConversionResult, convert_script
from sipherd.converter.script.grammar import ParsedScript
from sipherd.converter.script.preprocessor import Preprocessor
from sipherd.converter.script.reading import SourceLine, read_script_text
from sipherd.converter.script.tokens import TokenizedSource
from sipherd.converter.settings.builder import format_toml
from workers.settings.media import RELAY_SET_SEPARATOR

SERVER_COMMAND_ARGUMENTS: Final = {
    "kamailio": "-f {file} -DD -E -M 8 -m 64 -Y {folder} -P {folder}/pid -w {folder}",
    "opensips": "-f {file} -F -M 8 -m 64 -P {folder}/pid -w {folder}",
}
_TEST_USERS: Final = ("alice", "bob")
TIMER_B_WAIT_S: Final = 35.0  # for a timeout; longer than timer B
_COMPARISON_TIMEOUT_S: Final = 900
# Lines that the old server does not get: its own addresses, logs, TLS and control sockets.
_SETTINGS_OMITTED_FOR_TEST_PATTERN: Final = re.compile(
    r"\s*(?:listen|socket|port|children|udp_workers|workers|fork|log_\w+|debug|enable_tls|tls_\w+"
    r"|mpath|stderror_enabled|syslog_enabled|advertised_\w+|user|group|mhomed|enable_sctp|disable_tcp|auto_bind_ipv6)\s*="
    r"|\s*(?:loadmodule|modparam)\W[^,#]*\b(?:tls|\w+_tls|tls_\w+|ctl|mi_\w+|sipdump)\b"
    r"|\s*modparam\W*jsonrpcs"
)
_DATABASE_URL_PATTERN: Final = re.compile(r"(?:mysql|postgres|postgresql|sqlite|unixodbc|text|flatstore):/[^\"'\s]+")
_IPV4_ADDRESS_PATTERN: Final = re.compile(r"(?<![\d.])(\d{1,3}(?:\.\d{1,3}){3})(?::(\d{4,5}))?(?![\d./])")
_MAX_PEER_ADDRESSES: Final = 200
_MAX_MISSING_MODULE_RETRIES: Final = 20
_MAX_DERIVED_SCENARIOS: Final = 60
_PARSE_ERROR_REGEX_BY_SERVER: Final = {
    "kamailio": r"\(\): (?P<reason>.*)\n.*parse error in config file .*, line (?P<line>\d+),",
    "opensips": r"parse error in .*?:(?P<line>\d+):[\d-]+: (?P<reason>.*)",
}


class ComparisonTestSetup(NamedTuple):
    """Test set-up for comparing the original server with sipherd.

    It holds the address at which each server listens in turn, the SIP domain, the addresses of the
    simulated peers and the call scenarios.
    """

    server_address: tuple[str, int]
    domain: str
    peers: list[tuple[str, int]]
    scenarios: list[Scenario]


def compare_servers(script: Path, defines: dict[str, str], program: str) -> bool:
    """Run the same SIP scenarios against the original script and its sipherd conversion.

    `program` is the original server, "opensips" or "kamailio". Print the results, and return True
    if both servers behaved identically.
    """
    if program not in SERVER_COMMAND_ARGUMENTS:
        raise SipherdError(f"{program} is not one of {', '.join(SERVER_COMMAND_ARGUMENTS)}")
    if not shutil.which(program) or not shutil.which("unshare"):
        raise SipherdError(f"{program} and unshare have to be installed: apt install {program}")
    conversion, preprocessor = convert_script(script, defines), Preprocessor(script, defines)
    if preprocessor.is_opensips if program == "kamailio" else preprocessor.is_kamailio:
        raise SipherdError(f"{script} is not a script for {program}")
    plan = build_comparison_plan(conversion, preprocessor)
    with tempfile.TemporaryDirectory(prefix="sipherd-compare-") as name, ThreadPoolExecutor() as pool:
        directory = Path(name)
        lines = adapt_original_script_for_test(directory, preprocessor, conversion, plan, program)
        has_relay = any(RELAY_ADDRESS in line.text for line in lines)  # not with rtpproxy, which is not simulated
        jobs = (
            (_run_on_original_server, lines, program),
            (_run_on_sipherd, conversion.output_text_by_file_name, has_relay),
        )
        old, new = pool.map(lambda job: run_isolated(*job, directory, plan, timeout_s=_COMPARISON_TIMEOUT_S), jobs)
    differing = 0
    for scenario, theirs, ours in zip(plan.scenarios, old, new, strict=True):
        if diff := find_differences(theirs, ours):
            differing += 1
            print(f"DIFFERS  {scenario.name}", *diff, sep="\n    ")
        else:
            sent = [describe_message(item)[0].partition("> ")[2] for _, got in ours for item in got]
            print(f"same     {scenario.name}: {'; '.join(sent[:3]) or 'nothing is sent'}")
    print(f"{len(old)} scenarios, {differing} differ (-{program}, +sipherd).")
    return not differing


def find_peer_addresses(text: str) -> list[tuple[str, int]]:
    """Return (host, port) pairs for the simulated peers: two fixed addresses and the unicast IPv4
    addresses found in `text`. Each host is listed with port 5060, and also with any port that
    follows it in the text.
    """
    found = {
        (host, int(port or SIP_PORT)): None
        for host, written_port in _IPV4_ADDRESS_PATTERN.findall(f"192.0.2.50 192.0.2.51 {text}")
        for port in ("", written_port)
        if _is_unicast_address(host) and int(port or SIP_PORT) < 65_536
    }
    return list(found)[:_MAX_PEER_ADDRESSES]


def build_comparison_plan(conversion: ConversionResult, script: Preprocessor) -> ComparisonTestSetup:
    """Return the test set-up for `--compare`, with scenarios for the script's conditions, and peers
    at the addresses that the script and its referenced files mention.
    """
    listeners = tomllib.loads(conversion.output_text_by_file_name["sipherd.toml"])["listen"]["udp"]
    host, port = [*_IPV4_ADDRESS_PATTERN.findall(" ".join(listeners)), ("127.0.0.1", "")][0]
    side_files = "\n".join(map(read_script_text, conversion.referenced_files.values()))
    gateway = re.search(r"(?m)^\s*\d+\s+sip:([\d.]+)", side_files)  # in dispatcher.list
    parsed = ParsedScript(TokenizedSource(script.lines, script.defines), script.is_kamailio)
    domain = conversion.primary_sip_domain
    derived = [
        each
        for each in derive_scenarios(parsed, domain, gateway[1] if gateway else "")
        if not each.source_ip or (each.source_ip != host and _is_unicast_address(each.source_ip))
    ]
    derived = derived[:: math.ceil(len(derived) / _MAX_DERIVED_SCENARIOS) or 1]  # evenly spread
    sources, lines = (each.source_ip for each in derived), (line.text for line in script.lines)
    peers = find_peer_addresses(" ".join([*sources, side_files, *lines]))
    scenarios = standard_scenarios(domain, derived, TIMER_B_WAIT_S)
    return ComparisonTestSetup((host, int(port or SIP_PORT)), domain, peers, scenarios)


def _is_unicast_address(host: str) -> bool:
    try:
        address = ipaddress.ip_address(host)
    except ValueError:
        return False
    return not (address.is_multicast or address.is_unspecified or address.is_reserved)


def adapt_original_script_for_test(
    directory: Path,
    preprocessor: Preprocessor,
    conversion: ConversionResult,
    plan: ComparisonTestSetup,
    server_binary: str,
) -> list[SourceLine]:
    """Return the original script, changed to use the test's listeners, db_text tables and copies of
    referenced files.
    """
    tables = directory / "tables"
    empty_tables = _installation_prefix(server_binary) / f"share/{server_binary}/dbtext/{server_binary}"
    if empty_tables.is_dir():
        shutil.copytree(empty_tables, tables)
        columns = re.findall(r"(\w+)\(", (tables / "subscriber").read_text())
        with (tables / "subscriber").open("a") as file:
            for number, user in enumerate(_TEST_USERS):
                ha1 = hashlib.md5(f"{user}:{plan.domain}:{TEST_USER_PASSWORD}".encode(), usedforsecurity=False)
                row = {"id": number, "username": user, "domain": plan.domain, "password": TEST_USER_PASSWORD}
                print(*(row.get(column, ha1.hexdigest()) for column in columns), sep=":", file=file)
    copies = {name: directory / f"side-file-{n}" for n, name in enumerate(conversion.referenced_files)}
    for name, copy in copies.items():
        copy.write_text(read_script_text(conversion.referenced_files[name]))
    out = [
        f"#!define {k} {v}".rstrip()
        for k, v in preprocessor.defines.items()
        if k not in preprocessor.names_defined_by_substdef
    ]
    address = f"{plan.server_address[0]}:{plan.server_address[1]}"
    if server_binary == "kamailio":
        out += [f"listen=udp:{address}", f"listen=tcp:{address}", "children=1", "log_stderror=yes"]
    else:
        out += [f"socket=udp:{address}", "udp_workers=1", f'mpath="{find_opensips_modules()}"']
    lines = []
    for line in [*(SourceLine(server_binary, 0, text) for text in out), *preprocessor.lines]:
        text = _DATABASE_URL_PATTERN.sub(f"text://{tables}", line.text)
        text = re.sub(r"db_(?:mysql|postgres|sqlite|unixodbc)(?=\.so)", "db_text", text)
        if "rtpengine_sock" in text:
            text = re.sub(r'\b(?:udp6?|unix):[^";]+', f"udp:{RELAY_ADDRESS}", text)
        for name, copy in copies.items():
            text = text.replace(f'"{name}"', f'"{copy}"')
        lines.append(line._replace(text="" if line.number and _SETTINGS_OMITTED_FOR_TEST_PATTERN.match(text) else text))
    return lines


def _installation_prefix(program: str) -> Path:
    """Return the directory under which a server is installed, such as /usr or /usr/local."""
    return Path(shutil.which(program) or "").resolve().parent.parent


def find_opensips_modules() -> Path:
    """Return the module directory that belongs to the installed OpenSIPS."""
    prefix = _installation_prefix("opensips")
    paths = [*prefix.glob("lib*/opensips/modules"), *prefix.glob("lib/*/opensips/modules"), prefix]
    return paths[0]


def write_script_without_missing_modules(lines: list[SourceLine], server_binary: str, file: Path) -> None:
    """Write a copy of the original script that omits the modules which are not installed.

    Raise `SipherdError` if OpenSIPS or Kamailio still rejects the script.
    """
    text = "\n".join(line.text for line in lines) + "\n"
    missing: list[str] = []
    for _ in range(_MAX_MISSING_MODULE_RETRIES):
        file.write_text(text)
        ran = subprocess.run([server_binary, "-c", "-f", file], capture_output=True, check=False)
        stderr = ran.stderr.decode("utf-8", "replace")
        match = re.search(r"(?:not find module <|failed to load module )(?:\S*/)?(\w+)", stderr)
        if not match:
            break
        missing.append(match[1])
        pattern = rf"^[ \t]*(?:loadmodule[^\n]*\b{match[1]}\b|modparam\(\s*\"{match[1]}\")[^\n]*"
        text = re.sub(pattern, "", text, flags=re.MULTILINE)
    if wrong := re.search(_PARSE_ERROR_REGEX_BY_SERVER[server_binary], stderr):
        location = lines[int(wrong["line"]) - 1].location
        missing_note = f"; missing modules: {', '.join(missing)}" if missing else ""
        raise SipherdError(f"{server_binary} rejects {location}: {wrong['reason']}{missing_note}")


def _run_on_original_server(
    lines: list[SourceLine], program: str, directory: Path, plan: ComparisonTestSetup
) -> list[list[ScenarioStep]]:
    file = directory / f"{program}.cfg"
    write_script_without_missing_modules(lines, program, file)  # resolves host names, so it must be isolated too
    words = SERVER_COMMAND_ARGUMENTS[program].format(file=file, folder=directory).split()
    return _run_scenarios_on_server([program, *words], directory / f"{program}.log", plan)


def _run_on_sipherd(
    files: dict[str, str], has_relay: bool, directory: Path, plan: ComparisonTestSetup
) -> list[list[ScenarioStep]]:
    """Play the comparison scenarios against sipherd with the converted policy. The configuration is
    changed to use the listen address of `plan`, the test users and, if `has_relay`, the simulated media relay.
    """
    settings = tomllib.loads(files["sipherd.toml"])
    for section in ("tls", "trace", "push", "log"):
        settings.pop(section, None)
    settings["listen"] = {kind: [f"{plan.server_address[0]}:{plan.server_address[1]}"] for kind in ("udp", "tcp")}
    media = settings.pop("media", {})
    if has_relay:
        sets = {"".join(item.rpartition(RELAY_SET_SEPARATOR)[:2]) for item in media.get("rtpengine", ())}
        settings["media"] = {"rtpengine": [name + RELAY_ADDRESS for name in sorted(sets) or [""]]}
    settings["workers"] = {"udp": 1}
    settings.setdefault("node", {})["runtime_dir"] = str(directory / "var")
    settings.setdefault("storage", {})["urls"] = [f"sqlite:///{directory / 'sipherd.db'}"]
    (directory / "sipherd.toml").write_text(format_toml(settings))
    (directory / "routing.py").write_text(files["routing.py"])
    command, config = [sys.executable, "-P", "-m", "sipherd"], ["-c", str(directory / "sipherd.toml")]
    for words in ("db create", *(f"user add --force {user}@{plan.domain}" for user in _TEST_USERS)):
        whole = [*command, *words.split(), *config]
        ran = subprocess.run(whole, input=TEST_USER_PASSWORD, capture_output=True, text=True, check=False)
        if ran.returncode:
            raise SipherdError(f"sipherd {words} failed: {ran.stderr.strip()}")
    return _run_scenarios_on_server([*command, "run", *config], directory / "sipherd.log", plan)


def _run_scenarios_on_server(command: list[str], log: Path, plan: ComparisonTestSetup) -> list[list[ScenarioStep]]:
    """Start a server, wait until it reacts to an OPTIONS request, and play the scenarios."""
    # The probes have their own source, because flood protection may ban it.
    probe = Scenario("probe", "OPTIONS", f"sip:{plan.domain}", "probe")
    with closing(SimulatedPeerSockets(plan.server_address, plan.peers)) as network, running_media_relay():
        prober, player = (ScenarioPlayer(network, plan.domain, item) for item in ("probe", "scenario"))
        try:
            with running_server(command, log, lambda: bool(prober.play(probe)[0][1])):
                player.earlier_scenario_call_ids = {b"probe-%d" % (n + 1) for n in range(prober.scenario_number)}
                return [player.play(item) for item in plan.scenarios]
        except SipherdError as error:
            raise SipherdError(f"{log.stem} does not start with this script: {error}") from None
