"""`request.forward()`: its arguments, its refusals, and a worker crash while the forwarded call rings."""

from __future__ import annotations

import pytest

from proxy.dialog.billing.call_detail import build_cdr
from sipherd.testing.policy_kit import PolicyKit
from tests.support.features.stir_shaken import CALLEE, CALLER, MOBILE, claims_of, identities, write_settings
from tests.support.features.takeover_node import BOB, NORTH, VOICEMAIL, Node, summary

OUTSIDER = "sip:carol@elsewhere.example"
POLICY = """
import pydantic
import sipherd

@sipherd.user_settings
class Service(pydantic.BaseModel):
    always: str = ""
    busy: str = ""
    no_answer: str = ""
    is_barred: bool = False

@sipherd.on_request("INVITE")
async def call(request):
    if callee := await request.find_user(request.uri.user):
        target = callee.settings.always
        if not target:
            result = await request.relay(request.lookup(), timeout=20)
            if result.ok:
                return
            target = callee.settings.no_answer if result.had_ringing else callee.settings.busy
        if target:
            request.log("forwarded", status=(await request.forward(target, by=callee)).status)
        if "X-No-Voicemail" not in request.headers:
            await request.relay_to("voicemail")
    elif user := await request.authorize():
        if user.settings.is_barred or not request.join_profile("caller", user.aor, limit=1):
            request.reply(403, "Barred")
        else:
            request.dialog.set_timeout(60)
            await request.relay_to("trunk", max_attempts=1)
"""


@pytest.fixture
def node(tmp_path) -> Node:
    node = Node(tmp_path, POLICY)
    node.users.passwords["bob"] = "secret"
    node.users.settings["bob"] = {"always": "+4940123"}
    return node


def charges(node: Node) -> tuple[str, list[str], int, list[int | None]]:
    """Return the forwarding user, the accounts whose limits count the call, its timeout, and each forward's failure."""
    cdr = build_cdr(node.record)
    accounts = [value for name, value in cdr["profiles"] if name == "caller"]
    return cdr["forwarded_by"], accounts, node.record.lifetime_s, [each.get("code") for each in cdr["forwards"]]


FORWARDED = ("bob@example.com", ["bob@example.com"], 60, [None])
FAILED = ("", [], 43_200, [486])


def results(kit: PolicyKit) -> list[int]:
    return [fields["status"] for _, event, fields in kit.world.log.events if event == "forwarded"]


@pytest.mark.parametrize(
    ("refuse", "status"),
    [
        (lambda node: node.users.suspended.add("bob"), 403),
        (lambda node: node.users.settings["bob"].update(is_barred=True), 403),
        (lambda node: node.users.settings["bob"].update(always="112"), 403),
        (lambda node: node.users.settings["bob"].update(always="1 1 2"), 403),
        (lambda node: node.users.settings["bob"].update(always="bob"), 480),
        (lambda node: [node.gateway(name, enabled=False) for name in ("north", "south")], 503),
    ],
)
def test_refusal_is_the_result_and_the_caller_gets_480(node, refuse, status):
    refuse(node)
    sent = node.request("INVITE", "sip:bob@example.com", caller=OUTSIDER, headers={"X-No-Voicemail": "1"})
    assert ([each.line for each in sent][-1:], results(node)) == (["480 Temporarily Unavailable"], [status])


def test_failed_query_in_the_forwarded_call_is_its_result(node):
    node.users.settings["bob"] = {"busy": "+4940123"}
    invite = node.dial("bob")
    node.users.away = True
    assert (summary(node.answer(invite, 486))[-1], results(node)) == (f"INVITE {VOICEMAIL}", [503])


def test_number_cannot_name_a_host_or_a_header(node):
    node.users.settings["bob"] = {"always": "+49@evil.example>\r\nX: y"}
    invite = node.dial("bob")
    assert (invite.to.host.decode(), invite.message.named(b"X")) == (NORTH, [])


@pytest.mark.parametrize(
    ("method", "steps", "error"),
    [
        ("INVITE", 'await request.forward("1", by="bob@example.com")', "TypeError"),
        ("INVITE", 'await request.forward("", by=user)', "ValueError"),
        ("INVITE", 'await request.forward("1", by=user, reason="a;b")', "ValueError"),
        ("MESSAGE", 'await request.forward("1", by=user)', "ValueError"),
        ("MESSAGE", 'request.forward_target("1", by=user)', "ValueError"),
        ("INVITE", 'request.forward("1", by=user); request.reply(486)', "await"),
    ],
)
def test_misuse_is_reported(tmp_path, method, steps, error):
    handler = f"async def call(request):\n    user = await request.find_user('bob')\n    {steps}\n"
    (tmp_path / "routing.py").write_text(f"import sipherd\n@sipherd.on_request()\n{handler}")
    kit = PolicyKit(tmp_path / "routing.py", users={"bob": "secret"}, profiles=[])
    assert "500" in summary(kit.request(method, "sip:bob@example.com", caller=OUTSIDER))
    assert error in kit.log[0]


