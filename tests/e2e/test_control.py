"""`sipherd ctl` commands on the bindings of registered phones."""

from __future__ import annotations

import json
from typing import Any

import pytest

from loadtests.nodes.servers import ServerFailed, Sipherd

pytestmark = pytest.mark.ours


def ctl(server: Sipherd, method: str, *arguments: str) -> Any:
    """Run `sipherd ctl` and return its parsed JSON output."""
    done = server.run_command("ctl", "-c", str(server.config_path), method, *arguments)
    assert done.returncode == 0, done.stdout + done.stderr
    return json.loads(done.stdout)


def test_ul_dump_and_ul_show_contact_list_binding(sipherd, phone):
    carol = phone("carol")
    carol.register(1800, contact=f"{carol.contact};q=0.7")
    table = ctl(sipherd, "ul_dump")["Domains"][0]
    assert table["name"] == "location"
    result = ctl(sipherd, "ul_show_contact", "table_name=location", "aor=carol@example.com")
    assert result["AOR"] in {"carol", "carol@example.com"}
    assert [row["AOR"] for row in table["AORs"]].count(result["AOR"]) == 1
    (contact,) = result["Contacts"]
    assert contact["Contact"] == f"sip:carol@{carol.address}"
    assert contact["Callid"] == f"reg-carol@{carol.address}"
    assert contact["Cseq"] == 1
    assert float(contact["Q"]) == pytest.approx(0.7)
    assert 1500 < contact["Expires"] <= 1800
    assert contact["Socket"] == f"udp:127.0.0.1:{sipherd.port}"


def test_removed_contact_is_gone(sipherd, phone):
    alice, dave = phone("alice"), phone("dave")
    dave.register()
    assert "dave" in " ".join(sipherd.bindings())
    assert sipherd.ctl("ul_rm", table_name="location", aor="dave@example.com") == "OK"
    with pytest.raises(ServerFailed):
        sipherd.ctl("ul_show_contact", table_name="location", aor="dave@example.com")
    invite = alice.build_invite("dave")
    alice.send(invite)
    alice.send_ack_for_failure(invite, alice.expect(404, "INVITE"))


def test_added_contact_gets_calls(sipherd, phone):
    alice, erin = phone("alice"), phone("erin")
    contact = f"sip:erin@{erin.address}"
    assert (
        sipherd.ctl(
            "ul_add",
            table_name="location",
            aor="erin@example.com",
            contact=contact,
            expires=600,
            q="1.0",
            flags=0,
            cflags=0,
            methods=5951,
        )
        == "OK"
    )
    invite = alice.build_invite("erin")
    alice.send(invite)
    received = erin.expect(method="INVITE")
    assert received.uri == contact
    erin.respond(received, 486, "Busy Here")
    alice.send_ack_for_failure(invite, alice.expect(486, "INVITE"))
    erin.expect(method="ACK")
    assert sipherd.ctl("ul_rm_contact", table_name="location", aor="erin@example.com", contact=contact) == "OK"
    assert not any("erin" in aor for aor in sipherd.bindings())


def test_statistics_count_registrations(sipherd, phone):
    before = sipherd.statistics("usrloc:")["usrloc:registered_users"]
    phone("frank").register()
    phone("grace").register()
    assert sipherd.statistics("usrloc:")["usrloc:registered_users"] == before + 2


def test_processes_and_version(sipherd):
    rows = ctl(sipherd, "ps")["Processes"]
    assert sum("worker" in row["Type"].lower() for row in rows) == sipherd.udp_worker_count
    assert len({row["PID"] for row in rows}) == len(rows)
    assert ctl(sipherd, "version")["Server"]
    assert "ul_dump" in ctl(sipherd, "which")
    assert "sec" in ctl(sipherd, "uptime")["Up time"]


def test_unknown_method_prints_error_without_traceback(sipherd):
    done = sipherd.run_command("ctl", "-c", str(sipherd.config_path), "no_such_method")
    assert done.returncode == 1
    assert "Traceback" not in done.stdout + done.stderr
    assert "no_such_method" in done.stdout + done.stderr


def test_table_is_clean_while_in_use(sipherd, phone):
    phone("heidi").register()
    done = sipherd.check_shared_table_integrity()
    assert done.returncode == 0, done.stdout + done.stderr
