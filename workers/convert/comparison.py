"""`sipherd convert --compare`: plays the same calls to the original server and to sipherd."""

from __future__ import annotations

import hashlib
import ipaddress
import json
import re
import shutil
import subprocess
import sys
import tempfile
import tomllib
from pathlib import Path
from typing import Any, Final

from proxy.errors import SipherdError
from workers.convert.conversion import ConversionResult, convert_script
from workers.convert.preprocessor import Preprocessor
from workers.convert.reading import SourceLine
from workers.convert.scenarios import PASSWORD, PORT
from workers.convert.settings import format_toml

PROGRAMS: Final = {
    "kamailio": "-f {file} -DD -E -M 8 -m 64 -Y {folder} -P {folder}/pid -w {folder}",
    "opensips": "-f {file} -F -E -M 8 -m 64 -P {folder}/pid -w {folder}",
}
# Run in separate network and PID namespaces, so the kernel kills them all when this process exits.
NAMESPACE_COMMAND: Final = [
    "setpriv",
    "--pdeathsig",
    "KILL",
    "unshare",
    "--map-root-user",
    "--net",
    "--pid",
    "--mount-proc",
    "--kill-child",
]
DBTEXT_TABLES: Final = Path("/usr/share/kamailio/dbtext/kamailio")
USERS: Final = ("alice", "bob")
TIMEOUT_S: Final = 180
_SETTING: Final = re.compile(
    r"\s*(?:listen|socket|port|children|udp_workers|workers|fork|log_\w+|debug|enable_tls|tls_\w+"
    r"|mpath|advertised_\w+|user|group|mhomed|enable_sctp|disable_tcp|auto_bind_ipv6)\s*="
)
_DATABASE: Final = re.compile(r"(?:mysql|postgres|postgresql|sqlite|unixodbc)://[^\"'\s]+")
_ADDRESS: Final = re.compile(r"(?<![\d.])(\d{1,3}(?:\.\d{1,3}){3})(?::(\d{4,5}))?(?![\d./])")
_ANCHOR: Final = re.compile(r"request\.anchor_media\((?:[^()]|\([^()]*\))*\)")
MAX_PEER_ADDRESSES: Final = 100
MAX_MISSING_MODULES: Final = 20
_NUMBER: Final = re.compile(r"\$rU\s*(==|=~)\s*[\"']([^\"'$]+)[\"']")


def compare_servers(script: Path, defined: dict[str, str], program: str) -> bool:
    """Run the same SIP scenarios against the original script and its sipherd conversion.

    `program` is the original server, "opensips" or "kamailio". Print the results, and return True
    if both servers behaved identically.
    """
    if program not in PROGRAMS:
        raise SipherdError(f"{program} is not one of {', '.join(PROGRAMS)}")
    if not shutil.which(program) or not shutil.which("unshare"):
        raise SipherdError(f"{program} and unshare have to be installed: apt install {program}")
    made = convert_script(script, defined)
    read = Preprocessor(script, defined)
    with tempfile.TemporaryDirectory(prefix="sipherd-compare-") as name:
        folder = Path(name)
        plan = _build_test_plan(made, read)
        plan["commands"] = {
            program: _prepare_original_server(folder, read, plan, program),
            "sipherd": _prepare_sipherd(folder, made, plan),
        }
        (folder / "plan.json").write_text(json.dumps(plan))
        stage = [sys.executable, "-m", "workers.convert.stage", str(folder / "plan.json")]
        try:
            ran = subprocess.run(
                [*NAMESPACE_COMMAND, *stage],
                capture_output=True,
                text=True,
                timeout=TIMEOUT_S,
                check=False,
            )
        except subprocess.TimeoutExpired:
            raise SipherdError(f"the comparison did not finish within {TIMEOUT_S} s") from None
        if ran.returncode:
            raise SipherdError(f"the comparison failed: {ran.stderr.strip()[-500:]}")
        told = json.loads((folder / "told.json").read_text())
    return _print_results(told, program)


