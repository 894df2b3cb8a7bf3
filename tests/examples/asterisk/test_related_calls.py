"""Transfers and pickups that a PBX performs: the calls meet on one PBX, under the identifiers that it knows."""

from urllib.parse import quote, unquote

import pytest

from tests.examples.asterisk.set_ups import PBX1, PBX2, UNTRACKED, establish, host_of, make_kit, phone_of, send

HIDING = ["pass", "request.hide_topology(call_id=True)", "request.b2bua()"]
CONTACT = "<sip:101-0x1@10.0.0.7:5062>"
LISTED = [("[gateways.pool]", '[gateways.pool]\norder = "listed"')]


def call(kit, is_outbound, pbx=PBX1):
    """Set up a call between phone 101 and a PBX, and return their legs."""
    if not is_outbound:
        kit.register("sip:101@example.com", CONTACT[1:-1], source=phone_of(101))
        return establish(kit, kit.request("INVITE", "sip:101@example.com", source=pbx)[-1], CONTACT)[::-1]
    kit.gateway("pbx1", enabled=pbx == PBX1)
    legs = establish(kit, send(kit, "101", "INVITE", "102"))
    kit.gateway("pbx1", enabled=True)
    return legs


def reference(leg, is_to_itself, header="Replaces"):
    names = ("local", "remote") if header == "Target-Dialog" else ("to", "from")
    tags = zip(names, leg.tags if is_to_itself else leg.tags[::-1], strict=True)
    return leg.dialog.call_id + "".join(f";{name}-tag={tag}" for name, tag in tags)


@pytest.mark.parametrize("changes", [[], UNTRACKED])
@pytest.mark.parametrize("is_outbound", [True, False])
@pytest.mark.parametrize("statement", HIDING[1:])
def test_refer_names_a_call_in_the_identifiers_of_the_pbx_that_has_it(tmp_path, statement, is_outbound, changes):
    kit = make_kit(tmp_path, "edge", statement, changes)
    first, _ = call(kit, False)
    for address in (PBX1, PBX2):
        phone, pbx = call(kit, is_outbound, address)
        refer_to = f"<{phone.dialog.target}?Replaces=%s&Require=replaces>"
        refer = first.send("REFER", f"Refer-To: {refer_to % quote(reference(phone, False))}\r\n")
        expected = reference(pbx, True) if address == PBX1 else reference(phone, False)
        assert unquote(refer.header("Refer-To")) == refer_to % expected


@pytest.mark.parametrize("is_outbound", [True, False])
@pytest.mark.parametrize("statement", HIDING)
def test_request_goes_to_the_pbx_of_the_call_that_it_names(tmp_path, statement, is_outbound):
    kit = make_kit(tmp_path, "pool", statement, LISTED)
    phone, pbx = call(kit, is_outbound, PBX2)
    kit.gateway("pbx2", enabled=False)
    for header in ("Replaces", "Join", "Target-Dialog"):
        invite = send(kit, "103", "INVITE", "101", **{header: reference(phone, False, header)})
        assert (host_of(invite), invite.header(header)) == (PBX2, reference(pbx, True, header))
    assert host_of(send(kit, "103", "INVITE", "101", Replaces="unknown;to-tag=1;from-tag=2")) == PBX1


@pytest.mark.parametrize("end", ["INVITE", "BYE"])
@pytest.mark.parametrize("is_outbound", [True, False])
def test_consultation_call_goes_to_the_pbx_of_the_held_call(tmp_path, is_outbound, end):
    kit = make_kit(tmp_path, "pool", changes=LISTED)
    phone, _ = call(kit, is_outbound, PBX2)
    kit.answer(phone.send("INVITE", f"Contact: {CONTACT}\r\n", "sendonly"), 200)
    assert [host_of(send(kit, user, "INVITE", "104", source=phone_of(101))) for user in ("101", "103")] == [PBX2, PBX1]
    kit.answer(phone.send(end, f"Contact: {CONTACT}\r\n", "sendrecv"), 200)
    assert host_of(send(kit, "101", "INVITE", "104")) == PBX1
