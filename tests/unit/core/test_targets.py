"""Tests for requests sent to a phone's Contact whose user part differs from its AoR."""

from __future__ import annotations

from pathlib import Path

import pytest

from proxy.constants import FIRST_STREAM_LISTENER_ID, TCP
from proxy.core.next_hop.flows import party_address_after_reconnect
from proxy.dialog.encoding.decoded import DialogRecord
from proxy.shm.flows import FlowTable, FlowTables
from proxy.sip.address import address_with_transport
from sipherd.testing.fake_worker import address
from sipherd.testing.policy_kit import PolicyKit
from tests.support.calls.bench import with_policy

DEFAULT_POLICY = Path(__file__).parents[3] / "conf" / "routing.py"
ALICE, BOB, OUTSIDE = "192.0.2.1:5060", "192.0.2.2:5060", "203.0.113.8:40001"
SOFTPHONE = "sip:carol-0x55d2@192.168.1.7:5060"
CLOSED = b"198.51.100.1:1;transport=tcp;flow=5"


@pytest.fixture
def kit() -> PolicyKit:
    policy_kit = PolicyKit(DEFAULT_POLICY, profiles=[])
    policy_kit.register("sip:carol@example.com", SOFTPHONE, source=OUTSIDE)
    return policy_kit


@pytest.mark.parametrize("came_back", [False, True])
@pytest.mark.parametrize("side", ["callee", "caller"])
def test_invite_with_replaces_reaches_party_of_that_dialog(kit, side, came_back):
    """Bob transfers Alice to Carol; Refer-To has Carol's Contact and a Replaces for Bob's call."""
    if side == "callee":
        invite = kit.request("INVITE", "sip:carol@example.com", caller="sip:bob@example.com", source=BOB)[-1]
    else:
        kit.register("sip:bob@example.com", f"sip:bob@{BOB}")
        contact = {"Contact": f"<{SOFTPHONE}>"}
        invite = kit.request(
            "INVITE", "sip:bob@example.com", caller="sip:carol@example.com", source=OUTSIDE, headers=contact
        )[-1]
    answer = kit.answer(invite, 200, headers={"Contact": f"<{invite.message.request_uri.decode()}>"})
    if came_back:  # Carol's connection has closed and she has registered again
        worker = kit.world.worker
        worker.open_connection_tables = FlowTables([FlowTable.create(0, 7)])
        ((key, _),) = kit.world.dialog_table.scan(0, 10_000)[0]

        def lose(record: DialogRecord) -> bool:
            (record.caller if side == "caller" else record.callees[0]).nat_address = CLOSED
            return True

        assert worker.dialog_tracker.get_dialog(key).update(lose)
    tags = [answer[-1].message.from_tag.decode(), answer[-1].message.to_tag.decode()]
    peer_tag, carol_tag = tags if side == "callee" else tags[::-1]
    call = invite.message.call_id.decode()
    replaces = f"{call} ;To-Tag = {carol_tag}; from-tag={peer_tag}"
    expected = f"{SOFTPHONE};ob"  # as written by the transferor
    headers = {"Replaces": replaces, "Privacy": "id", "P-Asserted-Identity": "<tel:1>"}
    kit.add_address(1, "192.0.2.1")
    sent = kit.request("INVITE", expected, headers=headers, source=ALICE)[-1]
    assert str(sent) == f"{OUTSIDE} INVITE {expected}"
    assert sent.header("P-Asserted-Identity") is None, "the target is a phone, so it is untrusted"


@pytest.mark.parametrize(
    ("uri", "destination"), [(SOFTPHONE, OUTSIDE), ("sip:zoe@198.51.100.9:5070", "198.51.100.9:5070")]
)
def test_nat_address_is_used_only_for_contact_of_dialog_party(kit, uri, destination):
    call = {"caller": "sip:bob@example.com", "source": BOB}
    answer = kit.answer(kit.request("INVITE", "sip:carol@example.com", **call)[-1], 200)[-1]
    kit.follow_up(answer, "ACK")
    answer.data = answer.data.replace(f"<{SOFTPHONE}>".encode(), f"<{uri}>".encode())
    (sent,) = kit.follow_up(answer, "INFO")
    assert str(sent) == f"{destination} INFO {uri}"


@pytest.mark.parametrize(
    ("call_id", "tag", "uri", "destination"),
    [
        ("other", "", SOFTPHONE, "192.168.1.7:5060"),
        ("", "nobody", SOFTPHONE, "192.168.1.7:5060"),
        ("", "", "sip:dave@192.168.1.8:5060", "192.168.1.8:5060"),
    ],
)
def test_replaces_with_unknown_call_or_tag_does_not_reroute(kit, call_id, tag, uri, destination):
    call = {"caller": "sip:bob@example.com", "source": BOB}
    answer = kit.answer(kit.request("INVITE", "sip:carol@example.com", **call)[-1], 200)[-1].message
    tags = f"to-tag={tag or answer.to_tag.decode()};from-tag={answer.from_tag.decode()}"
    replaces = {"Replaces": f"{call_id or answer.call_id.decode()};{tags}"}
    sent = kit.request("INVITE", uri, headers=replaces, source=ALICE)[-1]
    assert str(sent) == f"{destination} INVITE {uri}"