def _build_test_plan(made: ConversionResult, read: Preprocessor) -> dict[str, Any]:
    """Collect the inputs for the scenarios that compare the original server with sipherd.

    They are the address to listen on, and the phone numbers, SIP methods and peer addresses that
    the script mentions.
    """
    settings = tomllib.loads(made.files["sipherd.toml"])
    address = settings["listen"]["udp"][0].partition("=")[0]
    host, _, port = address.rpartition(":")
    text = "\n".join(line.text for line in read.lines)
    numbers = [
        _example_number(found[2]) if found[1] == "=~" else found[2]
        for found in _NUMBER.finditer(text)
    ]
    methods = sorted(set(re.findall(r"\b(PUBLISH|SUBSCRIBE|INFO|REFER|NOTIFY)\b", text)))
    places = {
        (found[1], int(found[2] or PORT))
        for found in _ADDRESS.finditer(text)
        if _is_reachable(found[1]) and int(found[2] or PORT) < 65_536
    }
    return {
        "host": host,
        "port": int(port),
        "places": sorted(places | {("192.0.2.50", PORT), ("192.0.2.51", PORT)})[
            :MAX_PEER_ADDRESSES
        ],
        "domain": made.domain,
        "numbers": list(dict.fromkeys(filter(None, numbers)))[:20],
        "methods": methods,
    }


def _is_reachable(host: str) -> bool:
    try:
        address = ipaddress.ip_address(host)
    except ValueError:
        return False
    return not (address.is_multicast or address.is_unspecified or address.is_reserved)


def _example_number(pattern: str) -> str:
    """Return a sample phone number that matches a regular expression from the script.

    Only simple patterns are understood. Return "" if no matching number can be built.
    """
    text = pattern.strip("^$").replace("\\+", "+")
    text = re.sub(r"\(([^()|]*)\|[^()]*\)", r"\1", text)
    text = re.sub(r"\[\^?(.)[^\]]*\]", r"\1", text).replace("\\d", "1").replace(".", "1")
    text = re.sub(r"(.)\{(\d+)[^}]*\}", lambda found: found[1] * int(found[2]), text)
    text = re.sub(r"[*?()]", "", text).replace("1+", "1")
    try:
        return text if re.fullmatch(r"[\w+#-]+", text) and re.search(pattern, text) else ""
    except re.error:  # such as `^+49`
        return ""


def _prepare_original_server(
    folder: Path, read: Preprocessor, plan: dict[str, Any], program: str
) -> list[str]:
    """Prepare OpenSIPS or Kamailio for the comparison run, and return its command line.

    This writes a copy of the original script that listens on the test address and uses db_text
    files in place of its database.
    """
    tables = folder / "tables"
    if DBTEXT_TABLES.is_dir():
        shutil.copytree(DBTEXT_TABLES, tables)
        rows = []
        for number, user in enumerate(USERS):
            ha1 = hashlib.md5(f"{user}:{plan['domain']}:{PASSWORD}".encode(), usedforsecurity=False)
            rows.append(f"{number}:{user}:{plan['domain']}:{PASSWORD}:{ha1.hexdigest()}:x\n")
        with (tables / "subscriber").open("a") as file:
            file.writelines(rows)
    url = f"text://{tables}"
    out = [
        f"#!define {name} {_DATABASE.sub(url, value)}".rstrip()
        for name, value in read.defined.items()
        if name not in read.replaced
    ]
    out += [f"listen=udp:{plan['host']}:{plan['port']}", "children=1", "log_stderror=yes"]
    lines = [SourceLine(program, number, text) for number, text in enumerate(out, 1)]
    for line in read.lines:
        text = _DATABASE.sub(url, line.text)
        text = re.sub(r"db_(?:mysql|postgres|sqlite|unixodbc)(?=\.so)", "db_text", text)
        text = (
            re.sub(r"udp:[\w.]+:\d+(?=\"\s*\))", "udp:127.0.0.1:9", text) if "rtp" in text else text
        )
        is_ours = _SETTING.match(text) or re.search(r"\btls(?:_mgm)?(?:\.so)?\"", text)
        lines.append(line._replace(text="" if is_ours else text))
    path = folder / f"{program}.cfg"
    _write_loadable_script(lines, program, path)
    words = PROGRAMS[program].format(file=path, folder=folder)
    return [str(shutil.which(program)), *words.split()]


