"""The rules for caller IDs, mailboxes and loops hold for each branch of a call in which a mobile rings too."""

from __future__ import annotations

import pytest

from tests.access.calls import list_callers
from tests.access.minimal_site import DESK, OTHER_DESK, MinimalSite, Party
from tests.support.features.toll_fraud_agents import LANDLINE, PASSWORD, values

POLICY = f"""
import sipherd

@sipherd.on_request("REGISTER")
async def register(request):
    request.save()

@sipherd.on_request("INVITE")
async def call(request):
    if callee := await request.find_user(request.uri.user):
        request.change_uri(host=callee.domain)
        mobile = request.forward_target("{LANDLINE}", by=callee)
        if not (await request.relay([*await request.lookup_number(), mobile], timeout=20)).ok:
            await request.relay_to("voicemail")
    else:
        await request.relay_to("carriers")
"""
OUTSIDE = "+4940111111"
ANONYMOUS = "sip:anonymous@anonymous.invalid"


@pytest.fixture
def site(tmp_path):
    site = MinimalSite(tmp_path / "site", POLICY)
    site.desk.status = 180
    assert site.desk.register() == 200
    yield site
    assert site.kit.count("sipherd:policy_errors") == 0, site.kit.log


def read_diversions(agent):
    return [value.partition(";counter")[0] for value in values(agent.requests("INVITE")[-1], "Diversion")]


@pytest.mark.parametrize(
    ("caller", "privacy", "at_phone", "at_carrier"),
    [
        ("spare", "none", {OUTSIDE}, {OUTSIDE}),
        ("spare", "id", {"anonymous"}, {"anonymous", OUTSIDE}),
        ("stranger", "none", {"unavailable"}, {DESK}),
        ("other_desk", "none", {OTHER_DESK}, {OTHER_DESK}),
        ("other_desk", "id", {"anonymous"}, {"anonymous", OTHER_DESK}),
        ("colleague", "none", {"101"}, {"+4930555301"}),
        ("colleague", "id", {"anonymous"}, {"anonymous", "+4930555301"}),
    ],
)
def test_each_branch_has_its_own_caller_id(site, caller, privacy, at_phone, at_carrier):
    site.kit.users.passwords["101@example.com"] = PASSWORD
    site.kit.users.aliases["sip:+4930555301@example.com"] = "sip:101@example.com"
    site.colleague = Party(site, "198.51.100.6", "101", "example.com")
    assert getattr(site, caller).dial(f"sip:{DESK}@example.net", f"Privacy: {privacy}").status == 200
    assert (list_callers(site.desk), list_callers(site.carrier)) == (at_phone, at_carrier)
    assert read_diversions(site.desk) == []
    assert read_diversions(site.carrier) == [f"<sip:{DESK}@example.com>;reason=follow-me"]
    assert site.billed(LANDLINE) == ["100@example.com"]


@pytest.mark.parametrize(("phone", "mobile", "reason"), [(180, 486, "no-answer"), (486, 180, "user-busy")])
def test_voicemail_gets_the_mailbox_with_the_reason_of_the_phone(site, phone, mobile, reason):
    site.desk.status, site.carrier.status = phone, mobile
    site.spare.dial(DESK)
    site.wait(21)
    assert read_diversions(site.voicemail) == [f"<{site.desk.aor}>;reason={reason}"]


@pytest.mark.parametrize(("caller", "rounds"), [(f"sip:{OUTSIDE}@carrier.example", 5), (ANONYMOUS, 10)])
def test_mobile_that_forwards_back_without_diversion_ends_its_loop(site, caller, rounds):
    def call_again(call, _):
        site.carrier.send_180_ringing(call)
        site.carrier.calls.append(call)
        if len(site.carrier.calls) < 20:
            site.spare.dial(DESK, caller=caller)

    site.carrier.on_incoming_call = call_again
    site.spare.dial(DESK, caller=caller)
    assert len(site.carrier.calls) == rounds


@pytest.mark.parametrize(("caller", "status"), [("sip:+49401111{}@carrier.example", 180), (ANONYMOUS, 200)])
def test_mobile_rings_for_every_honest_caller(site, caller, status):
    site.carrier.status = status
    for index in range(15):
        site.spare.dial(DESK, caller=caller.format(index))
    assert len(site.carrier.calls) == 15
