"""`sipherd db import` and `sipherd db export`."""

from __future__ import annotations

import cProfile
import csv
import gc
import hashlib
import io
import re
import tracemalloc
from pathlib import Path
from unittest.mock import Mock

import pytest
from hypothesis import given
from hypothesis import strategies as st

from loadtests.nodes.servers import wait_for
from loadtests.phones.credentials import Credentials
from loadtests.phones.phone import Phone
from proxy.errors import SipherdError
from sipherd.cli.command_line import run_command
from tests.storage.conftest import only_on
from tests.support.rate_decks import build_workbook
from workers.provisioning import user_csv
from workers.provisioning.confirmation import CommittedChange
from workers.provisioning.spreadsheet import TableReader, write_csv
from workers.provisioning.table_files import TableFile
from workers.provisioning.table_header import build_layout
from workers.storage.subscribers import ROWS_PER_STATEMENT
from workers.storage.user_scanner import FINGERPRINT_FILE

HEADER = "username,domain,password\n"
PLAIN = f"{HEADER}alice,example.com,pä ss\n007,example.com,0123\n"
USERS = "SELECT username, domain, password, ha1, ha1_sha256, ha1b, suspended, pbx FROM subscriber ORDER BY 1, 2"
on_sqlite = only_on("sqlite")


def md5(user: str, password: str) -> str:
    return hashlib.md5(f"{user}:example.com:{password}".encode()).hexdigest()


class Commands:
    """Runs the two commands in this process."""

    def __init__(self, directory: Path, url: str, capsys: pytest.CaptureFixture[str]) -> None:
        self.config, self.file, self.capsys = directory / "s.toml", directory / "users.csv", capsys
        self.config.write_text(f'[node]\ndomains = ["example.com"]\n[storage]\nurls = ["{url}"]\n')

    def load(self, content: str | bytes, *options: str, command: str = "import") -> tuple[str, str]:
        self.file.write_bytes(content.encode() if isinstance(content, str) else content)
        assert not run_command(["db", command, str(self.file), *options, "-c", str(self.config)])
        return tuple(self.capsys.readouterr())

    def export(self) -> str:
        assert not run_command(["db", "export", "-c", str(self.config)])
        return self.capsys.readouterr().out


@pytest.fixture
def db(tmp_path, url, capsys) -> Commands:
    return Commands(tmp_path, url, capsys)


def test_public_number_of_another_tenant_is_rejected(db):
    db.config.write_text(db.config.read_text().replace('"example.com"', '"example.com", "example.net"'))
    users = "+4930555100,example.com,a\n100,example.com,b\n100,example.net,c\n"
    assert db.load(HEADER + users)[1] == db.load(HEADER + users)[1] == ""
    assert db.load("alias,user\n+4930555101,100@example.net\n", command="import-aliases")[1] == ""
    for text, command, error in (
        ("alias,user\n+4930555100,100@example.net\n", "import-aliases", "line 2: +4930555100 belongs to +4930555100@"),
        (f"{HEADER}+4930555101,example.com,d\n", "import", "line 2: +4930555101 belongs to 100@example.net"),
        (f"{HEADER}+49307,example.com,d\n+49307,example.net,e\n", "import", "line 3: +49307 belongs to +49307@"),
    ):
        with pytest.raises(SipherdError, match=re.escape(error)):
            db.load(text, command=command)
        db.load(text, "--force", command=command)
        db.load(text, command=command)  # what exists can be imported again


