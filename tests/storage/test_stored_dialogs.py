"""Dialogs survive the loss of a node through rows in OpenSIPS' `dialog` table format."""

from __future__ import annotations

import time

from sqlalchemy import Engine, text

from loadtests.machine.directories import empty_directory
from loadtests.machine.ports import find_free_port
from loadtests.nodes.servers import wait_for
from loadtests.nodes.storage_node import StorageNode
from proxy.dialog.encoding.rows import OPENSIPS_REQUIRED_FLAGS, VARS_COLUMN_PREFIX
from tests.storage.calling import POLICY, SETTINGS, Call
from tests.storage.conftest import MakeNode, by_default_on, only_on
from tests.support.storage.opensips_dialogs import opensips_row


def node_with(make_node: MakeNode, url: str, mode: str, more: str = "") -> StorageNode:
    node = make_node(f'urls = ["{url}"]', SETTINGS.format(mode=mode, more=more))
    (node.directory / "policy.py").write_text(POLICY)
    return node.start()


def sizes(node: StorageNode) -> list[int]:
    results = [
        node.ctl("profile_get_size", profile="caller", value="alice"),
        node.ctl("profile_get_size", profile="all"),
    ]
    return [result["Profile"]["count"] for result in results]


def kill_and_delete_tables(node: StorageNode) -> None:
    """Kill all processes with SIGKILL and delete the table files."""
    node.kill()
    empty_directory(node.directory / "var", ("secret",))


def test_dialogs_are_restored_from_database(url, rows, make_node, sides):
    node = node_with(make_node, url, "realtime")
    caller, callee = sides(node)
    calls = [Call(caller, callee, number) for number in range(5)]
    assert sizes(node) == [5, 5]
    calls[4].hang_up(caller)
    wait_for(lambda: len(rows("SELECT dlg_id FROM dialog WHERE state = 4")) == 4)
    row = rows(f"SELECT * FROM dialog WHERE callid = '{calls[0].call_id}'")[0]
    assert (row["from_tag"], row["to_tag"]) == ("c0", "tbob")
    assert (row["caller_contact"], row["callee_contact"]) == (
        f"sip:alice@{caller.address}",
        f"sip:bob@{callee.address}",
    )
    assert row["caller_sock"] == row["callee_sock"] == f"udp:127.0.0.1:{node.port}"
    assert (row["caller_cseq"], row["callee_cseq"]) == ("0", "5")
    assert (row["profiles"], row["flags"]) == ("caller#1#alice|all#1#|", OPENSIPS_REQUIRED_FLAGS | 1 << 5)
    assert bytes(row["vars"]).endswith(b"|account#1#17\\#4\\|x|")  # type: ignore[arg-type]
    before = node.ctl("dlg_list_ctx")["Dialogs"]
    kill_and_delete_tables(node)
    node.start()
    wait_for(lambda: node.ctl("db_status")["loaded"])
    assert sorted(map(str, node.ctl("dlg_list_ctx")["Dialogs"])) == sorted(map(str, before))
    assert sizes(node) == [4, 4]
    calls[0].hang_up(caller)
    calls[1].hang_up(callee)
    wait_for(lambda: sizes(node) == [2, 2])
    wait_for(lambda: len(rows("SELECT dlg_id FROM dialog")) == 2)
    assert node.ctl("dlg_end_dlg", dialog_id=calls[2].call_id) == "OK"
    for side in (caller, callee):
        side.respond(side.expect(method="BYE"), 200, "OK")
    wait_for(lambda: [r["callid"] for r in rows("SELECT * FROM dialog")] == [calls[3].call_id])


@by_default_on("postgresql")
def test_ended_dialog_is_not_restored_from_stale_row(url, rows, make_node, sides):
    """After a crash before a delayed write, the mapped table takes precedence over the rows."""
    node = node_with(make_node, url, "delayed", "db_update_period = 3600")
    wait_for(lambda: node.ctl("db_status")["loaded"])
    time.sleep(1.0)  # the table is authoritative only for calls begun after its creation second
    caller, callee = sides(node)
    calls = [Call(caller, callee, number) for number in range(3)]
    assert rows("SELECT * FROM dialog") == []
    assert node.ctl("ul_flush") == "OK"
    assert len(rows("SELECT * FROM dialog")) == 3
    calls[0].hang_up(caller)
    later = Call(caller, callee, 9)
    wait_for(lambda: sizes(node) == [3, 3])
    node.kill()
    node.start()
    wait_for(lambda: node.ctl("db_status")["loaded"])
    up = {calls[1].call_id, calls[2].call_id, later.call_id}

    def stored_call_ids() -> set[object]:
        return {row["callid"] for row in rows("SELECT * FROM dialog")}

    wait_for(lambda: stored_call_ids() == up)  # without an explicit flush
    # Changes after the start stay pending for the rest of the update period.
    wait_for(lambda: node.ctl("ul_flush") and node.ctl("db_status")["databases"][0]["current"])
    assert stored_call_ids() == up
    assert sizes(node) == [3, 3]
    assert node.stop() == 0


