"""The change log, and the writes that it records, in each kind of database and without a server."""

from __future__ import annotations

import re
import time
from contextlib import contextmanager
from hashlib import blake2b
from pathlib import Path
from types import SimpleNamespace
from unittest.mock import ANY, Mock

import orjson
import pytest
from pydantic import BaseModel, Field, SecretStr
from sqlalchemy import event, text
from sqlalchemy.engine import make_url

from proxy.errors import SipherdError
from proxy.features.auth.user_settings import SettingsSchema
from proxy.storage.row_messages import LOCAL_CHANGE_NOTICE
from tests.storage.conftest import only_on
from workers.provisioning.alias_csv import AliasImport
from workers.provisioning.change_log import list_changes
from workers.provisioning.changes import WriteRequest, write_records
from workers.provisioning.confirmation import CommittedChange
from workers.provisioning.edits import PlainAuthor, describe_edits
from workers.provisioning.erasure import describe_remains
from workers.provisioning.problems import ApiProblem
from workers.provisioning.resources import API_RESOURCES_BY_NAME
from workers.provisioning.route_csv import RouteImport
from workers.provisioning.store import ApiWriteOperation, ChangedRecords
from workers.provisioning.table_files import TableFile
from workers.provisioning.user_csv import UserImport
from workers.provisioning.user_stores import UserStore
from workers.runtime.gateways import build_gateway_set_definitions
from workers.settings.sections import Config
from workers.storage import change_log_batches as batches
from workers.storage.change_log_keeper import ChangeLogKeeper
from workers.storage.database import make_engine
from workers.storage.gateway_tables import _read_gateway_tables, _to_snapshot_tuple, configured_gateway_tables
from workers.storage.provisioned_table import ReplicatedSqlTable

ANN, BOB, NUMBER = "ann@a.example", "bob@b.example", "+12125550100"
ANNA = PlainAuthor("anna", "192.0.2.7", "api")


class Mailbox(BaseModel):
    pin: SecretStr | None = None


class Settings(BaseModel):
    forward: str = ""
    pin: SecretStr = SecretStr("")
    key: str = Field("", json_schema_extra={"writeOnly": True})
    mailbox: Mailbox = Mailbox()
    members: tuple[str, ...] = ()


class Records:
    def __init__(self, engine, url, directory):
        node = {"domains": ["a.example", "b.example"], "runtime_dir": directory}
        self.config = Config.model_validate({"node": node, "storage": {"urls": [url]}})
        self.engine = engine

    def write(self, write):
        changes = ChangedRecords(author=ANNA)
        with self.engine.begin() as connection:
            write_records(connection, self.config, write, changes)
        return changes

    def write_import(self, rows):
        changes = ChangedRecords(author=ANNA)
        with self.engine.begin() as connection:
            return rows.write(lambda each: write_records(connection, self.config, each, changes), changes)

    def put(self, path, **fields):
        name, _, record_id = path.partition("/")
        resource = API_RESOURCES_BY_NAME[name]
        entry = ApiWriteOperation(record_id, resource.body_model.model_validate(fields))
        check = SettingsSchema(Settings).check_changes
        return self.write(WriteRequest(resource.store_class, [entry], check_settings=check))

    def delete(self, path, **options):
        name, _, record_id = path.partition("/")
        return self.write(WriteRequest(API_RESOURCES_BY_NAME[name].store_class, (), [(record_id, ())], **options))

    def page(self, **filters):
        with self.engine.begin() as connection:
            return list_changes(connection, **filters)

    def summarize(self, **filters):
        """Return the entries, the oldest first."""
        return [
            (x["action"], x["id"], {y["field"]: y.get("secret") or (y["old"], y["new"]) for y in x["fields"]})
            for x in reversed(self.page(**filters).items)
        ]

    def get_user(self, aor):
        with self.engine.begin() as connection:
            return UserStore(connection, self.config, ChangedRecords()).get(aor)


@pytest.fixture
def records(engine, url, tmp_path):
    return Records(engine, url, tmp_path)


