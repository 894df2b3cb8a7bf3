"""Tests for requests that a policy generates with `send_request`."""

from __future__ import annotations

import pytest

from loadtests.phones.scripted_phone import ScriptedPhone
from proxy.api.background_task import PolicyBackgroundTask
from proxy.constants import FIRST_STREAM_LISTENER_ID, TCP
from proxy.core.client_request import UacRequest
from proxy.core.local_names import ServerIdentity
from proxy.features.policy_tools.services import PolicyServices
from proxy.features.uac.policy_requests import OutgoingRequestParameters, validate_request_spec
from proxy.limits.bounds import MAX_POLICY_GENERATED_REQUEST_BYTES
from proxy.registrar.lookup import lookup
from proxy.shm.flows import FlowTable, FlowTables
from proxy.sip.address import address_with_transport
from sipherd.testing.policy_kit import PolicyKit
from tests.support.calls.world import World, address
from tests.support.policy_text import EVERY_REQUEST

HEAD = "import sipherd\n"
POLICY = """
import sipherd

@sipherd.on_every_request
async def route(request):
    if request.method == "REGISTER":
        request.save()
        return
    answer = await request.send_request(
        "MESSAGE", request.uri, from_uri="sip:desk@example.com", body="Grüße", timeout=5
    )
    said = answer.response.reason if answer.response else ""
    request.reply(200, f"{answer.status} {said}".strip())
"""


def harness(tmp_path, policy=POLICY):
    (tmp_path / "policy.py").write_text(HEAD + policy)
    return PolicyKit(tmp_path / "policy.py")


def test_request_to_user_is_sent_to_all_contacts(tmp_path):
    kit = harness(tmp_path)
    kit.register("sip:bob@example.com", "sip:bob@192.0.2.2:5060")
    kit.register("sip:bob@example.com", "sip:bob@10.0.0.3:5060", source="192.0.2.3:4000")
    desk, mobile = kit.request("OPTIONS", "sip:bob@example.com")
    assert {str(desk), str(mobile)} == {
        "192.0.2.2:5060 MESSAGE sip:bob@192.0.2.2:5060",
        "192.0.2.3:4000 MESSAGE sip:bob@10.0.0.3:5060",
    }
    assert (desk.message.body.decode(), desk.header("To")) == ("Grüße", "<sip:bob@example.com>")
    assert desk.message.call_id == mobile.message.call_id
    assert desk.header("Content-Type") == "text/plain"
    assert desk.header("Contact") is desk.header("Route") is None
    assert desk.message.from_addr.uri == b"sip:desk@example.com"
    assert kit.answer(desk, 486) == []
    (response,) = kit.answer(mobile, 202, "Accepted")
    assert response.line == "200 202 Accepted"
    assert [kit.count(name) for name in ("sipherd:own_requests", "tm:UAC_transactions")] == [2, 2]


@pytest.mark.parametrize("name", ["Content-Type", "content-type", "c"])
def test_content_type_is_not_duplicated(tmp_path, name):
    text = POLICY.replace("timeout=5", f"timeout=5, headers={{'{name}': 'a/b'}}")
    kit = harness(tmp_path, text)
    kit.register("sip:bob@example.com", "sip:bob@192.0.2.2:5060")
    (sent,) = kit.request("OPTIONS", "sip:bob@example.com")
    assert sent.message.named(b"Content-Type") == [b"a/b"]


def test_request_uses_connection_of_phone_while_open(tmp_path):
    kit, table, source = harness(tmp_path), FlowTable.create(0, 7), address("203.0.113.9:40001")
    table.reset()
    flow = table.add_connection(1, FIRST_STREAM_LISTENER_ID, TCP, False, 0, source.sockaddr)
    source, worker = address_with_transport(source, TCP, flow), kit.world.worker
    kit.register("sip:bob@example.com", "sip:bob@10.0.0.3", source=source.hostport_with_uri_params.decode())
    listener = worker.server_identity.listeners[0]
    worker.server_identity = ServerIdentity([listener], (b"example.com",), (address_with_transport(listener, TCP),))
    worker.open_connection_tables = FlowTables([table])
    for header, is_kept_open in (("Require", False), ("Supported", True)):
        register = ScriptedPhone("eve", source).register(headers=f"{header}: telepathy")
        kit.world.deliver(register, source, FIRST_STREAM_LISTENER_ID)
        assert table.has_registration(flow) is is_kept_open
    (sent,) = kit.request("OPTIONS", "sip:bob@example.com")
    assert (sent.to, sent.listener) == (source, FIRST_STREAM_LISTENER_ID)
    (phone,) = lookup(kit.world.location, b"eve@example.com", "", worker.wall)
    assert phone.socket == b"192.0.2.100:5060;transport=tcp"
    table.mark_connection_closed(1)
    assert kit.request("OPTIONS", "sip:bob@example.com")[-1].line == "200 480"