def _write_loadable_script(lines: list[SourceLine], program: str, file: Path) -> None:
    """Write a copy of the original script that omits the modules which are not installed.

    Raise `SipherdError` if OpenSIPS or Kamailio still rejects the script.
    """
    text = "\n".join(line.text for line in lines) + "\n"
    missing: list[str] = []
    for _ in range(MAX_MISSING_MODULES):
        file.write_text(text)
        ran = subprocess.run([program, "-c", "-f", file], capture_output=True, check=False)
        said = ran.stderr.decode("utf-8", "replace")
        found = re.search(r"could not find module <(?:[^<>]*/)?(\w+)(?:\.so)?>", said)
        if not found:
            break
        missing.append(found[1])
        pattern = rf"^[ \t]*(?:loadmodule[^\n]*\b{found[1]}\b|modparam\(\s*\"{found[1]}\")[^\n]*"
        text = re.sub(pattern, "", text, flags=re.MULTILINE)
    if wrong := _PARSE_ERROR.search(said):
        place = lines[int(wrong[2]) - 1].location
        more = f"; missing modules: {', '.join(missing)}" if missing else ""
        raise SipherdError(f"{program} rejects {place}: {wrong[1]}{more}")


_PARSE_ERROR: Final = re.compile(r"\(\): (.*)\n.*parse error in config file .*, line (\d+), column")


def _prepare_sipherd(folder: Path, made: ConversionResult, plan: dict[str, Any]) -> list[str]:
    """Prepare sipherd for the comparison run, and return its command line.

    It gets the converted policy, the same test users as the original server, and no media relay.
    """
    settings = tomllib.loads(made.files["sipherd.toml"])
    url = f"sqlite:///{folder / 'sipherd.db'}"
    for section in ("media", "tls", "trace", "push"):
        settings.pop(section, None)
    settings["listen"] = {"udp": [f"{plan['host']}:{plan['port']}"]}
    settings["workers"] = {"udp": 1}
    settings.setdefault("node", {})["runtime_dir"] = str(folder / "var")
    settings.setdefault("storage", {})["urls"] = [url]
    (folder / "sipherd.toml").write_text(format_toml(settings))
    policy = _ANCHOR.sub("pass", made.files["routing.py"])
    (folder / "routing.py").write_text(policy)
    command = [sys.executable, "-m", "workers"]
    config = ["-c", str(folder / "sipherd.toml")]
    _run([*command, "db", "create", *config])
    for user in USERS:
        _run([*command, "db", "add-user", f"{user}@{plan['domain']}", *config], f"{PASSWORD}\n")
    return [*command, "run", *config]


def _run(command: list[str], given: str = "") -> None:
    ran = subprocess.run(command, input=given, capture_output=True, text=True, check=False)
    if ran.returncode:
        raise SipherdError(ran.stderr.strip() or f"{command[-3]} failed")


def _print_results(told: dict[str, Any], program: str) -> bool:
    """Print each step's result for both servers; return True if no step differs."""
    for name, steps in told.items():
        if isinstance(steps, str):
            raise SipherdError(f"{name} does not start with this script: {steps}")
    theirs, ours = (dict(map(tuple, told[name])) for name in (program, "sipherd"))
    differing = 0
    for step in {**theirs, **ours}:
        old, new = (_format_step(each.get(step)) for each in (theirs, ours))
        if old == new:
            print(f"same     {step}: {new}")
            continue
        differing += 1
        print(f"DIFFERS  {step}\n    {program:9} {old}\n    sipherd   {new}")
    print(f"{len({**theirs, **ours})} steps, {differing} differ.")
    return not differing


def _format_step(lines: list[str] | None) -> str:
    if lines is None:
        return "this step was not reached"
    return "; ".join(lines) or "nothing is sent"
