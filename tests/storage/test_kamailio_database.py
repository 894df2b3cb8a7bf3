"""sipherd on a database that was created from the schema files of Debian's Kamailio."""

from __future__ import annotations

import hashlib
import shutil
import subprocess
import sys
from collections.abc import Callable, Iterator
from contextlib import contextmanager
from pathlib import Path

import pytest
from sqlalchemy import inspect
from sqlalchemy.engine import make_url

from loadtests.machine.ports import find_free_port
from loadtests.nodes.servers import options_ping, wait_for, wait_until
from loadtests.phones.credentials import Credentials
from loadtests.phones.phone import Phone
from proxy.errors import SipherdError
from sipherd.cli.command_line import run_command
from tests.storage.conftest import only_on
from workers.settings.sections import Config
from workers.storage.gateway_tables import describe_invalid_rows
from workers.storage.setup import (
    check_database,
    create_tables,
    describe_schema,
    list_record_checksums,
    run_in_db_transaction,
    upgrade_tables,
)

pytestmark = pytest.mark.compiled

ROOTS = (Path("/"), Path(sys.prefix) / "debian")  # ./test unpacks the database modules
# by kind of database: Kamailio's directory of schema files, and its name for the driver
DRIVERS = {"sqlite": ("db_sqlite", "sqlite"), "mariadb": ("mysql", "mysql"), "postgresql": ("postgres", "postgres")}
SCHEMAS = (
    *("standard", "auth_db", "usrloc", "dispatcher", "permissions", "alias_db", "domain"),
    *("dialplan", "acc", "dialog", "uri_db", "uac", "drouting", "rtpengine", "lcr"),
)
HA1 = hashlib.md5(b"alice:example.com:secret").hexdigest()
ROWS = rf"""
INSERT INTO subscriber (username, domain, ha1) VALUES ('alice', 'example.com', '{HA1}');
INSERT INTO domain (domain) VALUES ('branch.example');
INSERT INTO address (grp, ip_addr, mask, port, tag) VALUES (7, '127.0.1.1', 32, 0, 'host'),
    (8, '127.0.1.0', 24, 0, 'net'), (9, '127.0.2.1', 0, 0, NULL), (6, '127.0.3.1', 32, 9, NULL);
INSERT INTO dialplan (dpid, pr, match_op, match_exp, match_len, subst_exp, repl_exp, attrs) VALUES
    (1, 1, 1, '^0', 0, '^0(.*)$', '+49\1', ''), (1, 9, 1, '^0|99', 4, '', 'four', ''),
    (1, 2, 2, '1[^2]?*', 0, '', 'shell', ''), (1, 0, 0, '110', 3, '', 'police', ''),
    (1, 0, 0, '112', 0, '', 'fire', ''), (1, 0, 0, '115', 5, '', 'never', ''),
    (1, 3, 1, '(?i)^ab', 3, '', 'letters', '');
INSERT INTO dr_gateways (gwid, address, strip, pri_prefix) VALUES (1, '127.0.0.1:9001', 0, ''),
    (2, '127.0.0.1:9002', 2, '0'), (3, '127.0.0.1:9003', 0, '');
INSERT INTO dr_gw_lists (id, gwlist) VALUES (5, '3,1');
INSERT INTO dr_rules (groupid, prefix, timerec, priority, routeid, gwlist) VALUES
    ('1', '4', '', 0, '', '1'), ('1,2', '49', '', 0, '', '2;1'), ('1', '33', '', 0, '', '#5'),
    ('1', '44', '20200101T000000|PT1H', 9, '', '3'),
    ('1', '45', '20200101T000000|PT24H|daily', 9, '', '3')
"""
NUMBERS = ("030123", "0301", "1990", "21991", "130", "120", "110", "112", "115", "ABC", "abcd")
SOURCES = ("127.0.1.1", "127.0.1.2", "127.0.2.1", "127.0.2.2", "127.0.3.1")
ROUTED = ("41", "4930", "331", "441", "451", "7")
SCRIPT = """#!KAMAILIO
listen=udp:127.0.0.1:{port}
disable_tcp=yes
children=1
auto_aliases=no
mpath="{modules}"
{loads}
modparam("usrloc|auth_db|permissions|dialplan|domain|drouting", "db_url", "{url}")
modparam("usrloc", "db_mode", 1)
modparam("auth_db", "calculate_ha1", 0)
request_route {{
    if (method == "REGISTER") {{ save("location"); exit; }}
    $var(result) = "none";
    if ($rd == "dialplan.example") dp_translate("1", "$rU/$var(result)");
    else if ($rd == "address.example") $var(result) = allow_source_address_group();
    else if ($rd == "routes.example") {{ if (do_routing("1")) $var(result) = $rp; }}
    else if (is_uri_host_local()) $var(result) = "local";
    sl_send_reply("200", "$var(result)");
}}
"""
POLICY = """
import sipherd

@sipherd.on_every_request(default_checks=False)
async def route(request):
    host, result = request.uri.host, "local" if request.is_for_us else "none"
    if request.method == "REGISTER":
        if await request.authorize():
            request.save()
        return
    if host == "dialplan.example" and (found := request.translate(request.uri.user, plan=1)):
        result = found.number
    elif host == "address.example":
        result = str(-1 if request.source_group is None else request.source_group)  # as Kamailio reports it
    elif host == "routes.example" and (routes := request.routes(group=1)):
        result = routes.members[0].definition.uri[-4:]
    request.reply(200, result)
"""
SETTINGS = """
[auth]
enabled = true
algorithms = ["SHA-256", "MD5"]
[routing]
script = "policy.py"
[gateways.carriers]
table = "dr_gateways"
probe = 0
"""


