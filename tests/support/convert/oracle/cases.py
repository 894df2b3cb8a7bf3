"""The case files in tests/e2e/kamailio_cases; the README there describes their format."""

from __future__ import annotations

import re
import shlex
from dataclasses import dataclass, field
from pathlib import Path
from typing import Any

from sipherd.converter.compare.scenarios import Scenario

PROGRAM_DIRECTORY = Path(__file__).parents[3] / "e2e/kamailio_cases"
SERVER, DOMAIN = ("192.0.2.100", 5060), "example.com"
DEFAULT_REQUEST = "INVITE sip:100@192.0.2.50"
# Every case has these modules. OPTIONAL_MODULES are loaded if the script seems to use them.
MODULES = """kex corex tm tmx sl rr pv maxfwd usrloc registrar textops textopsx siputils xlog sanity
nathelper path auth ipops sdpops cfgutils htable avpops diversion""".split()  # noqa: SIM905
OPTIONAL_MODULES = {
    "dialog": r"dlg|_profile",
    "uac": r"\buac_(?!test)|\$uac",
    "auth_db": r"(?<!pv_)(?:auth_check|_authorize|_authenticate|is_subscriber)\(",
    "alias_db": r"alias_db_",
    "permissions": r"allow_",
    "dialplan": r"\bdp_",
    "dispatcher": r"\bds_",
    "domain": r"_local\(|lookup_domain",
    "group": r"is_user_in",
    "speeddial": r"sd_lookup",
    "sqlops": r"\bsql_",
}
OPENSIPS_MODULES = """proto_udp signaling sl tm rr maxfwd usrloc registrar textops sipmsgops auth
cfgutils""".split()  # noqa: SIM905
MARKS = ("reported", "differs", "ignore", "not Kamailio 6")
DATABASE_URL = "sqlite:///kamailio.db"
IN_DIALOG = """\
    if (is_method("CANCEL")) { if (t_check_trans()) t_relay(); exit; }
    if (has_totag()) { if (loose_route() || t_check_trans()) t_relay(); exit; }
"""
MAIN_ROUTE = re.compile(r"(?m)^(?:request_)?route\s*{")
_ROUTE = re.compile(r"(?:\w+_)?route\s*[\[{]")
_GLOBAL = re.compile(r"modparam|loadmodule|#!|[a-z_.0-9]+\s*=(?![=~])")


@dataclass
class Case:
    """A few script lines, and the requests to send to them."""

    name: str
    scenarios: list[Scenario] = field(default_factory=list)
    settings: list[str] = field(default_factory=list)
    main: list[str] = field(default_factory=list)
    routes: list[str] = field(default_factory=list)
    files: dict[str, str] = field(default_factory=dict)
    marks: dict[str, str] = field(default_factory=dict)  # by a name in MARKS

    @property
    def program(self) -> str:
        """The server that the script is written for."""
        return "opensips" if self.name.startswith("opensips") else "kamailio"

    @property
    def head(self) -> str:
        """The script's global settings, modules and module parameters."""
        if self.program == "kamailio":
            return self._kamailio_head()
        lines = ["udp_workers=1", "auto_aliases=no", f"alias={DOMAIN}"]
        lines += [f"socket=udp:{SERVER[0]}:{SERVER[1]}"]
        lines += [f'loadmodule "{opensips_module}.so"' for opensips_module in OPENSIPS_MODULES]
        return "\n".join([*lines, *self.settings, ""])

    def _kamailio_head(self) -> str:
        text = "\n".join([*self.settings, *self.main, *self.routes])
        optional = [name for name, used in OPTIONAL_MODULES.items() if re.search(used, text)]
        lines = ["#!KAMAILIO", "children=1", "tcp_children=1", "auto_aliases=no", f"alias={DOMAIN}"]
        lines += [f"listen={kind}:{SERVER[0]}:{SERVER[1]}" for kind in ("udp", "tcp")]
        lines += [each for each in self.settings if not each.startswith("modparam")]
        in_database = [each for each in optional if each not in ("dialog", "uac", "sqlops")]
        if "dispatcher.list" in self.files:
            in_database = [each for each in in_database if each != "dispatcher"]
        if in_database or "sqlops" in optional:
            optional.insert(0, "db_sqlite")
        modules = [f'loadmodule "{each}.so"' for each in MODULES + optional]
        lines[7:7] = [each for each in modules if each not in self.settings]
        lines += [f'modparam("{each}", "db_url", "{DATABASE_URL}")' for each in in_database]
        for module, parameter, value in (
            ("htable", "htable", '"t=>size=4"'),
            ("sqlops", "sqlcon", f'"db=>{DATABASE_URL}"'),
            ("auth_db", "calculate_ha1", "1"),
            ("auth_db", "password_column", '"password"'),
            ("dispatcher", "flags", "2"),
            ("dispatcher", "list_file", '"dispatcher.list"' * ("dispatcher.list" in self.files)),
        ):
            if value and module in MODULES + optional:
                lines.append(f'modparam("{module}", "{parameter}", {value})')
        return "\n".join([*lines, *(each for each in self.settings if each.startswith("modp")), ""])

    @property
    def body(self) -> str:
        """The script's route blocks."""
        routes = "\n".join([*self.routes, ""])
        if MAIN_ROUTE.search(routes):
            return routes
        main = "".join(f"    {each}\n" for each in self.main)
        title = "request_route" if self.program == "kamailio" else "route"
        return f"{title} {{\n{IN_DIALOG}{main}}}\n{routes}"