@on_sqlite
@pytest.mark.parametrize(
    "content",
    [
        PLAIN,
        f"username,password,ha1,ha1b\nalice,NULL,{md5('alice', 'pä ss')},NULL\n007,\\N,{md5('007', '0123')},\\N\n",
        PLAIN.replace(",", ";").replace("\n", "\r\n").encode("utf-8-sig"),
        PLAIN.replace(",", "\t").encode("utf-16"),
        PLAIN.replace("\n", "\r").rstrip(),
        PLAIN.replace(",", ", "),
        "sep=;\n" + PLAIN.replace(",", ";"),
        'Customers,,\n"As of May, with username",,\n,,\n' + PLAIN.replace("\n0", "\n\n,,\n0"),
        PLAIN.replace(HEADER, " User Name ,DOMAIN,Password\n").replace("example", "Example"),
        PLAIN.replace("\n", ",\n"),
        PLAIN.replace("\n0", f"\n# second file\n\ufeff{HEADER}0") + "007,example.com,0123\n",
        'password,username\npä ss,alice@example.com\n="0123",="007"\n',
        f"username,domain,password,ha1\nalice,example.com,,{md5('alice', 'pä ss').upper()}\n"
        f"007,example.com,0123,{md5('007', 'outdated')}\n",
    ],
)
def test_spreadsheet_variants_give_the_same_users(db, rows, content):
    assert db.load(content) == ("database 0: 2 added, 0 changed, 0 unchanged.\n", "")
    users = [(row["username"], row["domain"], row["password"], row["ha1"]) for row in rows(USERS)]
    assert users == [
        ("007", "example.com", "", md5("007", "0123")),
        ("alice", "example.com", "", md5("alice", "pä ss")),
    ]


@on_sqlite
@pytest.mark.parametrize(
    ("row", "message"),
    [
        (",example.com,secret", "username is empty"),
        ("bob,example.com,", "password is empty"),
        ("bob,example.com", "password is empty"),
        ("bob,example.com,secret,rest", "more cells than the header"),
        ("bob,my secret,example.com", "domain is not a host name"),
        ("bob@example.net,example.com,secret", "another domain"),
        ("my secret,example.com,bob", "contains a space"),
        (f"{'b' * 65},example.com,secret", "too long"),
        *((f"{name},example.com,secret", "rounded") for name in ("4.93012E+11", "1E+10", "1.21e10@example.com")),
        *((f'"{name}",example.com,secret', "reformatted") for name in ("12125550100.0", "12,125,550,100", "1 000,00")),
        *((f"bob,example.com,{cell}", "placeholder") for cell in ("NULL", "\\N", "#NAME?", "#N/A", "None", "****")),
        ("NULL,example.com,secret", "username is empty"),
        ("#REF!,example.com,secret", "error value"),
        ('bob,example.com,"secret\ncarol,example.com,x', "quotation marks"),
        ('bob,example.com,"secret\ncarol,example.com,x"', "line break"),
        ("alice,example.com,secret", "line 2 has the same user"),
    ],
)
def test_bad_row_is_reported_with_its_line_and_nothing_is_imported(db, rows, row, message):
    with pytest.raises(SipherdError, match=f"line 4: .*{message}") as raised:
        db.load(f"{PLAIN}{row}\n")
    assert "secret" not in str(raised.value)
    assert rows(USERS) == []


@on_sqlite
@pytest.mark.parametrize(
    ("content", "message"),
    [
        (b"", "no header"),
        (b"alice,example.com,secret\n", "no header"),
        (b"username,domain\nalice,example.com\n", "no column password or ha1"),
        (b"username,password,Password\n", "column password occurs twice"),
        (b"username,ha1\nalice,1234\n", "line 2: ha1 must have 32"),
        (b"PK\x03\x04", "workbook"),
        (b"username,password\nalice,\x81\n", "line 2 has invalid characters"),
    ],
)
def test_unusable_file_is_rejected(db, content, message):
    with pytest.raises(SipherdError, match=message):
        db.load(content)


@on_sqlite
def test_assumptions_and_unserved_domains_are_reported(db, engine, rows):
    with engine.begin() as connection:
        columns = "domain (domain, accept_subdomain)"
        connection.exec_driver_sql(f"INSERT INTO {columns} VALUES ('example.net', 1)")
    content = "username;domain;password;Notes\na;;ä\nb;x.example.net;b \nc;exmaple.com;c\n"
    warnings = db.load(content.encode("cp1252"))[1].splitlines()
    expected = ["Windows-1252", "'Notes'", "line 2: the domain is", "line 3: the pass", "exmaple"]
    assert [text for text, line in zip(expected, warnings, strict=True) if text not in line] == []
    assert rows(USERS)[0]["ha1"] == md5("a", "ä")
    db.load(f"{HEADER}a,example.com,ж".encode("cp1251"), "--encoding=cp1251")
    assert rows(USERS)[0]["ha1"] == md5("a", "ж")