def test_generated_call_id_maps_to_sending_worker(tmp_path):
    kit = harness(tmp_path)
    kit.world.worker.features[PolicyServices].is_call_id_owned_by_worker = lambda call_id: call_id[0] % 4 == 0
    owners = set()
    for number in range(8):
        kit.register(f"sip:bob{number}@example.com", "sip:bob@192.0.2.2:5060")
        (sent,) = kit.request("OPTIONS", f"sip:bob{number}@example.com")
        owners.add(sent.message.call_id)
    assert (len(owners), {owner[0] % 4 for owner in owners}) == (8, {0})


@pytest.mark.parametrize(
    ("statuses", "result"),
    [
        ((408, 486), (0, 486)),
        ((486, 408), (0, 486)),
        ((480, 408), (0, 480)),
        ((408, 480), (0, 480)),
        ((480, 486), (0, 486)),
        ((486, 200), (0, 200)),
        ((486, 300), (0, 486)),
        ((300, 200), (0, 200)),
        ((200, 486), (200, 0)),  # a 2xx completes the request without waiting for the other phone
    ],
)
def test_2xx_ranks_highest_and_timeout_lowest(tmp_path, statuses, result):
    kit = harness(tmp_path)
    for host in ("192.0.2.2", "192.0.2.3"):
        kit.register("sip:bob@example.com", f"sip:bob@{host}:5060")
    phones = kit.request("OPTIONS", "sip:bob@example.com")
    outputs = [kit.answer(*each, "Said") for each in zip(phones, statuses, strict=True)]
    lines = [[datagram.line for datagram in sent] for sent in outputs]
    assert lines == [[f"200 {status} Said"] if status else [] for status in result]


def test_unreachable_contact_does_not_override_real_response(tmp_path):
    kit = harness(tmp_path)
    for host in ("gone.example.net", "192.0.2.3"):
        kit.register("sip:bob@example.com", f"sip:bob@{host}:5060", source="192.0.2.3:5060")
    (sent,) = kit.request("OPTIONS", "sip:bob@example.com")
    assert kit.answer(sent, 415, "Said")[0].line == "200 415 Said"


def test_sips_request_is_not_sent_over_insecure_transport(tmp_path):
    kit = harness(tmp_path, POLICY.replace("request.uri,", "'sips:bob@example.com',"))
    kit.register("sip:bob@example.com", "sip:bob@192.0.2.2:5060")
    assert [datagram.line for datagram in kit.request("OPTIONS", "sip:example.com")] == ["200 480"]


def test_two_identical_calls_send_two_distinct_requests(tmp_path):
    text = "    for _ in (1, 2):\n        request.send_request('MESSAGE', 'sip:a@192.0.2.9')\n"
    sent = harness(tmp_path, f"{EVERY_REQUEST}{text}").request("OPTIONS", "sip:x@y")
    requests = [datagram.message for datagram in sent if datagram.message.is_request]
    names = [(request.call_id, request.branch, request.from_tag) for request in requests]
    assert [len(set(kind)) for kind in zip(*names, strict=True)] == [2, 2, 2]


def test_two_phones_with_same_contact_both_get_request(tmp_path):
    kit, aor = harness(tmp_path), "sip:bob@example.com"
    sources = ["203.0.113.1:4000", "203.0.113.2:4000"]
    for number, source in enumerate(sources):
        phone = {"Contact": f'<sip:bob@10.0.0.7>;+sip.instance="<urn:uuid:{number}>";reg-id=1'}
        kit.request("REGISTER", "sip:example.com", to=aor, headers=phone, source=source)
    sent = kit.request("OPTIONS", aor)
    assert {datagram.to for datagram in sent} == {*map(address, sources)}
    assert len({datagram.message.branch for datagram in sent}) == 2