def execute(url: str, script: str) -> None:
    """Run the statements of an SQL script, in which a backslash is an ordinary character."""
    if url.startswith("mysql"):
        script = script.replace("\\", "\\\\")
    statements = [statement for statement in script.split(";\n") if statement.strip()]
    run_in_db_transaction(url, lambda each: [str(each.exec_driver_sql(statement)) for statement in statements])


@pytest.fixture
def kamailio_url(kind: str, empty_url: str) -> str:
    """The URL of a database with Kamailio's tables and some rows."""
    directories = [root / "usr/share/kamailio" / DRIVERS[kind][0] for root in ROOTS]
    directory = next(filter(Path.is_dir, directories), None)
    if directory is None or not shutil.which("kamailio"):
        pytest.skip(f"needs kamailio and kamailio-{DRIVERS[kind][1]}-modules")
    if kind == "sqlite":
        Path(empty_url.removeprefix("sqlite:///")).touch()
    files = [(directory / f"{name}-create.sql").read_text() for name in SCHEMAS]
    execute(empty_url, "\n".join([*files, ROWS]))
    return empty_url


@pytest.fixture
def run_kamailio(kind: str, kamailio_url: str, tmp_path: Path, request) -> Callable[[], object]:
    """A context manager that runs Kamailio on the database and yields its port."""
    url, driver = make_url(kamailio_url), DRIVERS[kind][1]
    location = f"sqlite://{url.database}"
    if kind != "sqlite":  # Kamailio cannot parse the usual test password
        request.getfixturevalue(kind).execute_sql(
            "DROP USER IF EXISTS kamailio; CREATE USER kamailio SUPERUSER PASSWORD 'plain'"
            if kind == "postgresql"
            else "GRANT ALL ON *.* TO kamailio@'127.0.0.1' IDENTIFIED BY 'plain'"
        )
        location = f"{driver}://kamailio:plain@127.0.0.1:{url.port}/{url.database}"
    modules = [str(path) for root in ROOTS for path in root.glob("usr/lib/*/kamailio/modules")]
    names = f"db_{driver} tm sl pv usrloc registrar auth auth_db permissions dialplan domain drouting"
    loads = "\n".join(f'loadmodule "{name}.so"' for name in names.split())

    @contextmanager
    def run(template: str = SCRIPT) -> Iterator[int]:
        port, script, log = find_free_port(), tmp_path / "kamailio.cfg", tmp_path / "kamailio.log"
        script.write_text(template.format(port=port, modules=":".join(modules), loads=loads, url=location))
        command = ["kamailio", "-f", script, "-DD", "-E", "-m", "16", "-M", "8", "-Y", tmp_path]
        with log.open("wb") as output, subprocess.Popen(command, stderr=output) as process:
            try:
                wait_for(lambda: process.poll() is not None or options_ping("127.0.0.1", port))
                assert process.poll() is None, log.read_text()
                yield port
            finally:
                process.terminate()

    return run