@on_sqlite
@pytest.mark.parametrize(
    ("row", "warning"),
    [
        ("", "no users"),
        ("\uff11\uff12,example.com,x", "look-alike"),
        ("NaN,example.com,x", "placeholder"),
        *(
            (f"{mark}bob,example.com,x", "no users.\nsipherd: warning: line 2: the row is comm")
            for mark in ("#", "# ", "//")
        ),
        *((f"{name},example.com,x", "separators") for name in ("212-555-0100", "12.125.550.100", "(212)5550100")),
        ("alice,example.com,pa\u0308ss", "line 2: the password has combining accents"),
        ("<b>alice</b>,example.com,x", "line 2: the username contains <"),
    ],
)
def test_suspicious_file_is_imported_with_a_warning(db, row, warning):
    assert warning in db.load(HEADER + row)[1]


def test_database_error_in_a_late_row_rolls_everything_back(db, engine, rows):
    db.load(PLAIN)
    before = rows(USERS)
    with engine.begin() as connection:
        connection.exec_driver_sql("CREATE UNIQUE INDEX one_hash ON subscriber (ha1)")
    users = "".join(f"user{number},{number:032}\n" for number in range(1, ROWS_PER_STATEMENT + 10))
    with pytest.raises(SipherdError):
        db.load(f"username,ha1\nalice,{'a' * 32}\n{users}last,{1:032}\n")
    assert rows(USERS) == before


def test_workbook_with_its_own_headers_is_previewed_and_imported(db, rows):
    db.load(PLAIN)
    before, mapping = rows(USERS), ("--column", "username=Login", "--column", "password=C")
    users = [["alice", "", "new"], [1001, "", 1234], ["007", "", "0123"]]
    workbook = build_workbook(Users=[["Customers"], ["Login", "Domain", "PIN"], *users])
    counts, *edits, _ = db.load(workbook, *mapping, "--dry-run")[0].splitlines()
    assert counts == "database 0: 1 added, 1 changed, 1 unchanged."
    assert [edit.partition(":")[0] for edit in edits] == [
        "  change user alice@example.com",
        "  add user 1001@example.com",
    ]
    assert rows(USERS) == before
    assert db.load(workbook, *mapping)[0] == f"{counts}\n"
    assert [row["ha1"] for row in rows(USERS)] == [md5("007", "0123"), md5("1001", "1234"), md5("alice", "new")]


@on_sqlite
def test_server_is_told_only_of_the_changed_users(db, monkeypatch):
    content = HEADER + "".join(f"user{number},example.com,x\n" for number in range(100))
    db.load(content)
    sent = []
    monkeypatch.setattr("sipherd.cli.command_line.send_if_running", lambda _, method, params: sent.append(params) or {})
    db.load(content.replace("user7,example.com,x", "user7,example.com,y"))
    assert [CommittedChange(**params).changed for params in sent] == [[("user7", "example.com")]]


def test_export_imports_again_unchanged(db, engine, rows):
    db.load(f"{PLAIN}+4930123,example.com,x\n=1+1,example.com,x\n''-1,example.com,x\n")
    assert "2 changed" in db.load(PLAIN.replace("0123", "new").replace("ss\n", "sse\n"))[0]
    with engine.begin() as connection:
        connection.exec_driver_sql("INSERT INTO subscriber (username, domain, suspended) VALUES ('#off', 'x', 1)")
        connection.exec_driver_sql("UPDATE subscriber SET pbx = 1 WHERE username = '+4930123'")
    before, exported = rows(USERS), db.export()
    cells = [cell for row in csv.reader(io.StringIO(exported)) for cell in row]
    assert {"'+4930123", "'=1+1", "''-1"} < {*cells}
    assert not [cell for cell in cells if cell.startswith(("=", "+", "-", "@"))]
    assert "0 added, 0 changed, 6 unchanged" in db.load(exported)[0]
    with engine.begin() as connection:
        connection.exec_driver_sql("DELETE FROM subscriber")
    db.load(exported)
    assert (rows(USERS), db.export()) == (before, exported)