def test_request_ids_differ_between_workers_and_nodes(tmp_path):
    causes = set()
    for node, process in ((1, 2), (1, 3), (2, 3)):
        directory = tmp_path / f"{node}-{process}"
        directory.mkdir()
        world = World(directory, node=node)
        world.counters = world.process_table.counters(process)
        world.start_worker()
        causes.add(PolicyBackgroundTask(world.worker).policy_run_id())
    assert len(causes) == 3


def test_phone_that_does_not_allow_method_is_skipped(tmp_path):
    kit, aor = harness(tmp_path), "sip:bob@example.com"
    phone = {"Contact": "<sip:bob@192.0.2.2:5060>", "Allow": "INVITE, ACK, BYE"}
    kit.request("REGISTER", "sip:example.com", to=aor, headers=phone)
    assert kit.request("OPTIONS", aor)[-1].line == "200 480"


def test_request_is_sent_from_listener_of_binding(tmp_path):
    (tmp_path / "policy.py").write_text(POLICY)
    kit = PolicyKit(tmp_path / "policy.py", listeners=("192.0.2.100:5060", "192.0.2.100:5070"))
    contact = {"Contact": "<sip:bob@192.0.2.2:5060>"}
    aor = "sip:bob@example.com"
    kit.request("REGISTER", "sip:example.com", to=aor, headers=contact, source="192.0.2.2:5060", listener=1)
    (sent,) = kit.request("OPTIONS", aor)
    assert (str(sent), sent.listener) == ("192.0.2.2:5060 MESSAGE sip:bob@192.0.2.2:5060", 1)


def test_retransmitted_trigger_generates_identical_request(tmp_path):
    kit = harness(tmp_path)
    kit.register("sip:bob@example.com", "sip:bob@192.0.2.2:5060")
    options = """
        OPTIONS sip:bob@example.com SIP/2.0
        Via: SIP/2.0/UDP 192.0.2.1:5060;branch=z9hG4bKx
        From: <sip:alice@example.com>;tag=1
        To: <sip:bob@example.com>
        Call-ID: 1
        CSeq: 1 OPTIONS
        Max-Forwards: 70
        """
    (before,) = kit.receive(options)
    kit.world.start_worker()
    (after,) = kit.receive(options)
    assert before.data == after.data
    (other,) = kit.receive(options.replace("Call-ID: 1", "Call-ID: 2").replace("bKx", "bKy"))
    assert other.message.call_id != before.message.call_id


@pytest.mark.parametrize(("timeout", "fails_after_s"), [(5, 5), (40, 32)])
def test_timeout_yields_408_and_unregistered_user_480(tmp_path, timeout, fails_after_s):
    kit = harness(tmp_path, POLICY.replace("timeout=5", f"timeout={timeout}"))
    assert kit.request("OPTIONS", "sip:nobody@example.com")[-1].line == "200 480"
    (message,) = kit.request("OPTIONS", "sip:other@198.51.100.7")
    assert str(message) == "198.51.100.7:5060 MESSAGE sip:other@198.51.100.7"
    kit.answer(message, 100, "Trying")
    assert kit.advance(fails_after_s)[-1].line == "200 408"


def test_user_may_be_addressed_at_server_ip(tmp_path):
    kit = harness(tmp_path)
    kit.register("sip:bob@192.0.2.100", "sip:bob@192.0.2.2:5060")
    for uri in ("sip:bob@192.0.2.100", "sip:bob@192.0.2.100:5060"):
        (message,) = kit.request("OPTIONS", uri)
        assert str(message) == "192.0.2.2:5060 MESSAGE sip:bob@192.0.2.2:5060"
    (message,) = kit.request("OPTIONS", "sip:bob@192.0.2.100:7000")  # another server on that host
    assert str(message) == "192.0.2.100:7000 MESSAGE sip:bob@192.0.2.100:7000"


def test_periodic_task_can_send_requests(tmp_path):
    kit = harness(
        tmp_path,
        """
import sipherd

@sipherd.every(60)
async def refresh(server):
    server.send_request("NOTIFY", "sip:bob@example.com", headers={"Event": "check-sync"})

@sipherd.on_every_request
async def route(request):
    request.reply(404)
""",
    )
    kit.register("sip:bob@example.com", "sip:bob@192.0.2.2:5060")
    (first,) = kit.advance(1)
    assert first.header("Event") == "check-sync"
    assert first.message.from_addr.uri == b"sip:example.com"
    assert first.header("Content-Type") is None
    assert first.header("Contact") == "<sip:192.0.2.100:5060>"
    kit.answer(first, 200)
    (second,) = kit.advance(60)
    assert first.message.call_id != second.message.call_id


