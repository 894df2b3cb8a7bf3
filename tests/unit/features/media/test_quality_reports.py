"""Tests that voice quality reports (vq-rtcpxr) of various phones reach the CDR."""

from __future__ import annotations

import pytest

from loadtests.phones.scripted_phone import ScriptedPhone
from proxy.dialog.billing.call_detail import build_cdr
from proxy.dialog.encoding.decoded import DialogRecord, decode_dialog_record
from proxy.dialog.encoding.layout import FLAG_CDR_WRITE_STARTED
from proxy.dialog.feature_state.topology_hiding import DIRECTION_TO_CALLER, TopologyHidingState
from proxy.features.media.anchoring import add_call_quality
from proxy.features.media.quality import add_packet_counts_of_previous_relays, decode_quality_stats, merge_quality_stats
from proxy.features.topology_hiding.b2bua_tags import encrypt_tag
from proxy.features.topology_hiding.call_ids import create_hiding_state, external_call_id
from tests.support.calls.world import World, address
from workers.settings.storage import DialogSettings

# Yealink and Polycom put a space after the colon; Snom and Grandstream do not.
SPACED = (
    "VQSessionReport: CallTerm\r\nCallID: {call}\r\nLocalMetrics:\r\n"
    "PacketLoss: NLR=2.5 JDR=0.0\r\nDelay: RTD=30 ESD=11 IAJ=7 MAJ=9\r\n"
    "QualityEst: MOSLQ=3.9 MOSCQ=3.8\r\nRemoteMetrics:\r\nPacketLoss: NLR=9.0\r\n"
    "DialogID: {call};to-tag={to};from-tag={of}\r\n"
)
DENSE = SPACED.replace(": ", ":").replace("QualityEst:MOSLQ=3.9 MOSCQ=3.8\r\n", "")
METRICS = {"lost_percent": 2.5, "jitter_ms": 7.0, "mos": 3.9}


class Call:
    """A completed call from Alice to Bob."""

    def __init__(self, directory) -> None:
        self.world = World(directory, dialogs=DialogSettings(enabled=True, capacity=100))
        self.alice = ScriptedPhone("alice", address("192.0.2.1:5060"))
        self.bob = ScriptedPhone("bob", address("192.0.2.2:5060"))
        self.send(self.bob, self.bob.register())
        self.send(self.alice, self.alice.request("INVITE", self.bob.aor))
        self.send(self.bob, self.bob.reply(200, "INVITE"))
        self.send(self.alice, self.alice.ack(self.alice.final_response()))
        self.send(self.alice, self.alice.in_dialog("BYE"))
        self.send(self.bob, self.bob.reply(200, "BYE"))

    def send(self, phone: ScriptedPhone, data: bytes) -> None:
        for datagram in self.world.deliver(data, phone.at):
            next(party for party in (self.alice, self.bob) if party.at == datagram.to).received.append(datagram.message)

    def report(self, phone: ScriptedPhone, text: str, **options: str) -> int:
        """PUBLISH a quality report from `phone` and return the response status."""
        invite = self.bob.last("INVITE")
        tags = {"of": invite.from_tag.decode(), "to": "bob", "call": invite.call_id.decode()}
        lines = "Event: vq-rtcpxr|Content-Type: application/vq-rtcpxr|Expires: 300"
        uri = "sip:collector@example.com"
        body = text.format(**tags)
        self.send(phone, phone.request("PUBLISH", uri, headers=lines, body=body, **options))
        return phone.received[-1].status

    @property
    def media(self) -> object:
        (row,) = self.world.dialog_table.scan(0, 10)[0]
        return build_cdr(decode_dialog_record(*row)).get("media")


@pytest.fixture
def call(tmp_path) -> Call:
    return Call(tmp_path)


def test_each_party_reports_quality_of_the_other(call):
    assert call.report(call.alice, SPACED) == 200
    answer = call.alice.received[-1]
    assert answer.named(b"Expires") == [b"300"]
    assert len(answer.named(b"SIP-ETag")) == 1
    assert call.media == {"callee": METRICS}
    assert call.report(call.bob, DENSE.replace("2.5", "0.0")) == 200
    metrics = {"lost_percent": 0.0, "jitter_ms": 7.0}
    assert call.media == {"callee": METRICS, "caller": metrics}