REQUESTS = [
    *((source, "x@address.example") for source in SOURCES),
    *(("127.0.0.1", f"{number}@dialplan.example") for number in NUMBERS),
    *(("127.0.0.1", f"{number}@routes.example") for number in ROUTED),
    *(("127.0.0.1", f"x@{domain}.example") for domain in ("branch", "foreign")),
]


def routing_results(port: int, requests=REQUESTS) -> dict[tuple[str, str], str]:
    """Return a server's reason phrase for each test request, by source address and URI."""
    results = {}
    for source, uri in requests:
        with Phone("caller", ("127.0.0.1", port), source) as phone:
            phone.send(phone.build_request("OPTIONS", f"sip:{uri}"))
            results[source, uri] = phone.receive_final_response().start_line.removeprefix("SIP/2.0 200 ")
    return results


def snapshot(url: str) -> list[str]:
    """Describe the columns and indexes of all tables, and list the rows of `version`."""

    def describe(connection) -> list[str]:
        inspector = inspect(connection)
        return [
            f"{name} {[item['name'] for item in read(name)]}"
            for name in inspector.get_table_names()
            for read in (inspector.get_columns, inspector.get_indexes)
        ] + [f"version {row}" for row in connection.exec_driver_sql("SELECT * FROM version")]

    return run_in_db_transaction(url, describe)


def test_same_rows_give_same_routing_after_db_commands(kamailio_url, run_kamailio, make_node, make_phone):
    before = snapshot(kamailio_url)
    assert describe_schema(kamailio_url) == ["Kamailio's schema, which sipherd does not alter"]
    assert check_database(kamailio_url) == describe_invalid_rows(kamailio_url, Config()) == []
    messages = upgrade_tables(kamailio_url)
    assert all(message.startswith("table ") and message.endswith(" created") for message in messages)
    assert create_tables(kamailio_url) == check_database(kamailio_url) == []
    added = set(snapshot(kamailio_url)) ^ set(before)
    assert {line.split()[0] for line in added} == {message.split()[1] for message in messages}

    with run_kamailio() as port:
        expected = routing_results(port)
        with Phone("bob", ("127.0.0.1", port)) as phone:
            phone.register(expires=600)
    assert {"7", "8", "+4930123", "four", "shell", "9003", "local"} <= set(expected.values())
    node = make_node(f'urls = ["{kamailio_url}"]', SETTINGS)
    (node.directory / "policy.py").write_text(POLICY)
    node.start()
    wait_for(lambda: "gateways loaded" in node.log and node.is_registered("bob@example.com"))
    wait_for(lambda: node.ctl("address_dump") and "Output" in node.ctl("dp_translate", 1, "01"))
    wait_until(lambda: routing_results(node.port) == expected, 3, 0.3)  # timerec is set each second
    assert routing_results(node.port) == expected
    (contact,) = node.ctl("ul_show_contact", "location", "bob@example.com")["Contacts"]
    assert 500 < contact["Expires"] <= 600
    with Phone("alice", ("127.0.0.1", node.port)) as phone:
        assert phone.send_request_with_digest_auth("REGISTER", "", Credentials("alice", "secret")).status == 200


