"""Tests for parsing Refer-To, the identity shown to the transfer target, and target refresh."""

import pytest

from proxy.dialog.encoding.decoded import DialogRecord, LegRecord
from proxy.dialog.feature_state.bridge import CallPartyReference
from proxy.features.b2bua.refer import ReferTarget, parse_refer_to, transferee_name_addr
from proxy.features.uac.remote_target import update_remote_target
from proxy.registrar.domains import Domains
from proxy.sip.message import Message, parse
from tests.support.calls.bench import request
from tests.support.calls.dialog_views import view_of

CALL = "?replaces=y%3Bto-tag%3D1%3Bfrom-tag%3D2"


def refer(*targets: str, to: bytes = b"<sip:bob@example.com>") -> Message:
    """Build a REFER from alice, whose phone is at 192.0.2.1."""
    lines = ["Contact: <sip:alice@192.0.2.1:5062>", *(f"Refer-To: {target}" for target in targets)]
    message = request("REFER", headers="|".join(lines), to_tag="b")
    return parse(message.data.replace(b"<sip:bob@example.com>", to))


@pytest.mark.parametrize(
    ("targets", "expected"),
    [
        (["<sip:carol@else.example>"], ReferTarget(b"sip:carol@else.example")),
        (["<sip:carol@else.example;user=phone;Method=invite>"], ReferTarget(b"sip:carol@else.example;user=phone")),
        (["<sip:123@192.0.2.1:5062>"], ReferTarget(b"sip:123@example.com")),
        (["tel:123"], ReferTarget(b"sip:123@example.com")),
        (["<tel:1-2.3;phone-context=example.com>"], ReferTarget(b"sip:123@example.com")),
        ([f"<sip:123@192.0.2.1{CALL}>"], ReferTarget(b"sip:123@example.com", b"y;to-tag=1;from-tag=2")),
        ([f"<sip:carol@else.example{CALL}>"], ReferTarget(b"sip:carol@else.example", b"y;to-tag=1;from-tag=2")),
        (
            ["<sip:carol@else.example?X=1&Replaces=%3c1%25%3e%40%5B%3A%3A1%5D%3B%20to-tag%3D1&Y>"],
            ReferTarget(b"sip:carol@else.example", b"<1%>@[::1]; to-tag=1"),
        ),
        ([f"<sip:carol@else.example{CALL}%0D%0ASubject%3A%20more>"], None),
        (["<sip:carol@else.example;method=BYE>"], None),
        (["mailto:carol@else.example"], None),
        ([], None),
    ],
)
def test_transfer_target_is_parsed_from_refer_to(targets, expected):
    """A phone's own host in Refer-To stands for the local domain; other hosts are kept."""
    assert parse_refer_to(refer(*targets), Domains([b"example.com"])) == expected
    uri = targets[0].strip("<>").partition("?")[0].encode() if expected else b""
    if uri.startswith(b"tel:"):
        other = parse_refer_to(refer(*targets), Domains([b"other.example"]))
        assert other == ReferTarget(b"sip:123@other.example")
    elif b"192.0.2.1" in uri:
        assert parse_refer_to(refer(*targets), Domains([b"other.example"])) == expected._replace(uri=uri)


@pytest.mark.parametrize(
    ("is_caller", "to", "name"),
    [
        (False, b'"Bob" <sip:bob@example.com>', b'"Bob" <sip:bob@example.com>'),
        (False, b'"Me" <sip:other@example.com>', b"<sip:bob@example.com>"),
        (True, b'"Alice" <sip:alice@example.com>', b"<sip:anonymous@example.com>"),
    ],
)
def test_identity_of_transferee_shown_to_target(is_caller, to, name):
    """The target sees the identity that the transferor saw, never a name of another party."""
    record = DialogRecord(b"x\0a", from_uri=b"sip:alice@example.com", to_uri=b"sip:bob@example.com")
    record.mangled_from_uri = b"sip:anonymous@example.com"
    record.callees = [LegRecord(b"b")]
    assert transferee_name_addr(to, record, CallPartyReference(record.key, b"", b"b", is_caller)) == name


PUBLIC, PRIVATE, OTHER = b"sip:b@93.184.216.1", b"sip:b@10.0.0.1", b"sip:b@10.0.0.2"


@pytest.mark.parametrize(
    ("side", "contact", "is_followed"),
    [
        (LegRecord(b"b", contact=PRIVATE), PUBLIC, True),
        (LegRecord(b"b", contact=PRIVATE), OTHER, True),
        (LegRecord(b"b", contact=PUBLIC), PRIVATE, False),  # a policy may have fixed the first Contact
        (LegRecord(b"b", contact=PUBLIC, route_set=b"<sip:edge.example;lr>"), PRIVATE, True),
        (LegRecord(b"b", contact=PUBLIC), PUBLIC, False),
        (LegRecord(b"b", contact=PUBLIC), b"", False),
        (LegRecord(b"b", contact=PUBLIC), b"nonsense", False),
    ],
)
def test_remote_target_is_updated_only_to_reachable_contact(side, contact, is_followed):
    (party,) = view_of(DialogRecord(b"x\0a", callees=[side])).callees
    assert update_remote_target(party, contact) == is_followed
    assert party.contact == (contact if is_followed else side.contact)
