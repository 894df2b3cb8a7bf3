"""The helper functions that are emitted into a converted policy."""

from __future__ import annotations

from types import SimpleNamespace
from typing import Any

import pytest

from tests.support.convert.conversion import convert_text
from workers.convert.policy import HELPERS, IMPORTS
from workers.policy_kit import PolicyKit

ANSWER = SimpleNamespace(rows=[{"a": b"1", "b": None}, {"a": b"3", "b": 4}])


@pytest.fixture(scope="module")
def names() -> dict[str, Any]:
    found: dict[str, Any] = {"answer": ANSWER}
    head = ["from __future__ import annotations", *IMPORTS.values()]
    exec("\n".join([*head, *HELPERS.values()]), found)
    return found


@pytest.mark.parametrize(
    ("asked", "answer"),
    [
        ("number_of(-3)", -3),
        ("number_of(b' +12 ')", 12),
        ("number_of(b'-1')", -1),
        ("number_of(b'1x')", 0),
        ("number_of(None)", 0),
        ("quotient(-7, 2)", -3),
        ("quotient(7, -2)", -3),
        ("quotient(-7, -2)", 3),
        ("quotient(7, 2)", 3),
        ("quotient(7, 0)", 0),
        ("remainder(-7, 3)", -1),
        ("remainder(7, -3)", 1),
        ("remainder(7, 0)", 0),
        ("cell_of(answer, 0, 0)", b"1"),
        ("cell_of(answer, 0, 1)", b""),
        ("cell_of(answer, 1, 1)", 4),
        ("cell_of(answer, 2, 0)", b""),
        ("""field_of(b'{"a": {"b": 5}}', "a.b")""", b"5"),
        ("""field_of(b'{"a": {"b": 5}}', "a")""", b'{"b": 5}'),
        ("""field_of(b'{"a": [1]}', "a")""", b"[1]"),
        ("""field_of(b'{"a": [1]}', "a.b")""", b""),
        ("""field_of(b'{"a": 0}', "b")""", b""),
        ("""field_of(b'{', "b")""", b""),
        ("part_of(b'sip:a@b:5', 'user')", b"a"),
        ("part_of(b'sip:a@b:5', 'port')", 5),
        ("part_of(b'a@b', 'port')", 0),
        ("part_of(b'a@b', 'user')", b""),
        ("""address_in(b'"A, B" <sip:a@b>;x=y, <sip:c@d>')""", b"sip:a@b"),
        ("""address_in(b'"A, B" <sip:a@b>;x=y', "display")""", b"A, B"),
        ("address_in(b'')", b""),
        ("is_within(b'10.1.2.3', '192.168.0.0/16', '10.1.2.0/8')", True),
        ("is_within(b'11.1.2.3', '192.168.0.0/16', '10.1.2.0/8')", False),
        ("is_within(b'[::1]', '::/0')", True),
        ("is_within(b'a.b', '0.0.0.0/0')", False),
        ("param_of(b'a=1; b = 2 ;c', 'b')", b"2"),
        ("param_of(b'a=1&b=2', 'b', '&')", b"2"),
        ("param_of(b'a=1;b=2', 'c')", b""),
        ("text_of(5)", b"5"),
        ("text_of(b'a')", b"a"),
        ("text_of(None)", b""),
    ],
)
def test_helper_functions_return_the_expected_values(names, asked, answer):
    assert eval(asked, names) == answer


SCRIPT = """
modparam("dialog", "db_mode", 0)
route {
    if (has_totag()) { loose_route(); t_relay(); exit; }
    create_dialog();
    append_hf("X-A: $au $ct.fields(uri) $hdr(X-None)$hdr(X-One)\\r\\n");
    $dlg_var(a) = "kept";
    append_hf("X-B: $dlg_var(a) $dlg_var(b)\\r\\n");
    if ($rU == "1") { $du = "sip:192.0.2.7:5070"; }
    if ($rU == "2") { $ru = "sip:5@192.0.2.8:5071"; strip(1); prefix("77"); $rp = 5072; }
    if ($rU == "3") { lookup("location"); $rU = "6"; }
    if ($rU == "4") { lookup("location"); sethostport("192.0.2.9"); $du = "sip:192.0.2.7:5071"; }
    append_hf("X-C: $ru\\r\\n");
    t_relay();
}
"""


@pytest.mark.parametrize(
    ("number", "place", "uri"),
    [
        ("1", "192.0.2.7:5070", "sip:1@127.0.0.1"),
        ("2", "192.0.2.8:5072", "sip:77@192.0.2.8:5072"),
        ("3", "192.0.2.2:5060", "sip:6@192.0.2.2:5060"),
        ("4", "192.0.2.7:5071", "sip:x@192.0.2.9"),
    ],
)
def test_pseudo_variables_reflect_the_request(tmp_path, number, place, uri):
    convert_text(tmp_path, SCRIPT)
    kit = PolicyKit(settings=tmp_path / "sipherd.toml")
    kit.register(f"sip:{max(number, '3')}@127.0.0.1", "sip:x@192.0.2.2:5060")
    shown = "Authorization" if number == "1" else "Proxy-Authorization"
    lines = {shown: 'Digest username="bob"', "X-One": "one"}
    *_, sent = kit.request("INVITE", f"sip:{number}@127.0.0.1", headers=lines)
    assert (sent.to.hostport.decode(), sent.message.request_uri.decode()) == (place, uri)
    said = [sent.message.named(name)[0].decode() for name in ("X-A", "X-B", "X-C")]
    assert said == ["bob sip:alice@192.0.2.1:5060 one", "kept", uri]