def test_entries_have_all_values_but_secrets(records, rows):
    records.put(f"users/{ANN}", password="hush1", display_name="Ann", settings={"forward": "1", "pin": "hush2"})
    secrets = {"key": "hush3", "mailbox": {"pin": "hush4"}, "pin": None}
    changes = records.put(f"users/{ANN}", password="hush5", suspended=True, settings={"forward": "2", **secrets})
    records.put(f"users/{ANN}", suspended=True)
    with pytest.raises(ApiProblem):
        records.put(f"users/{ANN}", display_name="Rejected", end_calls=True)
    hidden = dict.fromkeys(("password", "settings.key", "settings.mailbox", "settings.pin"), True)
    added = {"password": True, "display_name": (None, "Ann"), "settings.forward": (None, "1"), "settings.pin": True}
    assert records.summarize(account=ANN) == [
        ("add user", ANN, added),
        ("change user", ANN, {"suspended": (False, True), "settings.forward": ("1", "2"), **hidden}),
    ]
    first = records.page().items[-1]
    assert [first[x] for x in ("operator", "source", "interface", "tenant")] == [*ANNA[:3], "a.example"]
    assert first["at_ms"] == records.get_user(ANN)["created_at"]
    ((_, line),) = describe_edits(changes.edits)
    assert line["new"] == '{"suspended":true,"settings.forward":"2"}'
    assert "hush" not in str(rows("SELECT * FROM sipherd_changes")) + str(line)
    assert records.get_user(ANN)["settings"].keys() == {"forward", "key", "mailbox"}


def test_filters_keep_tenants_and_gateways_apart(records):
    records.put("tenants/a.example", name="A")
    for user in (ANN, BOB):
        records.put(f"users/{user}", no_password=True)
    records.put(f"aliases/{NUMBER}@a.example", user=ANN)
    records.put(f"aliases/{NUMBER}@a.example", user=BOB, move=True)
    records.put("gateways/a.example", address="sip:me:hush@192.0.2.1")
    records.put("gateways/a.example", address="sip:192.0.2.2", enabled=False)
    actions = [x[0] for x in records.summarize(tenant="a.example")]
    assert actions == ["add tenant", "add user", "add alias", "remove alias"]
    assert "bob" not in str(records.page(tenant="a.example"))
    assert "ann@" not in str(records.page(tenant="b.example"))
    assert records.summarize(account=BOB, tenant="a.example") == []
    assert records.summarize(account=BOB, kind="alias") == [("add alias", f"{NUMBER}@a.example", {"user": (None, BOB)})]
    assert records.summarize(account="a.example") == [("add tenant", "a.example", {"name": (None, "A")})]
    fields = {"address": ("sip:me:***@192.0.2.1", "sip:192.0.2.2"), "enabled": (True, False)}
    assert records.summarize(account="a.example", kind="gateway")[1:] == [("change gateway", "a.example", fields)]
    everything, first = records.page(), records.page(limit=3)
    assert first.items + records.page(after=first.next).items == everything.items
    assert records.page(since_ms=everything.items[0]["at_ms"] + 1).items == []
    with pytest.raises(ApiProblem):
        records.page(after="9" * 19)


def test_database_without_the_table_accepts_changes(records, engine):
    with engine.begin() as connection:
        connection.execute(text("DROP TABLE sipherd_changes"))
        connection.execute(text("ALTER TABLE subscriber DROP COLUMN created_ms"))
    records.put(f"users/{ANN}", password="secret")
    assert (records.get_user(ANN)["created_at"], records.page().items) == (0, [])
    records.delete(f"users/{ANN}", erases=True)
    assert records.get_user(ANN) is None