@only_on("sqlite")
def test_write_through_mode_leaves_location_alone(kamailio_url, make_node, make_phone):
    execute(
        kamailio_url,
        "INSERT INTO location (ruid, username, contact, expires) VALUES "
        "('1', 'bob', 'sip:bob@127.0.0.1:9', julianday('now') + 0.01), "
        "('2', 'expired', 'sip:expired@127.0.0.1:9', julianday('now') - 0.01)",
    )
    mode = "single-instance-sql-write-through"
    node = make_node(f'urls = ["{kamailio_url}"]\nmode = "{mode}"').start()
    assert make_phone(node).try_register("carol") == 200
    assert node.is_registered("bob@example.com")
    assert not node.is_registered("expired@example.com")
    assert "registrations are not written to Kamailio's table" in node.log
    query = "SELECT username FROM location ORDER BY id"
    users = run_in_db_transaction(kamailio_url, lambda each: [*each.exec_driver_sql(query).scalars()])
    assert users == ["bob", "expired"]
    (problem,) = describe_invalid_rows(kamailio_url, Config(storage={"mode": mode}))
    assert problem.startswith("sipherd does not write Kamailio's table location")

    # A removed contact stays removed, but what Kamailio has stored during a rollback is imported.
    node.ctl("ul_rm", table_name="location", aor="bob@example.com")
    node.stop()
    execute(
        kamailio_url, "UPDATE location SET expires = expires + 1, last_modified = julianday('now') WHERE ruid = '2'"
    )
    node.configure(f'urls = ["{kamailio_url}"]')
    node.start()
    wait_for(lambda: node.is_registered("expired@example.com"))
    assert not node.is_registered("bob@example.com")


@only_on("sqlite")
def test_sha_256_hash_in_ha1_is_offered_and_accepted(kamailio_url, make_node):
    ha1 = hashlib.sha256(b"alice:example.com:secret").hexdigest()
    execute(kamailio_url, f"UPDATE subscriber SET ha1 = '{ha1}'")
    node = make_node(f'urls = ["{kamailio_url}"]', SETTINGS)
    (node.directory / "policy.py").write_text(POLICY)
    with Phone("alice", ("127.0.0.1", node.start().port)) as phone:
        credentials = Credentials("alice", "secret")
        assert phone.send_request_with_digest_auth("REGISTER", "", credentials).status == 200


def test_advice_for_a_missing_flag_works(kamailio_url, tmp_path):
    (config := tmp_path / "s.toml").write_text(
        f'[node]\ndomains = ["example.com"]\n[storage]\nurls = ["{kamailio_url}"]\n'
    )
    command = ["user", "suspend", "alice@example.com", "-c", str(config)]
    with pytest.raises(SipherdError, match="in Kamailio's database") as caught:
        run_command(command)
    execute(kamailio_url, str(caught.value).split("`")[-2])
    assert not run_command(command)


@only_on("sqlite")
def test_address_rows_can_be_replicated(kamailio_url):
    lines = list_record_checksums(kamailio_url, ["address"])
    assert (len(lines), lines[0].split()[1]) == (4, '["127.0.1.0","8","24","0"]')


@pytest.mark.parametrize(
    ("columns", "owner"),
    [
        ("password VARCHAR(64), ha1 TEXT, ha1b TEXT", "Kamailio's"),
        ("password VARCHAR(64), ha1 TEXT, ha1b TEXT, ha1_sha256 TEXT", "Kamailio's"),
        ("password CHAR(25), ha1 TEXT, ha1b TEXT, ha1_sha256 TEXT", "OpenSIPS'"),
        ("password CHAR(64), ha1 TEXT, ha1b TEXT, rpid TEXT", "OpenSIPS'"),
        ("password CHAR(64), ha1 TEXT, ha1_sha256 TEXT, ha1b TEXT", "OpenSIPS'"),
    ],
)
def test_owner_is_recognized_from_subscriber_alone(tmp_path, columns, owner):
    (tmp_path / "a.db").touch()
    url = f"sqlite:///{tmp_path}/a.db"
    execute(url, f"CREATE TABLE subscriber ({columns})")
    assert describe_schema(url)[0].startswith(owner)