@only_on("mariadb")
def test_plaintext_passwords_are_exported_and_must_fit_their_column(db):
    db.config.write_text(db.config.read_text() + "[auth]\ncalculate_ha1 = true\n")
    db.load(f"{HEADER}alice,example.com,=cmd|x\n")
    assert db.export() == f"{HEADER}alice,example.com,'=cmd|x\n"
    assert "1 unchanged" in db.load(db.export())[0]
    for content, message in [
        (f"{HEADER}bob,example.com,{'x' * 26}\n", "25 characters"),
        (f"username,ha1\nbob,{'0' * 32}\n", "calculate_ha1"),
        (f"{PLAIN}ALICE,example.com,x\n", "line 4: .*ALICE"),
    ]:
        with pytest.raises(SipherdError, match=message):
            db.load(content)


@given(st.text("'=+-@ ;,\t\"a", max_size=8))
def test_written_cell_is_no_formula_and_reads_back(cell):
    file = io.StringIO()
    write_csv(file, [["username", "password"], ["x", cell]])
    assert not re.search(r'[;\t]"? *[=+\-@]|^x,"? *[=+\-@\t]', file.getvalue(), re.MULTILINE)
    (record,) = TableReader(TableFile(file.getvalue().encode()), build_layout(("username", "password"))).records()
    assert record.cells["password"] == cell


@on_sqlite
@pytest.mark.parametrize("others", [0, 50])
def test_running_server_rejects_the_old_password_at_once(db, url, make_node, others):
    node = make_node(f'urls = ["{url}"]', "[auth]\nenabled = true")
    db.config = node.config_path
    db.load(f"{HEADER}alice,example.com,old\n")
    node.start()
    with Phone("alice", ("127.0.0.1", node.port)) as phone:

        def register(password: str) -> int:
            return phone.send_request_with_digest_auth("REGISTER", "", Credentials("alice", password)).status

        assert register("old") == 200
        more = "".join(f"user{number},example.com,x\n" for number in range(others))
        db.load(f"{HEADER}alice,example.com,new\n{more}")
        assert register("old") != 200
        assert register("new") == 200


@on_sqlite
def test_old_password_ends_although_the_import_is_interrupted(db, url, make_node, monkeypatch):
    node = make_node(f'urls = ["{url}"]', "[auth]\nenabled = true")
    db.config = node.config_path
    db.load(f"{HEADER}alice,example.com,old\nbob,example.com,old\n")
    node.start()

    def register(name: str) -> int:
        with Phone(name, ("127.0.0.1", node.port)) as phone:
            return phone.send_request_with_digest_auth("REGISTER", "", Credentials(name, "old")).status

    assert (register("alice"), register("bob")) == (200, 200)
    wait_for((node.runtime_dir / FINGERPRINT_FILE).exists)
    monkeypatch.setattr("sipherd.cli.command_line.send_if_running", Mock(side_effect=KeyboardInterrupt))
    with pytest.raises(KeyboardInterrupt):
        db.load(f"{HEADER}alice,example.com,new\nbob,example.com,old\n")
    assert "1 changed" in db.capsys.readouterr().out
    wait_for(lambda: not node.is_registered("alice"))
    assert (register("alice"), node.is_registered("bob")) == (401, True)