def test_erasure_leaves_no_name_or_value(records, rows):
    records.put(f"users/{ANN}", password="secret", display_name="Smith", number=NUMBER)
    records.put(f"users/{BOB}", no_password=True)
    records.delete(f"users/{ANN}")
    records.delete(f"users/{ANN}", erases=True)
    actions = ["add user", "add alias", "remove user", "remove alias", "erase user"]
    assert records.summarize(account=ANN) == [(each, "", {}) for each in actions]
    assert not [x for x in (ANN, "Smith", NUMBER) if x in str(rows("SELECT * FROM sipherd_changes"))]
    assert records.summarize(account=BOB) == [("add user", BOB, {})]


@only_on("sqlite")
def test_domain_must_be_served_unless_forced(records):
    records.put(f"users/{ANN}", no_password=True)
    for path, fields in ("users/x@c.example", {"no_password": True}), ("aliases/y@c.example", {"user": ANN}):
        with pytest.raises(ApiProblem, match=r"domain c\.example is not served"):
            records.put(path, **fields)
        records.put(path, force=True, **fields)
        records.put(path, **fields)


@only_on("sqlite")
def test_import_is_confined_to_a_tenant(records, capsys):
    def parse(kind, content):
        return kind(TableFile(content.encode(), "upload.csv"), records.config, tenant="b.example")

    counts = records.write_import(parse(UserImport, "username,password\nbob,secret\n"))
    assert counts == {"added": 1, "changed": 0, "unchanged": 0}
    assert records.summarize() == [("add user", BOB, {"password": True})]
    with pytest.raises(SipherdError, match=r"line 2: the username is not in the domain b\.example"):
        parse(UserImport, f"username,password\n{ANN},secret\n")
    with pytest.raises(SipherdError, match="line 2: the alias is not in the domain"):
        parse(AliasImport, "alias,user\n1@a.example,bob\n")
    with pytest.raises(ApiProblem) as caught:
        records.write_import(parse(AliasImport, "alias,user\n1,bob\n2,eve\n"))
    assert str(caught.value) == "line 3: user eve@b.example does not exist"
    assert capsys.readouterr() == ("", "")


@only_on("sqlite")
def test_large_changes_take_bounded_space(records, url, rows):
    records.put("gateways/north", address="192.0.2.1")
    content = "prefix,gateways\n" + "".join(f"{prefix},north\n" for prefix in range(1_000, 2_200))
    RouteImport(TableFile(content.encode()), records.config, 0).write_to_database(url, ChangedRecords())
    entries = records.summarize(kind="route", limit=2_000)
    (summary,) = [fields for action, _, fields in entries if action == "import routes"]
    assert (len(entries), summary["added"]) == (1_001, (None, 1_200))
    addresses = [{"ip": f"10.0.{number // 250}.{number % 250}"} for number in range(500)]
    records.put("addresses/1", addresses=addresses)
    records.put("addresses/1", addresses=addresses[1:])
    old, new = records.summarize(kind="address group")[1][2]["addresses"]
    assert ([each["ip"] for each in old], new) == (["10.0.0.0"], [])
    assert max(len(row["fields"]) for row in rows("SELECT fields FROM sipherd_changes")) < 1_000


@only_on("sqlite")
def test_new_member_of_a_group_must_exist(records):
    records.config = Config.model_validate({"node": {"domains": ["a.example"]}, "service": {"country": "US"}})
    records.put("users/101@a.example", no_password=True)
    records.put("aliases/102@a.example", user="101@a.example")
    with pytest.raises(ApiProblem, match=r"settings\.members: 103 is no extension"):
        records.put("users/500@a.example", no_password=True, settings={"members": ["101", "103"]})
    records.put("users/500@a.example", no_password=True, force=True, settings={"members": ["103"]})
    records.put("users/500@a.example", settings={"members": ["103", "101", "102"]})