@pytest.mark.parametrize(
    ("arguments", "status"),
    [
        ("'MESSAGE', 'sip:a@example.com', headers='Subject: x'", 500),
        ("'MESSAGE', 'sip:a@example.com', headers={'X': '1\\r\\nSubject: x'}", 500),
        ("'MESSAGE', 'sip:a@example.com', headers={'X': '1', 'to': 'x'}", 500),
        (f"'MESSAGE', 'sip:a@a', headers={{'X': '1'}}, body='x' * {MAX_POLICY_GENERATED_REQUEST_BYTES - 5}", 500),
        (f"'MESSAGE', 'sip:a@a', headers={{'X': '1'}}, body='x' * {MAX_POLICY_GENERATED_REQUEST_BYTES - 6}", 299),
        ("'MESSAGE', 'sip:a@example.com', from_uri='tel:1'", 400),
        ("'MESSAGE', 'sip:a@b>\\r\\nX: y'", 500),
        ("'MESSAGE', 'sip:a@b;x=y z'", 500),
        ("'MESSAGE', 'tel:1'", 400),
    ],
)
def test_invalid_send_request_arguments_are_rejected(tmp_path, arguments, status):
    kit = harness(tmp_path, f"{EVERY_REQUEST}    request.send_request({arguments})\n    request.reply(299)\n")
    (response,) = kit.request("OPTIONS", "sip:bob@example.com")
    assert response.message.status == status


def test_dialog_methods_and_core_headers_are_rejected():
    for method in ("INVITE", "ACK", "CANCEL", "BYE", "PRACK", "UPDATE", "message", "INFO x"):
        with pytest.raises(ValueError, match=f"a policy cannot originate {method} requests"):
            validate_request_spec(OutgoingRequestParameters(method, b"sip:a@b", b"sip:c@d", b"", b""))
    names = "Via v From f To t Call-ID i CSeq Max-Forwards Route Record-Route l"
    for name in (*names.split(), "content-length"):
        lines = f"X: 1\r\n{name}: x\r\n".encode()
        with pytest.raises(ValueError, match=f"{name}: is generated by the server and cannot be set"):
            validate_request_spec(OutgoingRequestParameters("MESSAGE", b"sip:a@b", b"sip:c@d", lines, b""))


def test_request_follows_path_of_binding(tmp_path):
    kit = harness(tmp_path)
    path = "<sip:192.0.2.70;lr>, <sip:192.0.2.71;lr>"
    kit.register("sip:bob@example.com", "sip:bob@10.0.0.7:5060", path=path)
    (sent,) = kit.request("OPTIONS", "sip:bob@example.com")
    assert str(sent) == "192.0.2.70:5060 MESSAGE sip:bob@10.0.0.7:5060"
    assert sent.header("Route") == path


def test_full_worker_fails_generated_request_with_503(tmp_path):
    world, results = World(tmp_path, transaction_capacity=2), []
    phone = ScriptedPhone("alice", address("192.0.2.1:5060"))
    world.deliver(phone.request("MESSAGE", "sip:bob@192.0.2.2"), phone.at)
    world.layer.capacity = 1  # the relayed MESSAGE then fills the reserve too
    assert world.layer.is_full()
    client_request = UacRequest(world.worker, "OPTIONS", b"x", lambda *parts: b"", results.append)
    before = world.count("sipherd:transactions_refused")
    client_request.send_to(b"sip:192.0.2.9", b"")
    assert (results, world.collect_sent_messages()) == ([503], [])
    assert world.count("sipherd:transactions_refused") == before + 1


def test_two_simultaneous_periodic_tasks_use_distinct_call_ids(tmp_path):
    work = "@sipherd.every(60)\nasync def {}(server):\n    server.send_request('OPTIONS', 'sip:192.0.2.8')\n"
    kit = harness(tmp_path, f"{work.format('one')}{work.format('two')}{EVERY_REQUEST}    pass")
    assert len({datagram.message.call_id for datagram in kit.advance(1)}) == 2