def test_number_of_attempts_is_limited(tmp_path):
    steps = """
    if request.transferred_by:
        return request.reply(404)
    for number in range(22):
        request.log("forwarded", status=(await request.forward(str(number), by=await request.find_user("bob"))).status)
    """
    (tmp_path / "routing.py").write_text(f"import sipherd\n@sipherd.on_request()\nasync def call(request):{steps}")
    kit = PolicyKit(tmp_path / "routing.py", users={"bob": "secret"}, profiles=[])
    kit.request("INVITE", "sip:bob@example.com", caller=OUTSIDER)
    assert results(kit) == [404] * 20 + [480] * 2


def test_forwarded_call_is_anchored_and_gets_a_div_passport(tmp_path):
    steps = f"""
    if request.transferred_by:
        request.anchor_media()
        request.attest("C")
        await request.relay("sip:" + request.uri.user + "@192.0.2.50")
    else:
        await request.forward("+{MOBILE}", by=await request.find_user(request.uri.user))
    """
    (tmp_path / "policy.py").write_text(f"import sipherd\n@sipherd.on_request()\nasync def call(request):{steps}")
    settings = write_settings(tmp_path, '[media]\nrtpengine = ["192.0.2.200:2223"]\n')
    kit = PolicyKit(settings=settings, users={f"+{CALLEE}": "secret"}, profiles=[])
    offer = "v=0\r\no=- 1 1 IN IP4 192.0.2.1\r\ns=-\r\nc=IN IP4 192.0.2.1\r\nt=0 0\r\nm=audio 4000 RTP/AVP 0\r\n"
    headers, caller = {"Content-Type": "application/sdp"}, f"sip:+{CALLER}@carrier.example"
    sent = kit.request("INVITE", f"sip:+{CALLEE}@example.com", caller=caller, headers=headers, body=offer)
    invite = [*sent, *kit.advance(0.1)][-1]
    original, diversion = map(claims_of, identities(invite))
    assert (original["dest"], diversion["div"], diversion["dest"]) == (
        {"tn": [CALLEE]},
        {"tn": CALLEE},
        {"tn": [MOBILE]},
    )
    assert b"c=IN IP4 192.0.2.1\r\n" not in invite.message.body


CONDITIONS = ["always", "busy", "no_answer", "no_answer cancelled"]
CHANGES = {
    "none": {},
    "forwarding removed": {"always": "", "busy": "", "no_answer": ""},
    "other target": {"always": "+4940999"},
    "barred": {"is_barred": True},
}


def ring_forwarded(node: Node, condition: str):
    node.users.settings["bob"] = {condition.split()[0]: "+4940123"}
    invite = node.dial("bob")
    if condition == "busy":
        invite = node.answer(invite, 486)[-1]
    elif condition != "always":
        node.answer(phone := invite, 180)
        invite = node.advance(20.1)[-1]
        if condition == "no_answer cancelled":
            node.answer(phone, 487)
            node.answer(invite, 100)
    node.answer(invite, 180)
    assert charges(node) == FORWARDED
    return invite


@pytest.mark.parametrize("change", CHANGES)
@pytest.mark.parametrize("condition", CONDITIONS)
def test_ringing_forward_keeps_its_payer_across_a_crash(node, condition, change):
    invite = ring_forwarded(node, condition)
    node.users.settings["bob"].update(CHANGES[change])
    node.crash()
    assert "200" in summary(node.answer(invite, 200) + node.advance(0.2))
    assert charges(node) == FORWARDED


@pytest.mark.parametrize("crashes_first", [True, False])
@pytest.mark.parametrize("condition", CONDITIONS)
def test_failed_forward_is_undone_across_a_crash(node, condition, crashes_first):
    invite = ring_forwarded(node, condition)
    if crashes_first:
        node.crash()
    sent = node.answer(invite, 486) + node.advance(0.2)
    (voicemail,) = (each for each in sent if summary([each]) == [f"INVITE {VOICEMAIL}"])
    node.answer(voicemail, 180)
    if not crashes_first:
        node.crash()
    assert "200" in summary(node.answer(voicemail, 200) + node.advance(0.2))
    assert charges(node) == FAILED


def test_forwarding_that_is_set_while_the_phone_rings_does_not_change_the_payer_after_a_crash(node):
    node.users.settings["bob"] = {}
    invite = node.ring("bob")
    node.users.settings["bob"] = {"always": "+4940123"}
    node.crash()
    assert invite.to.host.decode() == BOB
    assert "200" in summary(node.answer(invite, 200) + node.advance(0.2))
    cdr = build_cdr(node.record)
    assert (cdr["forwarded_by"], cdr["profiles"], cdr.get("forwards"), cdr["number"]) == ("", [], None, "")