def test_keeper_stores_commands_and_deletes_the_oldest_entries(records, engine):
    storage = records.config.storage.model_copy(update={"change_log_entries": 2_100})
    context = SimpleNamespace(config=records.config.model_copy(update={"storage": storage}), log=Mock())
    keeper = ChangeLogKeeper(context, SimpleNamespace(is_replicating=False, is_in_sync_with_all_peers=True))

    def add(count, days_ago):
        notice = {"author": tuple(ANNA), "edits": [("ul_rm", ANN, "command", ANN)] * count}
        keeper.receive(
            LOCAL_CHANGE_NOTICE, orjson.dumps(notice | {"at_ns": time.time_ns() - days_ago * 86_400 * 10**9})
        )

    def expire(hours):
        for _ in range(5):  # the notices, and each task
            if not keeper._inbox.empty() or min(keeper._due_at_by_task.values()) <= time.monotonic() + hours * 3_601:
                keeper.run_step(time.monotonic() + hours * 3_601)
        return len(records.page(limit=9_999).items)

    add(2_500, 401), add(10, 399)
    assert expire(1) == 10
    add(2_200, 1)
    assert (expire(3), records.page(limit=9_999).items[-1]["at_ms"] > time.time() * 1_000 - 2 * 86_400_000) == (
        2_100,
        True,
    )
    for database in keeper._databases:
        database.close()


def test_databases_copy_each_others_entries_and_erasures(records, new_url, tmp_path):
    other_url = new_url(True)
    other = Records(make_engine(make_url(other_url)), other_url, tmp_path)

    def copy(source, target):
        """Return the number of batches."""
        with source.engine.begin() as sender, target.engine.begin() as receiver:
            while batches.create_batch(sender, time.time_ns())[0]:
                pass
            count = 0
            while (cursor := batches.read_cursor(receiver, 1)) < batches.read_last_batch(sender):
                response = orjson.loads(orjson.dumps(batches.read_batch(sender, cursor)))
                assert batches.store_batch(receiver, 1, response, time.time_ns())
                assert not batches.store_batch(receiver, 1, response, time.time_ns())  # a retransmission
                count += 1
        return count

    other.put(f"users/{ANN}", no_password=True, display_name="Smith")
    other.put(f"users/{BOB}", no_password=True)
    content = "username,ha1\n" + "".join(f"{number},none\n" for number in range(1_000, 1_600))
    records.write_import(UserImport(TableFile(content.encode()), records.config))
    records.delete(f"users/{ANN}", erases=True)
    assert [copy(*each) for each in [(other, records), (records, other)] * 3][-2:] == [0, 0]
    entries = records.page(limit=999).items
    assert (len(entries), "Smith" in str(entries), entries) == (603, False, other.page(limit=999).items)


@only_on("sqlite")
def test_remains_follow_from_the_settings_and_the_rotation(records, tmp_path):
    log = "/var/lib/sipherd/sipherd.log"
    config = Config.model_validate({"log": {"file": log}, "dialog": {"cdr_file": "/cdr.jsonl", "cdr_copy_days": 30}})
    assert f"{log} until you delete them" in str(describe_remains(config, 0, tmp_path))
    for name in ("etc/logrotate.d/sipherd", "etc/systemd/system/timers.target.wants/sipherd-backup.timer"):
        (tmp_path / name).parent.mkdir(parents=True)
        (tmp_path / name).write_bytes((Path(__file__).parents[2] / "conf/sipherd.logrotate").read_bytes())
    dates = re.findall(r"\d{4}-\d\d-\d\d", str(describe_remains(config, 0, tmp_path)))
    assert dates == ["1970-01-31", "1970-01-08", "1970-01-16", "1971-02-05"]  # copies, backups, log, change log


@pytest.mark.parametrize(
    ("fields", "error"),
    [
        ({"password": "x"}, "password: needs a username"),
        ({"register_seconds": 60}, "register_seconds: needs a username"),
        ({"username": "a"}, "password: is required"),
        ({"set": "rules"}, r"set: the configuration has no \[gateways.rules\] with members; it has: out"),
        ({"calls": 5}, r"id: north is defined in \[gateways.out.members\]"),
    ],
)
@only_on("sqlite")
def test_gateway_account_that_could_not_take_effect_is_rejected(records, fields, error):
    sets = {"rules": {"table": "dr_gateways"}, "out": {"members": {"north": {"uri": "sip:192.0.2.1"}}}}
    records.config = Config.model_validate({"gateways": sets})
    with pytest.raises(ApiProblem, match=error):
        records.put("gateways/north", address="192.0.2.1", **fields)
    records.put("gateways/north", address="192.0.2.1")  # for routes, with the member's credentials