def test_report_does_not_change_cdr_already_written(call):
    """Neither a phone nor a media relay can change a CDR once it has been written."""

    def seal(record: DialogRecord) -> bool:
        record.flags |= FLAG_CDR_WRITE_STARTED
        return True

    ((key, _),) = call.world.dialog_table.scan(0, 10)[0]
    assert call.world.worker.dialog_tracker.get_dialog(key).update(seal)
    assert call.report(call.alice, SPACED) == 200
    assert not call.world.worker.dialog_tracker.get_dialog(key).update(add_call_quality, {"caller": {"packets": 1}})
    assert call.media is None


def test_report_with_swapped_tags_is_accepted(call):
    swapped = SPACED.replace("{to}", "{x}").replace("{of}", "{to}").replace("{x}", "{of}")
    assert call.report(call.bob, swapped) == 200
    assert call.media == {"caller": METRICS}


def test_metric_marked_unavailable_is_omitted(call):
    """RFC 3611 §4.7.5."""
    assert call.report(call.alice, SPACED.replace("MOSLQ=3.9", "MOSLQ=127")) == 200
    assert call.media == {"callee": {"lost_percent": 2.5, "jitter_ms": 7.0}}
    best = SPACED.replace("MOSLQ=3.9", "MOSLQ=5.0").replace("RemoteMetrics:\r\nPacketLoss: NLR", "X")
    assert call.report(call.alice, best) == 200
    assert call.media == {"callee": METRICS | {"mos": 5.0}}
    assert call.report(call.alice, SPACED.replace("MOSLQ=3.9", "MOSLQ=1.0")) == 200
    assert call.media == {"callee": METRICS | {"mos": 1.0}}


def test_reporter_is_matched_by_any_alias_of_its_domain(call):
    assert call.report(call.alice, SPACED, **{"from": "<sips:alice@192.0.2.100>;tag=1"}) == 200
    assert call.media == {"callee": METRICS}


def test_snom_report_with_to_tag_of_challenge_is_accepted(call):
    to = "<sip:collector@example.com>;tag=ours"
    assert call.report(call.alice, DENSE, to=to) == 200
    assert call.media == {"callee": {"lost_percent": 2.5, "jitter_ms": 7.0}}


@pytest.mark.parametrize(
    "text",
    [
        "",
        "VQSessionReport: CallTerm\r\n",
        SPACED.replace("{to}", "guessed"),
        SPACED.replace("LocalMetrics", "Metrics"),
        SPACED.replace("NLR=2.5", "NLR=").replace("IAJ=7", "IAJ=x").replace("MOSLQ=3.9", "MOSLQ=0"),
    ],
)
def test_empty_report_still_gets_200(call, text):
    assert call.report(call.alice, text) == 200
    assert call.media is None


def test_subscribe_to_reports_and_publish_of_other_events_get_489(call):
    for case in ("SUBSCRIBE vq-rtcpxr", "PUBLISH presence", "PUBLISH dialog"):
        method, event = case.split()
        sent = call.alice.request(method, call.alice.aor, headers=f"Event: {event}")
        call.send(call.alice, sent)
        assert call.alice.received[-1].status == 489


def test_report_may_use_topology_hidden_call_id(call):
    signer = call.world.worker.branch_and_route_signer
    masked = external_call_id(signer, create_hiding_state(signer, b"", b"th"), b"alice-1", b"tag")
    text = SPACED.replace("{call}", masked.decode())
    assert call.report(call.bob, text) == 200
    assert call.media == {"caller": METRICS}


def test_report_may_use_topology_hidden_tag(call):
    hiding = TopologyHidingState(b"tb", b"", b"<sip:192.0.2.100;lr;did=1>")
    own = call.bob.last("INVITE").from_tag
    hidden_tag = encrypt_tag(call.world.worker.branch_and_route_signer, hiding, DIRECTION_TO_CALLER, own)
    assert hidden_tag != own
    assert call.report(call.bob, SPACED.replace("{of}", hidden_tag.decode())) == 200
    assert call.media == {"caller": METRICS}


def test_phone_reports_are_merged_with_relay_statistics():
    stored = merge_quality_stats(b"", {"caller": {"packets": 9, "mos": 4.0}, "silent": ["callee"]})
    merged = decode_quality_stats(merge_quality_stats(stored, {"caller": {"mos": 3.9}, "callee": {"mos": 4.1}}))
    assert merged == {"caller": {"packets": 9, "mos": 3.9}, "callee": {"mos": 4.1}, "silent": ["callee"]}
    more = {"caller": {"packets": 1, "jitter_ms": 3}}
    assert add_packet_counts_of_previous_relays(stored, more) == {"caller": {"packets": 10, "jitter_ms": 3}}
    assert merge_quality_stats(b"a peer may say anything", {}) == b""
    assert add_packet_counts_of_previous_relays(b"a peer may say anything", more) == more