def test_tables_are_created_beside_lcr_tables_without_subscriber(tmp_path):
    (tmp_path / "a.db").touch()
    url = f"sqlite:///{tmp_path}/a.db"
    execute(url, "CREATE TABLE lcr_gw (id INTEGER)")
    assert "table registrant created" in create_tables(url)
    assert upgrade_tables(url) == []
    with pytest.raises(SipherdError, match="table subscriber is missing"):
        run_in_db_transaction(url, lambda each: inspect(each).get_columns("subscriber"))


@only_on("postgresql")
def test_printed_statements_repair_an_earlier_upgrade(kamailio_url, run_kamailio):
    execute(
        kamailio_url,
        "ALTER TABLE subscriber ADD COLUMN ha1_sha256 VARCHAR(64) NOT NULL DEFAULT '';\n"
        "DELETE FROM address;\nALTER TABLE address ADD COLUMN ip VARCHAR(50) NOT NULL;\n"
        "UPDATE version SET table_version = 8 WHERE table_name = 'subscriber';\n"
        "UPDATE version SET table_version = 2 WHERE table_name = 'dbaliases';\n"
        "UPDATE version SET table_version = 1013 WHERE table_name = 'location'",
    )
    with pytest.raises(AssertionError, match="version"), run_kamailio():
        pass
    (problem,) = check_database(kamailio_url)
    statements = [line.strip() for line in problem.splitlines()[1:-1]]
    assert statements == [
        "UPDATE version SET table_version = 9 WHERE table_name = 'location';",
        "UPDATE version SET table_version = 7 WHERE table_name = 'subscriber';",
        "UPDATE version SET table_version = 1 WHERE table_name = 'dbaliases';",
        "ALTER TABLE address DROP COLUMN ip;",
    ]
    execute(kamailio_url, "\n".join(statements))
    assert check_database(kamailio_url) == []
    with run_kamailio():
        pass


@only_on("sqlite")
def test_uacreg_rows_register_at_the_carrier(kamailio_url, make_node):
    with Phone("carrier", ("127.0.0.1", 9)) as carrier:
        execute(
            kamailio_url,
            "INSERT INTO uacreg (l_uuid, r_username, r_domain, auth_proxy, expires, flags) VALUES "
            f"('off', 'no', 'carrier.example', 'sip:{carrier.address}', 300, 1), "
            f"('line1', '4930', 'carrier.example', 'sip:{carrier.address}', 300, 0)",
        )
        settings = '[gateways.trunks]\ntable = "registrant"\nprobe = 0'
        node = make_node(f'urls = ["{kamailio_url}"]', settings).start()
        register = carrier.receive_matching(lambda packet: packet.method == "REGISTER", 20)
    assert (register.uri, register.get("to"), register.get("contact"), register.get("expires")) == (
        "sip:carrier.example",
        "<sip:4930@carrier.example>",
        f"<sip:line1@127.0.0.1:{node.port}>",
        "300",
    )