def insert(engine: Engine, row: dict[str, object]) -> None:
    names = ", ".join(row)
    marks = ", ".join(f":{name}" for name in row)
    with engine.begin() as connection:
        connection.execute(text(f"INSERT INTO dialog ({names}) VALUES ({marks})"), row)


def test_dialogs_are_loaded_from_opensips_database(url, engine, rows, make_node, sides):
    node = make_node(f'urls = ["{url}"]', SETTINGS.format(mode="realtime", more=""))
    (node.directory / "policy.py").write_text(POLICY)
    caller, callee = sides(node)
    contacts = {"caller_contact": f"sip:alice@{caller.address}", "callee_contact": f"sip:bob@{callee.address}"}
    insert(engine, opensips_row(1, node.port))
    insert(engine, opensips_row(2, node.port, state=5))
    insert(engine, opensips_row(3, node.port, timeout=int(time.time()) - 9, **contacts))
    hostile = {"callid": "x\r\nEvil: 1", "vars": b"\\", "profiles": "#|#"}
    insert(engine, opensips_row(4, node.port, **hostile))
    insert(engine, opensips_row(5, node.port, caller_contact="sip:a@b\r\nX: y"))
    insert(engine, opensips_row(6, node.port, vars=b"_v#zz|_sipherd#AAAA|", state=99))
    insert(engine, opensips_row(7, node.port, caller_sock="", callee_cseq="x", profiles="a" * 300))
    node.start()
    for side in (caller, callee):  # its lifetime had expired, so both parties get a BYE
        side.respond(side.expect(method="BYE"), 200, "OK")
    wait_for(lambda: node.ctl("db_status")["loaded"])
    dialogs = {dialog["callid"]: dialog for dialog in node.ctl("dlg_list_ctx")["Dialogs"]}
    assert {"theirs-1", "theirs-7"} <= set(dialogs) <= {"theirs-1", "theirs-3", "theirs-7"}
    assert dialogs["theirs-1"]["context"] == {
        "values": [{"account": "4711"}, {"odd|name": "a#b"}],
        "profiles": [{"caller": "alice"}, {"all": ""}, {"unknown": "x"}],
    }
    wait_for(lambda: sizes(node) == [1, 1])
    wait_for(lambda: {1, 4, 5, 6, 7} == {from_tag_number(row) for row in rows("SELECT * FROM dialog")})
    stored = {from_tag_number(row): row for row in rows("SELECT * FROM dialog")}
    assert stored[1]["dlg_id"] == (77 << 32) + 1, "the ID is kept, because the caller's Route contains it"
    assert bytes(stored[1]["vars"]).startswith(VARS_COLUMN_PREFIX), "the row has been rewritten in sipherd's format"  # type: ignore[arg-type]
    assert stored[4]["dlg_id"] == (77 << 32) + 4, "an invalid row is left unchanged"
    assert node.read_statistic("storage:rows_refused") == 3
    insert(engine, opensips_row(8, node.port))
    assert node.ctl("dlg_db_sync") == "OK"
    assert sizes(node) == [2, 2], "the dialogs are loaded before the command returns"
    assert node.ctl("dlg_restore_db") == "OK"
    assert {from_tag_number(row) for row in rows("SELECT * FROM dialog")} == {1, 7, 8}


def from_tag_number(row: dict[str, object]) -> int:
    """Return the number in a row's From tag."""
    return int(str(row["from_tag"])[1:])


@only_on("mariadb")
def test_only_clustered_nodes_load_each_others_dialogs(url, rows, make_node, sides):
    cluster = '[cluster]\nbind = "tcp://127.0.0.1:{}"\npeers = {{ {} = "tcp://127.0.0.1:9" }}\n'
    cluster += "insecure = true\n"
    node = node_with(make_node, url, "realtime")
    caller, callee = sides(node)
    call = Call(caller, callee, 1)
    wait_for(lambda: len(rows("SELECT dlg_id FROM dialog WHERE state = 4")) == 1)
    standalone = node.config_path.read_text().replace("[node]\n", "[node]\nid = 2\n")
    # A node with the same SIP address would adopt the call as a cold standby.
    standalone = standalone.replace(f'"127.0.0.1:{node.port}"', f'"127.0.0.2:{node.port}"')
    together = standalone.replace("[node]\n", '[node]\nsecret = "0123456789abcdef0123"\n')
    for settings, expected in ((standalone, 0), (together + cluster.format(find_free_port(2), 1), 1)):
        kill_and_delete_tables(node)
        node.config_path.write_text(settings)
        node.start()
        wait_for(lambda: node.ctl("db_status")["loaded"])
        assert node.ctl("dlg_list")["count"] == expected
    assert node.ctl("dlg_end_dlg", dialog_id=call.call_id) == "OK"
    wait_for(lambda: rows("SELECT * FROM dialog") == [])
