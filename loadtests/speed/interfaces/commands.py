"""The cases of the command line, on a single node."""

from __future__ import annotations

import time
from collections.abc import Iterator
from functools import partial
from typing import Final

from loadtests.nodes.servers import DOMAIN, PROJECT_ROOT
from loadtests.speed.interfaces.cases import (
    SMALL_TENANT_USER,
    UNPACKED_CDRS,
    USER,
    Baseline,
    Command,
    Steps,
    with_sqlite,
    with_sqlite_import,
)
from loadtests.speed.interfaces.input_files import TRUNK
from loadtests.speed.interfaces.population import LARGE_TENANT, name_outside_number, name_prefix

change: Final = partial(Command, is_write=True)
_ALL_ROWS: Final = with_sqlite(*(f"SELECT * FROM {name}" for name in ("subscriber", "dbaliases", "dr_rules")))
STORED_RATES: Final = with_sqlite_import("rates.csv", "CREATE TABLE deck AS SELECT * FROM file ORDER BY 2")
_STORED_PASSWORDS: Final = with_sqlite_import(
    "users.csv",
    "UPDATE subscriber SET ha1 = hex(sha3(file.password, 224)), ha1b = hex(sha3(file.password, 224)),"
    " ha1_sha256 = hex(sha3(file.password)), ha1_sha512t256 = hex(sha3(file.password)) FROM file"
    " WHERE subscriber.username = file.username AND subscriber.domain = file.domain",
)


def list_commands(round_number: int) -> Iterator[Steps]:
    """Yield the cases, with those that change the most last."""
    for command in (*_list_server_queries(), *_list_database_queries(), *_list_cdr_queries()):
        yield (command,)
    yield _list_user_steps(f"new{round_number}@{LARGE_TENANT}")
    yield _list_tenant_steps(f"new{round_number}.example")
    yield list_trunk_steps()
    yield Command("db rows", "subscriber", _ALL_ROWS, output="rows"), Command("db diff rows", "no diff", _ALL_ROWS)
    yield from _list_imports()
    yield (change("reload", "reloaded"),)
    yield (change("upgrade", "upgraded"),)
    archive = f"backup{round_number}.tar.gz"
    unpacked = Baseline("gzip -d", f"gzip -dc {archive}")
    packed = Baseline("gzip -d, gzip -1", f"{unpacked.command} | gzip -1")
    yield (
        Command(f"backup {archive}", archive, packed),
        Command("stop", ""),
        Command(f"restore {archive}", "", unpacked),
        change("run", ""),
    )


def _list_server_queries() -> Iterator[Command]:
    yield Command("health", "", statuses=(0, 2))
    yield Command("pid", "\n")
    yield Command("console", "/login?token=")
    yield Command("check", "no errors")
    yield Command("table check", "no errors")
    yield Command("keygen", "public key")
    yield Command(f"convert {PROJECT_ROOT}/loadtests/nodes/kamailio.cfg --output converted", "", statuses=(0, 1))
    yield Command(f"explain --from {USER.aor} {name_outside_number(1)}", USER.aor)
    for words, expected in (
        ("uptime", "Up time"),
        ("ul_dump", USER.aor),
        ("dlg_list", USER.aor),
        ("phone_list", "Desk phone"),
        (f"dlg_find {USER.aor}", USER.aor),
        (f"history {USER.aor}", "talked for"),
    ):
        yield Command(f"ctl {words}", expected, label=words.partition(" ")[0])


def _list_database_queries() -> Iterator[Command]:
    yield Command("user list", USER.aor, with_sqlite("SELECT username, domain FROM subscriber ORDER BY 2, 1"))
    yield Command(f"user show {USER.aor}", "Desk phone")
    yield Command("user check", "are valid", with_sqlite("SELECT json(settings) FROM subscriber"))
    yield Command("tenant list", SMALL_TENANT_USER.domain, with_sqlite("SELECT * FROM sipherd_tenants"))
    yield Command(f"tenant show {LARGE_TENANT}", "Acme")
    yield Command("db export", USER.number, with_sqlite("SELECT * FROM subscriber ORDER BY domain, username"))
    yield Command("db export-tenants", LARGE_TENANT, with_sqlite("SELECT * FROM sipherd_tenants"))
    yield Command("db rates", "north")
    yield Command("db export-rates north", name_prefix(1), with_sqlite_import("rates.csv", "SELECT * FROM file"))
    yield Command("db create", "nothing to do")
    yield Command("db upgrade", "nothing to do")
    yield Command("db check", "database 0", with_sqlite("SELECT * FROM dr_rules"))


