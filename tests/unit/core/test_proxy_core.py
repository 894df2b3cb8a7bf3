"""Tests for the proxy core: internal errors, non-SIP input and stateless handling."""

from __future__ import annotations

from pathlib import Path
from typing import Any

import pytest

from loadtests.phones.scripted_phone import ScriptedPhone
from proxy.constants import FIRST_STREAM_LISTENER_ID, LISTENER_ID_FOR_IPC_MESSAGES, TCP
from proxy.limits.bounds import MAX_SPIRALS
from proxy.limits.counters import SHM_COLUMN_BY_COUNTER_NAME
from proxy.sip.address import address_with_transport
from proxy.sip.header_ids import RECORD_ROUTE
from proxy.sip.patching import build_response
from sipherd.testing.policy_kit import PolicyKit
from tests.support.calls.bench import CALLER, register_target, request, with_policy, world
from tests.support.calls.world import World, address

ROOT = Path(__file__).parents[3]


def broken(*_: Any) -> None:
    raise ZeroDivisionError("the resolver is broken")


def raise_deeply_nested(*_: Any, calls: int = 30) -> None:
    """Raise an exception whose traceback is longer than a log line."""
    (lambda: raise_deeply_nested(calls=calls - 1) if calls else broken())()


def test_exception_in_one_datagram_does_not_crash_worker(tmp_path):
    node = world(tmp_path, *LISTENERS)
    node.worker.next_hop_resolver = raise_deeply_nested
    after = request("OPTIONS", uri="sip:example.com")
    cookie = node.worker.branch_and_route_signer.sign_record_route(after.call_id, after.from_tag).decode()
    route = f"Route: <sip:192.0.2.100:5060;lr;k={cookie}>"
    crashing = [
        request(method, uri="sip:bob@pc.example.org", headers=route, to_tag="b").data for method in ("ACK", "CANCEL")
    ]
    node.core.receive_batch([(1, CALLER.sockaddr, 0, data) for data in (*crashing, after.data)])
    responses = [(datagram.message.status, datagram.listener) for datagram in node.collect_sent_messages()]
    assert responses == [(500, 1), (200, 1)], "an ACK gets no response"
    assert [node.count(name) for name in ("sipherd:internal_errors", "sl:5xx_replies")] == [2, 1]
    level, event, fields = node.log.events[0]
    assert (level, event) == ("error", "internal error")
    assert fields["message"] == b"ACK sip:bob@pc.example.org SIP/2.0"
    assert fields["error"] == repr(ZeroDivisionError("the resolver is broken"))
    assert "in broken" in str(fields["trace"])


@pytest.mark.parametrize(("method", "did", "routes"), [("NOTIFY", "", 1), ("INFO", "", 0), ("NOTIFY", "7.1", 0)])
@pytest.mark.parametrize("more", ["", ", <sip:192.0.2.9;lr>"])
def test_notify_outside_call_is_record_routed(tmp_path, method, did, routes, more):
    """A NOTIFY may create the subscriber's dialog (RFC 6665 §4.3), unless it is part of a call."""
    node = world(tmp_path)
    message = request(method)
    names = message.call_id, message.from_tag, did.encode()
    cookie = node.worker.branch_and_route_signer.sign_record_route(*names).decode()
    route = f"Route: <sip:192.0.2.100:5060;lr{did and ';did=' + did};k={cookie}>{more}"
    sent = node.deliver(request(method, headers=route, to_tag="b").data, CALLER)
    assert len(sent[-1].message.values(RECORD_ROUTE)) == routes


def test_stun_binding_request_is_handled_on_sip_port(tmp_path):
    node = world(tmp_path, *LISTENERS)
    ask = b"\x00\x01\x00\x00\x21\x12\xa4\x42" + b"transaction!"
    node.core.receive(ask, CALLER, 1)
    ((data, to, listener, transaction),) = node.layer.outbox
    assert data.startswith(b"\x01\x01")
    assert b"transaction!" in data
    assert (to, listener, transaction) == (CALLER, 1, None)
    assert node.count("sipherd:stun") == 1


LISTENERS = ("192.0.2.100:5060", "192.0.2.100:5070")
REJECTION_COUNTERS = {"sl:4xx_replies", "sl:sent_replies"}
PARSE_ERROR_COUNTERS = {"core:bad_msg_hdr", "sipherd:dropped_malformed"}