def _parse_request(text: str) -> Scenario:
    method, uri, *options = shlex.split(text)
    given: dict[str, Any] = dict(option.split("=", 1) for option in options)
    names = {"from": "caller", "wait": "wait_s", "then": "in_dialog_requests"}
    kinds = {
        "wait": float,
        "then": lambda value: value.split(",") if value else [],
        "body": lambda value: value.replace("\\n", "\r\n"),
    }
    fields = {names.get(name, name): kinds.get(name, str)(value) for name, value in given.items()}
    return Scenario(text, method, uri, responses=(), **fields)


def _add_line(case: Case, line: str) -> None:
    sign, rest = line[:1], line[1:].strip()
    is_header = re.match(r"[\w-]+:", rest)
    if sign == ">" and not is_header:
        case.scenarios.append(_parse_request(rest))
    elif sign in ("<", ">"):
        last = case.scenarios.pop() if case.scenarios else _parse_request(DEFAULT_REQUEST)
        name = "headers" if sign == ">" else "response_headers" if is_header else "responses"
        value: Any = (*getattr(last, name), rest.removeprefix("-"))
        case.scenarios.append(last._replace(**{name: value}))
    elif sign == "@":
        name, _, text = rest.partition(":")
        case.files[name] = case.files.get(name, "") + text.strip() + "\n"
    elif sign == "!":
        name, _, text = rest.partition(":")
        assert name in MARKS, line
        case.marks[name] = text.strip()
    elif case.routes or _ROUTE.match(line):
        case.routes.append(line)
    else:
        (case.settings if _GLOBAL.match(line) else case.main).append(line)


def parse_cases(text: str, prefix: str = "") -> list[Case]:
    """Return the cases in the text of a case file."""
    cases = []
    for block in re.split(r"(?m)^== *", text)[1:]:
        name, *lines = block.split("\n")
        case = Case(prefix + name.strip().replace(" ", "_"))
        for line in lines:
            if line.strip() and not line.startswith("# "):
                _add_line(case, line)
        case.scenarios = [
            scenario._replace(responses=scenario.responses or ("180 200",))
            for scenario in case.scenarios or [_parse_request(DEFAULT_REQUEST)]
        ]
        cases.append(case)
    return cases


def load_cases() -> list[Case]:
    """Return the cases of all files."""
    files = sorted(PROGRAM_DIRECTORY.glob("*.txt"))
    return [case for file in files for case in parse_cases(file.read_text(), f"{file.stem}-")]


def load_exemptions() -> dict[str, str]:
    """Return the functions that have no case, with the reasons that the case files give."""
    text = "\n".join(file.read_text() for file in PROGRAM_DIRECTORY.glob("*.txt"))
    rows = re.findall(r"(?m)^# no case for ([\w ]+): (.+)", text)
    return {name: reason for names, reason in rows for name in names.split()}