def _list_cdr_queries() -> Iterator[Command]:
    export = partial(Command, expected="calls", baseline=UNPACKED_CDRS, statuses=(0, 1))  # it has been stopped
    month = f"cdr export --wait 0 --month {time.strftime('%Y-%m')}"
    yield export(f"{month} --user {USER.aor}", expected=USER.number, label="a user")
    yield export(f"{month} --tenant {LARGE_TENANT} --format csv", expected=USER.number, label="a tenant")
    yield export(month, expected=USER.number, label="everything")
    yield Command("cdr status", "bytes", statuses=(0, 2))
    yield Command("cdr forget-gaps", ".")
    lines = Baseline("sort", "exec sort cdrs.jsonl")
    yield Command("cdr merge cdrs.jsonl", "0 duplicate", lines)
    stored = with_sqlite("CREATE TABLE cdrs (line)", ".mode ascii", r'.separator "\t" "\n"', ".import cdrs.jsonl cdrs")
    yield change("cdr replay cdrs.jsonl", "database 0", stored)


def _list_user_steps(user: str) -> Steps:
    return (
        change(f"user add {user}", "is added"),
        change(f"user set {user} ring_seconds=25", "ring_seconds=25"),
        change(f"user set-name {user} Ann", "Ann"),
        change(f"user set-password {user}", "new password"),
        change(f"user set-number {user} +13125550100", "+13125550100"),
        change(f"user add-number {user} +13125550101", "has the number"),
        change(f"user remove-number {user} +13125550101", "no longer has"),
        change(f"user add-address {user} 127.0.0.77", "can call from"),
        change(f"user remove-address {user} 127.0.0.77", "no longer has"),
        change(f"user add-contact {user} sip:127.0.0.77", "is called at"),
        change(f"user remove-contact {user} sip:127.0.0.77", "no longer has"),
        change(f"user suspend {user} --end-calls", "suspended"),
        change(f"user resume {user}", user),
        change(f"user remove {user} --erase", "is removed"),
    )


def _list_tenant_steps(domain: str) -> Steps:
    return (
        change(f"tenant add {domain}", "is stored"),
        change(f"tenant set {domain} call_limit=9", "call_limit=9"),
        change(f"tenant set-name {domain} Firm", "Firm"),
        change(f"tenant set-number {domain} +13125550102", "+13125550102"),
        change(f"tenant suspend {domain}", "suspended"),
        change(f"tenant resume {domain}", domain),
        change(f"tenant remove {domain}", "is removed"),
    )


def list_trunk_steps() -> Steps:
    """Return the life of a customer who has a number for every tenth user of the provider."""
    insert = f"INSERT INTO dbaliases (alias_username, alias_domain, username, domain) SELECT alias, '{DOMAIN}', 'x', ''"
    stored = with_sqlite_import("trunk-numbers.csv", f"{insert} FROM file WHERE true ON CONFLICT DO NOTHING")
    step = partial(change, label="a large trunk")
    return (
        step(f"user add {TRUNK} --pbx", "is added"),
        step("db import-aliases trunk-numbers.csv", " 0 unchanged", stored),
        step(f"user show {TRUNK}", "+13124000001", is_write=False),
        step(f"user suspend {TRUNK} --end-calls", "suspended"),
        step(f"user remove {TRUNK}", "is removed"),
    )


def _list_imports() -> Iterator[Steps]:
    routes = "INSERT INTO dr_rules (groupid, prefix, gwlist) SELECT 0, * FROM file"
    tenants = "UPDATE sipherd_tenants SET name = file.name FROM file WHERE sipherd_tenants.domain = file.domain"
    yield (
        change("db import-rates south rates.csv", "added", STORED_RATES, label="CSV"),
        change("db import-rates south rates.xlsx", "changed", STORED_RATES, label="new prices as XLSX"),
        change("db remove-rates south", "south"),
    )
    replaced = with_sqlite_import("routes.csv", "DELETE FROM dr_rules", routes)
    yield (change("db import-routes routes.csv", " 0 unchanged", replaced),)
    yield (change("db import-tenants tenants.csv", " 0 unchanged", with_sqlite_import("tenants.csv", tenants)),)
    yield (change("db import users.csv", " 0 unchanged", _STORED_PASSWORDS),)