LCR_ROWS = """
DELETE FROM dr_gateways;
INSERT INTO lcr_gw (id, lcr_id, ip_addr, port, uri_scheme, strip, defunct) VALUES
    (1, 1, '127.0.0.1', 9001, 1, 0, NULL), (2, 1, '127.0.0.1', 9002, 1, 0, NULL),
    (3, 1, '127.0.0.1', 9003, 1, 0, NULL), (4, 1, '127.0.0.1', 9004, 1, 0, 2147483647),
    (5, 1, '127.0.0.1', 9005, 1, 0, NULL), (6, 1, '127.0.0.1', 9005, 1, 1, NULL);
INSERT INTO lcr_rule (id, lcr_id, prefix, stopper, enabled, from_uri) VALUES
    (1, 1, NULL, 0, 1, NULL), (2, 1, '49', 0, 1, NULL), (3, 1, '4917', 1, 1, NULL),
    (4, 1, '49171', 0, 1, NULL), (5, 1, '33', 0, 0, NULL), (6, 1, '44', 0, 1, NULL),
    (7, 1, '45', 0, 1, 'nobody');
INSERT INTO lcr_rule_target (lcr_id, rule_id, gw_id, priority, weight) VALUES
    (1, 1, 1, 0, 1), (1, 2, 2, 7, 1), (1, 2, 3, 1, 1), (1, 3, 2, 0, 1), (1, 4, 4, 0, 1),
    (1, 4, 3, 1, 1), (1, 5, 2, 0, 1), (1, 6, 4, 0, 9), (1, 6, 5, 0, 1), (1, 7, 2, 0, 1);
INSERT INTO trusted (src_ip, proto, from_pattern, ruri_pattern, tag) VALUES
    ('127.0.1.1', 'any', NULL, NULL, 'open'), ('127.0.1.2', 'tcp', NULL, NULL, 'tcp'),
    ('127.0.2.1', 'udp', '^sip:caller@', NULL, 'from'), ('127.0.2.2', 'any', '^sip:x@', NULL, 'x'),
    ('127.0.3.1', 'any', NULL, '^sip:y@', 'y')
"""
LCR_SCRIPT = """#!KAMAILIO
listen=udp:127.0.0.1:{port}
disable_tcp=yes
children=1
auto_aliases=no
mpath="{modules}"
{loads}
loadmodule "lcr.so"
modparam("usrloc|auth_db|permissions|dialplan|domain|drouting|lcr", "db_url", "{url}")
modparam("permissions", "peer_tag_avp", "$avp(tag)")
modparam("lcr", "gw_uri_avp", "$avp(gateways)")
modparam("lcr", "ruri_user_avp", "$avp(user)")
modparam("lcr", "defunct_capability", 1)
modparam("lcr", "lcr_id_avp", "$avp(instance)")
modparam("lcr", "defunct_gw_avp", "$avp(defunct)")
request_route {{
    $var(result) = "to";
    if ($rd == "address.example" && allow_trusted()) $var(result) = $avp(tag);
    if ($rd == "lcr.example" && load_gws(1, $rU, $fu)) {{
        while (next_gw()) $var(result) = $var(result) + " " + $rp;
    }}
    sl_send_reply("200", "$var(result)");
}}
"""
LCR_POLICY = """
import sipherd

@sipherd.on_request("OPTIONS")
async def probe(request):
    result = "to"
    if request.uri.host == "address.example" and (peer := await request.check_trusted()):
        result = peer.context_info
    if request.uri.host == "lcr.example":
        for gateway in request.select_gateways(request.routes(group=1)):
            result += f" {gateway.uri.port}"
    request.reply(200, result)
"""


@only_on("sqlite", "mariadb")
def test_lcr_and_trusted_rows_give_same_routing(kamailio_url, run_kamailio, make_node):
    execute(kamailio_url, LCR_ROWS)
    requests = [(source, "x@address.example") for source in SOURCES]
    numbers = ("1", "4930", "49170", "491711", "331", "441", "451")
    requests += [("127.0.0.1", f"{number}@lcr.example") for number in numbers]
    with run_kamailio(LCR_SCRIPT) as port:
        expected = routing_results(port, requests)
    assert {"open", "from", "to 9003 9002 9001", "to 9003 9002"} <= set(expected.values())
    node = make_node(f'urls = ["{kamailio_url}"]', SETTINGS)
    (node.directory / "policy.py").write_text(LCR_POLICY)
    node.start()
    wait_for(lambda: "gateways loaded" in node.log)
    wait_until(lambda: routing_results(node.port, requests) == expected, 3, 0.3)
    assert routing_results(node.port, requests) == expected
    assert "from_uri is not supported" in node.log