def test_gateway_account_is_loaded_for_its_set_and_for_routes(records, engine):
    records.config = Config.model_validate({"gateways": {"rules": {"table": "dr_gateways"}, "out": {}}})
    fields = {"address": "192.0.2.1", "set": "out", "username": "a", "sources": ["192.0.2.8/30"]}
    records.put("gateways/west", password="hush ", **fields)
    records.put("gateways/west", calls=5, **fields)
    records.put("gateways/plain", address="192.0.2.2")
    with engine.begin() as connection:
        tables = _read_gateway_tables(connection, configured_gateway_tables(records.config), records.config)
    data = orjson.loads(
        orjson.dumps(tables.snapshot_metadata, default=_to_snapshot_tuple, option=orjson.OPT_NON_STR_KEYS)
    )
    sets = build_gateway_set_definitions(records.config.gateways, data)
    (west,) = sets["out"].members
    assert (west.password, west.calls, west.sources, west.aor) == ("hush ", 5, ("192.0.2.8/30",), "sip:a@192.0.2.1")
    assert sets["rules"].members == [west, ANY]
    assert records.summarize(account="west", kind="gateway")[1] == ("change gateway", "west", {"calls": (0, 5)})


@contextmanager
def counting_rows_by_query(engine):
    """Yield a list that gets the number of rows that each query selects."""
    counts = []

    def on_execute(_connection, cursor, statement, parameters, *_):
        if statement.startswith("SELECT"):
            counts.append(len(cursor.connection.execute(statement, parameters).fetchall()))

    event.listen(engine, "before_cursor_execute", on_execute)
    yield counts
    event.remove(engine, "before_cursor_execute", on_execute)


@only_on("sqlite")
def test_peer_confirms_many_numbers_with_two_queries(records, engine):
    records.put(f"users/{ANN}", no_password=True)
    numbers = [(f"line{number}", "a.example") for number in range(40)]
    content = "alias,user\n" + "".join(f"{name},{ANN}\n" for name, _ in numbers)
    records.write_import(AliasImport(TableFile(content.encode()), records.config))
    change = CommittedChange(changed=[("ann", "a.example"), *numbers])
    with engine.begin() as connection, counting_rows_by_query(connection) as counts:
        change.compute_checksums(connection, records.config)
    assert counts == [1, 40]


def test_checksum_of_users_and_aliases_is_that_of_release_1_4(records, engine):
    records.put(f"users/{ANN}", ha1="a" * 32)
    records.put("aliases/101@a.example", user=ANN)
    change = CommittedChange(
        changed=[("ann", "a.example"), ("Ann", "a.example"), ("101", "a.example"), ("101", "b.example")]
    )
    flags = {"suspended": False, "pbx": False}
    expected = ["ann", flags, "", "a" * 32, "", None, None, {"id": "101@a.example", "user": ANN}, None]
    with engine.begin() as connection:
        checksum = change.compute_checksums(connection, records.config).checksum
    assert checksum == blake2b(orjson.dumps(expected), digest_size=16).hexdigest()


@only_on("sqlite")
def test_replication_reads_an_extension_only_in_the_named_tenants(engine):
    with engine.begin() as connection:
        rows = [(f"firm{number}.example",) for number in range(50)]
        connection.exec_driver_sql("INSERT INTO subscriber (username, domain) VALUES ('101', ?)", rows)
        table = ReplicatedSqlTable(connection, "subscriber")
        with counting_rows_by_query(connection) as counts:
            found = table.fetch_records(
                connection, table.index_keys([["101", "firm1.example"], ["101", "firm2.example"]])
            )
    assert (len(found), counts) == (2, [2])