def test_aliases_are_imported_without_taking_any_from_another_user(db, rows):
    def load(content: str, *options: str) -> str:
        return db.load(content, *options, command="import-aliases")[0]

    db.load(PLAIN)
    assert "2 added" in load("DID;User\n'+100;alice@example.com\n101@example.net;007\n")
    for row, message in [
        ("+100,007", "belongs to alice"),
        ("007,alice", "is a user"),
        ("102,nobody", "does not exist"),
        ("200,007", "line 2 has the same alias"),
        ("1.21E+10,007", "rounded"),
    ]:
        with pytest.raises(SipherdError, match=f"line 3: .*{message}"):
            load(f"alias,user\n200,alice\n{row}\n")
    with pytest.raises(SipherdError, match=r"line 2: .*is an alias of alice"):
        db.load(f"{HEADER}+100,example.com,x\n")
    dump = "alias_username,alias_domain,username,domain\n+100,example.com,007,example.com\n101,example.net,007,\n"
    assert "0 added, 1 changed, 1 unchanged" in load(dump, "--move")
    assert rows("SELECT username FROM dbaliases") == [{"username": "007"}] * 2


@on_sqlite
def test_rows_of_totals_are_no_users(db):
    totals = [
        ",Total,,2",
        "TOTAL:,2,2,2",
        ',Summe,,"1.234,50"',
        ",Grand Total,,",
        "Berlin Count,2,,2",
        ",Итого,,2 users",
    ]
    users = [
        ",total,example.com,2",
        ",sum@example.com,,2",
        ",count,,s3cret",
        ",1001,,total",
        ",totally,,2",
        "Total Ltd,1002,,2",
    ]
    assert (
        "line 2 and 5 more: the row looks like a total"
        in db.load("\n".join(["site,username,domain,password", *totals, *users]))[1]
    )
    assert [line.split(",")[0] for line in db.export().split()[1:]] == [
        "1001",
        "1002",
        "count",
        "sum",
        "total",
        "totally",
    ]


@on_sqlite
def test_import_keeps_less_than_a_kilobyte_and_a_half_for_each_row(db, monkeypatch):
    monkeypatch.setattr(user_csv, "ROWS_PER_REQUEST", 50)

    def measure_peak(first: int, count: int) -> int:
        content = HEADER + "".join(f"user{n},example.com,secret-{n}\n" for n in range(first, first + count))
        gc.collect()  # otherwise the peak depends on when earlier tests make the collector run
        tracemalloc.start()
        try:
            assert f"{count} added" in db.load(content)[0]
            return tracemalloc.get_traced_memory()[1]
        finally:
            tracemalloc.stop()

    measure_peak(0, 300)  # imports the modules
    assert measure_peak(1_000, 1_300) - measure_peak(5_000, 300) < 1_000 * 1_500


@on_sqlite
def test_rows_of_different_requests_are_one_import(db, rows, monkeypatch):
    monkeypatch.setattr(user_csv, "ROWS_PER_REQUEST", 1)
    db.config.write_text(db.config.read_text() + '[service]\ncountry = "DE"\nnumbers = ["+4930555"]\n')
    header = "username,password,addresses\n"
    db.load(f"{header}a,x,192.0.2.1\nb,x,192.0.2.2\nc,x,\nd,x,192.0.2.4\n")
    moved = f"{header}a,x,192.0.2.2\nb,x,192.0.2.1\nc,x,192.0.2.4\nd,x,\n"
    assert "0 added, 4 changed, 0 unchanged" in db.load(moved)[0]
    before = rows(USERS)
    with pytest.raises(SipherdError, match=r"line 4: \+4930555101@example.com occurs more than once"):
        db.load("username,password\n+4930555101,x\ne,x\n030555101,y\n")
    assert rows(USERS) == before


@on_sqlite
def test_export_calls_no_function_of_its_own_for_a_plain_user(db):
    def count_calls() -> int:
        with cProfile.Profile() as profile:
            db.export()
        own = (each for each in profile.getstats() if "/workers/" in getattr(each.code, "co_filename", ""))
        return sum(each.callcount for each in own if not each.code.co_name.startswith("<"))

    db.load(PLAIN)
    few = count_calls()
    db.load(HEADER + "".join(f"user{n},example.com,secret\n" for n in range(200)))
    assert count_calls() <= few