@pytest.mark.parametrize(
    ("data", "response", "counted"),
    [
        (b"", b"", {"sipherd:keepalives"}),
        (b"\r\n\r\n", b"", {"sipherd:keepalives"}),
        (b"\0\0\0\0", b"", {"sipherd:keepalives"}),
        (b"\0\x11\0\0\x21\x12\xa4\x42transaction!", b"", {"sipherd:stun"}),
        (
            request().data.replace(b"CSeq: 1", b"CSeq: one"),
            b"SIP/2.0 400 CSeq: ",
            REJECTION_COUNTERS | {"core:bad_msg_hdr", "core:err_requests", "sl:sent_err_replies"},
        ),
        (request("ACK").data.replace(b"CSeq: 1", b"CSeq: one"), b"", PARSE_ERROR_COUNTERS),
        (b"GET / HTTP/1.1\r\nHost: a\r\n\r\n", b"", PARSE_ERROR_COUNTERS | {"core:bad_URIs_rcvd"}),
        (b"SIP/2.0 200 OK\r\nCSeq: x\r\n\r\n", b"", PARSE_ERROR_COUNTERS | {"core:err_replies"}),
        (
            request("OPTIONS", uri="sip:a@b@example.com").data,
            b"SIP/2.0 400 ",
            REJECTION_COUNTERS | {"core:rcv_requests", "core:bad_URIs_rcvd", "sipherd:refusals_request"},
        ),
    ],
)
def test_non_sip_input_is_rejected_or_dropped_and_counted(tmp_path, data, response, counted):
    node = world(tmp_path, *LISTENERS)
    # the sender listens on the port in its Via
    sent = node.deliver(data, address("192.0.2.1:40001"), 1)
    output = [(datagram.to, datagram.listener, datagram.data[: len(response)]) for datagram in sent]
    assert output == [(CALLER, 1, response)] * bool(response)
    assert {name: n for name in SHM_COLUMN_BY_COUNTER_NAME if (n := node.count(name))} == dict.fromkeys(counted, 1)
    logged = [(event, fields["source"], [*fields]) for _, event, fields in node.log.events]
    malformed = ("malformed message", b"192.0.2.1:40001", ["source", "error"])
    assert logged == [malformed] * ("core:bad_msg_hdr" in counted)


def test_register_with_locked_aor_is_dropped_until_retransmitted(tmp_path):
    node, phone = world(tmp_path), ScriptedPhone("alice", CALLER)
    table = node.location
    text = phone.register()
    table.lock_stripe(table.hash_key(b"alice@example.com") & table.lock_stripe_mask)
    assert node.deliver(text, CALLER) == []
    table.arena.unlock(table.stripe_lock_offset(table.hash_key(b"alice@example.com")))
    assert [datagram.message.status for datagram in node.deliver(text, CALLER)] == [200]
    assert node.count("sipherd:internal_errors") == 0


def test_stateless_ack_splits_max_breadth_between_contacts(tmp_path):
    """Contacts that point at each other would otherwise amplify the ACK (RFC 5393 §5.3)."""
    node = world(tmp_path)
    for host in ("192.0.2.7", "192.0.2.8"):
        register_target(node, f"sip:bob@{host}:5060")
    node.collect_sent_messages()
    sent = node.deliver(request("ACK", uri="sip:bob@example.com").data, CALLER)
    assert [datagram.header("Max-Breadth") for datagram in sent] == ["30", "30"]
    our_vias = [f"192.0.2.100;branch=z9hG4bK{number}" for number in range(MAX_SPIRALS + 1)]
    spiralling = request("ACK", uri="sip:bob@example.com", vias=("192.0.2.1;branch=z9hG4bKb", *our_vias))
    assert node.deliver(spiralling.data, CALLER) == []


@pytest.mark.parametrize(("host", "expected"), [("203.0.113.9", "CANCEL"), ("203.0.113.8", "481")])
def test_stateless_cancel_is_forwarded_only_from_registered_address(tmp_path, host, expected):
    node, at = world(tmp_path), address("203.0.113.9:40001")
    node.deliver(ScriptedPhone("alice", at).register(contact="<sip:alice@10.0.0.7:5060>"), at)
    cancel = request("CANCEL", uri="sip:eve@198.51.100.9").data
    (sent,) = node.deliver(cancel, address(f"{host}:40002"))
    assert sent.line.startswith(expected)


@pytest.mark.parametrize("method", ["ACK", "CANCEL"])
def test_stateless_ack_and_cancel_are_anonymised_if_policy_changes_from(tmp_path, method):
    node = world(tmp_path)
    register_target(node, "sip:bob@192.0.2.2:5060")
    node.core.policy_rewrites_caller_id = True
    (sent,) = node.deliver(request(method, uri="sip:bob@example.com").data, CALLER)
    assert sent.header("From") == '"Anonymous" <sip:anonymous@anonymous.invalid>;tag=a'