def test_replaces_with_only_callers_tag_does_not_reroute(kit):
    kit.register("sip:bob@example.com", f"sip:bob@{BOB}")
    carol_options = {"caller": "sip:carol@example.com", "headers": {"Contact": f"<{SOFTPHONE}>"}}
    invite = kit.request("INVITE", "sip:bob@example.com", source=OUTSIDE, **carol_options)[-1]
    call = kit.answer(invite, 200)[-1].message
    replaces = f"{call.call_id.decode()};to-tag={call.from_tag.decode()};from-tag=nobody"
    sent = kit.request("INVITE", SOFTPHONE, headers={"Replaces": replaces}, source=ALICE)[-1]
    assert sent.to == address("192.168.1.7:5060")


@pytest.mark.parametrize(("registered", "called_port"), [("", ":5060"), (":5060", ""), (":7", ":7")])
def test_contact_matches_with_or_without_default_port(kit, registered, called_port):
    for at, source in ((":5070", ALICE), (registered, OUTSIDE), (":5080", ALICE)):
        kit.register("sip:dave@example.com", f"sip:dave@192.168.1.9{at}", source=source)
    sent = kit.request("INVITE", f"sip:dave@192.168.1.9{called_port}", source=ALICE)[-1]
    assert str(sent) == f"{OUTSIDE} INVITE sip:dave@192.168.1.9{called_port}"


@pytest.mark.parametrize(
    ("host", "method", "more", "destination"),
    [
        ("192.168.1.9", "INVITE", {}, OUTSIDE),
        ("192.168.1.9", "MESSAGE", {}, "192.168.1.9:5060"),  # the phone does not allow MESSAGE
        ("192.168.1.9", "INVITE", {"caller": "tel:+4930"}, "192.168.1.9:5060"),
        ("192.168.1.9", "INVITE", {"headers": {"Route": "<sip:192.0.2.1;lr>"}}, ALICE),
        ("198.51.100.9", "INVITE", {}, "198.51.100.9:5060"),
    ],
)
def test_only_private_contact_of_same_domain_user_maps_to_its_binding(tmp_path, host, method, more, destination):
    kit = with_policy(tmp_path, "request.save() if request.method == 'REGISTER' else request.relay()")
    dave = {"Contact": f"<sip:dave@{host}>", "Allow": "INVITE"}
    aor = "sip:dave@example.com"
    kit.request("REGISTER", "sip:example.com", to=aor, caller=aor, headers=dave, source=OUTSIDE)
    assert kit.request(method, f"sip:dave@{host}", **more)[-1].to == address(destination)


@pytest.mark.parametrize(
    ("contact", "expected"),
    [
        (b"sip:bob@10.0.0.7", b"203.0.113.7:40001"),
        (b"sip:bob@10.0.0.8", b"203.0.113.8:40001"),
        (b"sip:eve@10.0.0.7", CLOSED),
    ],
)
def test_reconnected_phone_is_matched_by_its_contact(kit, contact, expected):
    """Another phone of the same user must not be chosen."""
    for host in (7, 8):
        source = f"203.0.113.{host}:40001"
        kit.register("sip:bob@example.com", f"sip:bob@10.0.0.{host}", source=source)
    worker = kit.world.worker
    worker.open_connection_tables = FlowTables([FlowTable.create(0, 7)])
    assert party_address_after_reconnect(worker, b"sip:bob@example.com", contact, CLOSED) == expected


def test_phone_is_reached_over_its_connection_until_it_closes(kit):
    kit.register("sip:bob@example.com", "sip:bob@10.0.0.7", source=OUTSIDE)
    worker, table, source = kit.world.worker, FlowTable.create(0, 7), address("198.51.100.1:1")
    table.reset()
    worker.open_connection_tables = FlowTables([table])
    flow = table.add_connection(1, FIRST_STREAM_LISTENER_ID, TCP, False, 0, source.sockaddr)
    phone = (
        b"sip:bob@example.com",
        b"sip:bob@10.0.0.7",
        address_with_transport(source, TCP, flow).hostport_with_uri_params,
    )
    assert party_address_after_reconnect(worker, *phone) == phone[-1]
    table.mark_connection_closed(1)
    assert party_address_after_reconnect(worker, *phone) == OUTSIDE.encode()
