"""Whom a REFER means, and whom the new party sees."""

import pytest

from proxy.dialog.decoded import DialogRecord, Leg
from proxy.dialog.joint import End
from proxy.registrar.domains import Domains
from proxy.routing.joints.referral import Wish, moved_name, wish_in
from proxy.sip.message import Message, parse
from tests.unit.routing.bench import request

CALL = "?replaces=y%3Bto-tag%3D1%3Bfrom-tag%3D2"


def refer(*targets: str, to: bytes = b"<sip:bob@example.com>") -> Message:
    """A REFER of alice, whose phone is at 192.0.2.1."""
    lines = ["Contact: <sip:alice@192.0.2.1:5062>", *(f"Refer-To: {each}" for each in targets)]
    made = request("REFER", headers="|".join(lines), to_tag="b")
    return parse(made.data.replace(b"<sip:bob@example.com>", to))


@pytest.mark.parametrize(
    ("targets", "wish"),
    [
        (["<sip:carol@else.example>"], Wish(b"sip:carol@else.example")),
        (
            ["<sip:carol@else.example;user=phone;Method=INVITE>"],
            Wish(b"sip:carol@else.example;user=phone"),
        ),
        (["<sip:123@192.0.2.1:5062>"], Wish(b"sip:123@example.com")),
        (["tel:123"], Wish(b"sip:123@example.com")),
        ([f"<sip:123@192.0.2.1{CALL}>"], Wish(b"sip:123@example.com", b"y;to-tag=1;from-tag=2")),
        (
            [f"<sip:carol@else.example{CALL}>"],
            Wish(b"sip:carol@else.example", b"y;to-tag=1;from-tag=2"),
        ),
        (
            ["<sip:carol@else.example?X=1&Replaces=%3c1%25%3e%40%5B%3A%3A1%5D%3B%20to-tag%3D1&Y>"],
            Wish(b"sip:carol@else.example", b"<1%>@[::1]; to-tag=1"),
        ),
        ([f"<sip:carol@else.example{CALL}%0D%0ASubject%3A%20more>"], None),
        (["<sip:carol@else.example;method=BYE>"], None),
        (["mailto:carol@else.example"], None),
        ([], None),
    ],
)
def test_who_is_to_be_called(targets, wish):
    """Phones put their own host behind a number, which means ours; those of others mean theirs."""
    assert wish_in(refer(*targets), Domains([b"example.com"])) == wish
    uri = targets[0].strip("<>").partition("?")[0].encode() if wish else b""
    if uri.startswith(b"tel:") or b"192.0.2.1" in uri:
        assert wish_in(refer(*targets), Domains([b"other.example"])) == wish._replace(uri=uri)


@pytest.mark.parametrize(
    ("is_caller", "to", "name"),
    [
        (False, b'"Bob" <sip:bob@example.com>', b'"Bob" <sip:bob@example.com>'),
        (False, b'"Me" <sip:other@example.com>', b"<sip:bob@example.com>"),
        (True, b'"Alice" <sip:alice@example.com>', b"<sip:anonymous@example.com>"),
    ],
)
def test_as_whom_the_new_party_sees_him(is_caller, to, name):
    """As who has transferred him, and by no name that belongs to another."""
    record = DialogRecord(b"x\0a", from_uri=b"sip:alice@example.com", to_uri=b"sip:bob@example.com")
    record.mangled_from_uri = b"sip:anonymous@example.com"
    record.callees = [Leg(b"b")]
    assert moved_name(refer(to=to), record, End(record.key, b"", b"b", is_caller)) == name