def test_cancel_with_malformed_header_gets_400(tmp_path):
    node = world(tmp_path)
    register_target(node, "sip:bob@192.0.2.2:5060")
    cancel = request("CANCEL", uri="sip:bob@example.com", headers="Max-Breadth: many")
    assert [datagram.message.status for datagram in node.deliver(cancel.data, CALLER)] == [400]


def test_response_after_crash_returns_over_connection_of_request(tmp_path):
    node = World(tmp_path, streams=("tcp:192.0.2.100:5060",))
    caller = address_with_transport(CALLER, TCP, 7)
    *_, invite = node.deliver(request().data, caller, FIRST_STREAM_LISTENER_ID)
    node.start_worker()
    (response,) = node.deliver(build_response(invite.message, 200, b"OK", b"b"), invite.to)
    assert (response.to, response.listener, response.line) == (caller, FIRST_STREAM_LISTENER_ID, "200 OK")


def test_batch_handles_responses_first_and_loses_nothing(tmp_path):
    node = world(tmp_path)
    register_target(node, "sip:bob@192.0.2.2:5060")
    node.deliver(request("INVITE", uri="sip:bob@example.com").data, CALLER)
    invite = node.worker.transaction_layer.client_transactions.list_by_method("INVITE")[0].datagram
    vias = [line for line in invite.split(b"\r\n") if line.startswith(b"Via")]
    head = [b"SIP/2.0 180 Ringing", *vias, b"From: <sip:alice@example.com>;tag=a"]
    head += [b"To: <sip:bob@example.com>;tag=b", b"Call-ID: c1", b"CSeq: 1 INVITE", b"", b""]
    options = request("OPTIONS", uri="sip:example.com").data
    broken = options.replace(b"CSeq: 1", b"CSeq: one")
    datagrams = [(CALLER, options), (CALLER, broken), (address("192.0.2.2:5060"), b"\r\n".join(head))]
    datagrams += [(CALLER, options)] * 40  # more than are parsed at once
    node.core.receive_batch([(0, source.sockaddr, 0, data) for source, data in datagrams])
    responses = [b"180", b"200", b"400", *[b"200"] * 40]
    assert [datagram.data[8:11] for datagram in node.collect_sent_messages()] == responses


def test_counters_of_a_complete_call(tmp_path):
    """The caller first dials an unknown user, and later retransmits an INVITE."""
    kit = PolicyKit(ROOT / "conf" / "routing.py", profiles=[])
    kit.register("sip:bob@example.com", "sip:bob@192.0.2.2:5060")
    kit.request("INVITE", "sip:nobody@example.com")
    invite = request(uri="sip:bob@example.com", headers="Contact: <sip:alice@192.0.2.1>").data
    _, forwarded = kit.receive(invite)
    kit.receive(invite)
    kit.answer(forwarded, 180)
    (response,) = kit.answer(forwarded, 200)
    kit.follow_up(response, "ACK")
    (bye,) = kit.follow_up(response, "BYE")
    kit.answer(bye, 200)
    assert {name: n for name in SHM_COLUMN_BY_COUNTER_NAME if (n := kit.world.count(name))} == {
        "core:rcv_requests": 6,
        "core:fwd_requests": 3,
        "core:rcv_replies": 3,
        "core:fwd_replies": 3,
        "sl:received_ACKs": 1,
        "sl:sent_replies": 1,
        "sl:4xx_replies": 1,
        "tm:UAS_transactions": 2,
        "tm:UAC_transactions": 2,
        "tm:received_replies": 3,
        "tm:relayed_replies": 3,
        "dialog:processed_dialogs": 1,
        "sipherd:answered_dialogs": 1,
        "sipherd:refusals_no_phone": 1,
        "sipherd:retransmissions_absorbed": 1,
        "sipherd:stateless_requests": 1,
    }


@pytest.mark.parametrize("status", [200, 404])
def test_only_200_to_options_includes_allow(tmp_path, status):
    (response,) = with_policy(tmp_path, f"request.reply({status})").request("OPTIONS", "sip:a.test")
    assert (response.header("Allow") is not None) == (status == 200)


def test_wall_clock_seconds_are_rounded_down(tmp_path):
    worker = world(tmp_path).worker
    worker.set_time(1.0, 7_999)
    assert (worker.wall, worker.wall_ms) == (7, 7_999)


def test_internal_message_reaches_its_handler_intact(tmp_path):
    node, received = world(tmp_path), []
    node.worker.internal_message_handlers[7] = received.append
    datagrams = b"\7" + b"x" * 60_000, b"\x08of a later version", b""
    node.core.receive_batch([(LISTENER_ID_FOR_IPC_MESSAGES, b"", 0, datagram) for datagram in datagrams])
    assert (received, node.log.events) == ([datagrams[0][1:]], [])
