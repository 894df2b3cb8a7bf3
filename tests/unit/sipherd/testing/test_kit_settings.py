"""Tests that a `PolicyKit` built from a configuration file behaves like the real server."""

from __future__ import annotations

import json
from pathlib import Path

import pytest

from proxy.errors import SipherdError
from proxy.features.auth.address_groups import AddressGroups
from proxy.features.lookups.http_lookup import PUSH_NOTIFICATION_URL_MARKER
from proxy.features.media.anchoring import MediaAnchor
from proxy.features.recording.recorder_set import SetsWithoutReinviteChecks
from proxy.features.uac.credentials import PartyCredentials
from proxy.sip.address import parse_address
from proxy.sip.sdp import extract_sdp
from sipherd.testing import PolicyKit
from sipherd.testing.policy_kit import as_datagram, credentials
from tests.support.policy_text import EVERY_REQUEST

EXAMPLES = Path(__file__).resolve().parents[4] / "conf" / "examples"
SETTINGS = """
[node]
protected_mode = false
domains = ["office.example"]

[listen]
udp = ["10.0.0.5:5060=203.0.113.5:5060"]
tcp = ["10.0.0.5:5060=203.0.113.5:5060"]
ws = ["10.0.0.5:8080"]

[routing]
script = "routing.py"
answer_seconds = 20

[registrar]
max_expires = 600
default_expires = 300
"""
POLICY = """
import sipherd

@sipherd.on_every_request(default_checks=False)
async def route(request):
    if request.method == "REGISTER":
        request.save()
    else:
        request.anchor_media()
        request.relay(request.lookup())
"""
TO_ROUTES = f"{EVERY_REQUEST}    await request.relay_to(request.routes())\n"
CALL = """
    INVITE sip:bob@office.example SIP/2.0
    Via: SIP/2.0/UDP 192.0.2.1:5060;branch=z9hG4bK1
    From: <sip:alice@office.example>;tag=1
    To: <sip:bob@office.example>
    Call-ID: 1
    CSeq: 1 INVITE
    Max-Forwards: 70
    Contact: <sip:alice@192.0.2.1>
    Content-Type: application/sdp

    v=0
    o=- 1 1 IN IP4 192.0.2.1
    s=-
    c=IN IP4 192.0.2.1
    t=0 0
    m=audio 4000 RTP/AVP 8
    """


@pytest.fixture
def kit(tmp_path):
    def make_kit(more="", policy=POLICY, **options):
        (tmp_path / "routing.py").write_text(policy)
        (tmp_path / "sipherd.toml").write_text(SETTINGS + more)
        return PolicyKit(settings=tmp_path / "sipherd.toml", **options)

    return make_kit


@pytest.mark.parametrize("settings", sorted(EXAMPLES.glob("*.toml")), ids=lambda path: path.stem)
def test_every_example_config_runs_in_kit(settings):
    kit = PolicyKit(settings=settings)
    assert kit.request("OPTIONS", "sip:example.com")
    assert kit.count("sipherd:policy_errors") == 0


def test_configured_addresses_domains_and_timeouts_apply(kit):
    harness = kit()
    phone = {"to": "sip:bob@office.example", "source": "192.0.2.2:5060"}
    contact = {"Contact": "<sip:bob@192.0.2.2>;expires=3600"}
    (registered,) = harness.request("REGISTER", "sip:office.example", headers=contact, **phone)
    assert registered.header("Contact") == "<sip:bob@192.0.2.2>;expires=600"
    # the listen address counts as a domain too
    harness.register("sip:carol@10.0.0.5", "sip:carol@192.0.2.3")
    _, invite = harness.request("INVITE", "sip:bob@office.example")
    assert invite.header("Via").startswith("SIP/2.0/UDP 203.0.113.5:5060;")
    harness.answer(invite, 180)
    assert not harness.advance(19)
    assert harness.advance(2)[0].line.startswith("CANCEL")


@pytest.mark.parametrize("algorithm", ["MD5", "MD5-sess", "SHA-256", "SHA-512-256-sess"])
@pytest.mark.parametrize("qop", ["auth,auth-int", "auth-int"])
def test_digest_challenge_follows_auth_settings(kit, algorithm, qop):
    policy = f"{EVERY_REQUEST}    if await request.authorize(): request.reply(202)\n"
    more = f'[auth]\nenabled = true\nrealm = "ours"\nalgorithms = ["{algorithm}"]\nqop = "{qop}"\n'
    harness = kit(more, policy, users={"alice": "secret"})
    caller = "sip:alice@office.example"
    (challenge,) = harness.request("MESSAGE", "sip:office.example", caller=caller)
    assert 'realm="ours", ' in challenge.header("Proxy-Authenticate")
    harness.advance(20)  # the nonce is still valid
    method_and_uri = ("MESSAGE", "sip:office.example")
    authorization = credentials(challenge.message, *method_and_uri, "alice", "secret", 10).split(": ", 1)
    assert f"qop={qop.split(',')[0]}, nc=0000000a, " in authorization[1]
    (response,) = harness.request(*method_and_uri, caller=caller, headers=dict([authorization]))
    assert response.line.startswith("202")
    (response,) = harness.request("MESSAGE", "sip:office.example", caller=caller, password="secret")
    assert response.line.startswith("202")


def test_tcp_call_is_relayed_to_tcp_gateway(kit):
    policy = f"{EVERY_REQUEST}    request.log(request.transport)\n    await request.relay_to('carriers')\n"
    more = '[gateways.carriers.members]\nnorth = { uri = "sip:north.example;transport=tcp" }\n'
    harness = kit(more, policy, names={"north.example": ["192.0.2.50:5060"]})
    trying, invite = harness.request("INVITE", "sip:1@office.example", source="192.0.2.1:40000;transport=tcp")
    assert harness.log[0].startswith("tcp ")
    assert (trying.to.hostport_with_uri_params, trying.listener) == (b"192.0.2.1:40000;transport=tcp", invite.listener)
    assert invite.to.hostport_with_uri_params == b"192.0.2.50:5060;transport=tcp"
    assert invite.header("Via").startswith("SIP/2.0/TCP 203.0.113.5:5060;")
    assert trying.header("Via").startswith("SIP/2.0/TCP 192.0.2.1:40000;")
    assert harness.answer(invite, 486)[-1].line.startswith("486")
    browser = harness.request("INVITE", "sip:1@office.example", source="192.0.2.1:9;transport=ws")
    assert browser[0].listener == invite.listener + 1


def test_database_gateway_sets_are_supplied_as_argument(kit):
    policy = f"{EVERY_REQUEST}    await request.relay_to('lb:1')\n"
    more = '[storage]\nurls = ["sqlite:///x.db"]\n[gateways.lb]\ntable = "load_balancer"\n'
    harness = kit(more, policy, gateways={"lb:1": {"members": {"a": {"uri": "sip:192.0.2.50"}}}})
    assert str(harness.request("INVITE", "sip:1@office.example")[-1]).startswith("192.0.2.50:5060")


def test_pipes_and_profiles_use_configured_names_and_limits(kit):
    policy = (
        f"{EVERY_REQUEST}"
        "    if not request.rate_limit('new'): request.reply(503)\n"
        "    elif not request.join_profile('caller', 'a', limit=2): request.reply(486)\n"
        "    elif request.join_profile('all'): request.relay(request.lookup())\n"
    )
    more = (
        '[ratelimit]\npipes = [{ name = "new", limit = 3 }]\nlimit_per_interval = true\n'
        '[dialog]\nenabled = true\nprofiles = ["caller"]\nprofiles_no_value = ["all"]\n'
    )
    harness = kit(more, policy)
    harness.register("sip:bob@office.example", "sip:bob@192.0.2.2:5060")
    last = [harness.request("INVITE", "sip:bob@office.example")[-1].line[:6] for _ in range(4)]
    assert last == ["INVITE", "INVITE", "486 Bu", "503 Se"]


@pytest.mark.parametrize(
    ("media", "sdp_address"),
    [
        ('rtpengine = ["2 == 192.0.2.6:2223", "192.0.2.7:2223"]', b"IP4 192.0.2.7"),
        ('rtpengine = ["[::7]:2223"]', b"IP6 ::7"),
        ('table = "rtpengine"\n[storage]\nurls = ["sqlite:///x.db"]', b"IP4 192.0.2.200"),
    ],
)
def test_call_media_is_anchored_at_media_relay(kit, media, sdp_address):
    more = f"[dialog]\nenabled = true\n[media]\nmusic = '/wait.wav'\n{media}\n"
    harness = kit(more)
    assert harness.world.worker.features[MediaAnchor].music_on_hold_path == "/wait.wav"
    harness.register("sip:bob@office.example", "sip:bob@192.0.2.2:5060")
    _, invite = harness.receive(CALL + "c=IN IP6 2001:db8::1\n")
    assert extract_sdp(invite.message).count(b"c=IN %b\r\n" % sdp_address) == 2


def test_kit_controls_gateway_load_and_route_order(kit):
    members = {name: {"uri": f"sip:192.0.2.{at}", "calls": 2} for at, name in ((50, "a"), (51, "b"))}
    harness = kit("", TO_ROUTES, gateways={"out": {"members": members}}, routes={"": ["b", "a"]})

    results = []
    for calls in (0, 2, 0):
        harness.gateway("b", calls=calls)
        harness.advance(calls * 3_600)  # the simulated calls do not expire
        results.append(harness.request("INVITE", "sip:1@office.example")[-1].to.host)
    assert results == [b"192.0.2.51", b"192.0.2.50", b"192.0.2.51"]


def test_address_without_mask_matches_only_itself(kit):
    harness, hosts = kit(), ("192.0.2.9", "2001:db8::9", "192.0.2.8", "2001:db8::8")
    for host in hosts[:2]:
        harness.add_address(2, host)
    group_of = harness.world.worker.features[AddressGroups].group_id_for_address
    assert [group_of(parse_address(host.encode(), 5060)) == 2 for host in hosts] == [True, True, False, False]


def test_call_to_push_binding_sends_push_notification(kit):
    more = '[push]\nurl = "http://127.0.0.1:9/push"\nservices = ["apns"]\n'
    harness = kit(more)
    token = ";pn-provider=apns;pn-param=TEAM.example;pn-prid=00fc"
    harness.register("sip:bob@office.example", f"sip:bob@192.0.2.2:5060{token}")
    harness.request("INVITE", "sip:bob@office.example")
    harness.advance(1.5)
    ((url, body),) = harness.web.asked
    assert (url, json.loads(body)["prid"]) == (PUSH_NOTIFICATION_URL_MARKER, "00fc")
    assert harness.count("sipherd:pushes_refused") == 0


def test_tables_bans_and_sql_have_real_server_limits(kit):
    policy = (
        f"{EVERY_REQUEST}"
        "    rows = await request.sql_query(ROWS, n=int(request.uri.user))\n"
        "    request.reply(299, f\"{len(rows.rows)} {request.table('seen').increment('a')}\")\n"
        "    request.ban('192.0.2.9', 7.5)\n"
        "ROWS = 'WITH t(i) AS (SELECT 1 UNION SELECT i + 1 FROM t WHERE i < :n) SELECT i FROM t'\n"
    )
    for bans in (False, True):
        harness = kit(f"[tables.seen]\nseconds = 3\n[flood]\nenabled = {str(bans).lower()}\n", policy)
        for rows, expected in ((200, "200 1"), (201, "0 2"), (1, "1 1")):
            assert harness.request("OPTIONS", f"sip:{rows}@office.example")[-1].line == f"299 {expected}"
            harness.advance(2)
        assert harness.banned == ({"192.0.2.9": 7.5} if bans else {})


def test_kit_registers_contacts_and_reports_misuse(kit):
    harness = kit(gateways={"a": {"members": {"north": {"uri": "sip:192.0.2.50"}}}})
    harness.register("sip:bob@office.example", "sip:bob@192.0.2.2", q="0.1")
    harness.register("sip:bob@office.example", "sip:bob@10.0.0.3", path="<sip:192.0.2.60;lr>")
    first = harness.request("MESSAGE", "sip:bob@office.example")[-1]
    assert [first.to.port, first.to.host] == [5060, b"192.0.2.60"]
    assert str(harness.answer(first, 480)[-1]) == "192.0.2.2:5060 MESSAGE sip:bob@192.0.2.2"
    for contact in ("sip:192.0.2.3", "sip:carol@[2001:db8::3]", "sip:carol@[2001:db8::3]:7;ob"):
        harness.register("sip:carol@office.example", contact)
    with pytest.raises(SipherdError, match="cannot be registered"):
        harness.register("sip:bob@elsewhere.example", "sip:bob@192.0.2.2")
    with pytest.raises(SipherdError, match="unknown gateway south"):
        harness.gateway("south", up=False)
    with pytest.raises(SipherdError, match="routes refer to unknown gateway south"):
        kit(gateways={"a": {"members": {"n": {"uri": "sip:n"}}}}, routes={"49": ["n", "south"]})
    with pytest.raises(SipherdError, match="counting calls needs profiles"):
        kit('[gateways.a.members]\nn = { uri = "sip:n" }\n[dialog]\nenabled = false').gateway("n", calls=1)


def policy_replying(expression: str, before: str = "pass") -> str:
    """Return a policy whose reason phrase is the value of the expression `expression`."""
    return f"{EVERY_REQUEST}    {before}\n    request.reply(299, str({expression}))\n"


def reason_phrase(kit: PolicyKit, user: str = "bob", **more) -> str:
    return kit.request("MESSAGE", f"sip:{user}@office.example", **more)[-1].line[4:]


def test_a_realm_may_have_a_comma(kit):
    policy = policy_replying("'in'", "if not await request.authorize(): return")
    harness = kit('[auth]\nenabled = true\nrealm = "A, Inc."\n', policy, users={"alice": "x"})
    assert reason_phrase(harness, caller="sip:alice@office.example", password="x") == "in"


def test_domains_argument_overrides_config_file(kit):
    harness = kit(domains=["first.example", "Other.Example"])
    harness.register("sip:bob@other.example", "sip:bob@192.0.2.2")
    assert harness.request("MESSAGE", "sip:bob@other.example")[-1].to.host == b"192.0.2.2"


def test_given_header_replaces_default_single_value_header(kit):
    harness = kit()
    harness.register("sip:bob@office.example", "sip:bob@192.0.2.2")
    assert reason_phrase(harness, headers={"max-forwards": "0"}) == "Too Many Hops"
    overrides = {"From": '"A" <sip:a@office.example>;tag=1', "Call-ID": "mine", "CSeq": "9 MESSAGE"}
    (sent,) = harness.request("MESSAGE", "sip:bob@office.example", headers=overrides)
    assert {name: sent.header(name) for name in overrides} == overrides
    assert sent.header("Contact") is None


def test_policy_counters_must_be_declared_only_with_config_file(kit, tmp_path):
    policy = policy_replying("'counted'", "request.count('abroad', 2)")
    declared = kit('[metrics]\ncounters = ["abroad"]\n', policy)
    for harness in (declared, PolicyKit(tmp_path / "routing.py", domains=["office.example"])):
        for count in (0, 2, 4):
            assert (harness.count("policy:abroad"), reason_phrase(harness)) == (count, "counted")
    assert reason_phrase(kit("", policy)) != "counted"


def test_kit_supports_many_large_gateways(kit):
    members = {f"g{at}": {"uri": f"sip:192.0.2.50:{at}", "calls": 5_000} for at in range(1, 301)}
    harness = kit("", TO_ROUTES, gateways={"out": {"members": members}}, routes={"": ["g300", "g1"]})
    for calls, port in ((4_999, 300), (5_000, 1)):
        harness.gateway("g300", calls=calls)
        assert harness.request("INVITE", "sip:1@office.example")[-1].to.port == port


def test_kit_acts_as_compliant_caller_and_callee(kit):
    policy = f"{EVERY_REQUEST}    request.log(request.method)\n"
    policy += "    request.record_route()\n    request.relay(request.lookup() or None)\n"
    harness = kit("", policy, listeners=["10.0.0.5:5060", "10.0.1.5:5060"])
    harness.register("sip:bob@office.example", "sip:bob@10.0.0.2")
    harness.advance(599)
    far = {"source": "10.0.1.1:5060", "listener": 1}
    own_contact = {"Contact": "<sip:mine@10.0.1.1>"}
    trying, invite = harness.request("INVITE", "sip:bob@office.example", headers=own_contact, **far)
    assert (trying.listener, invite.message.named(b"Contact")) == (1, [b"<sip:mine@10.0.1.1>"])
    assert not harness.answer(invite, 100)
    (ringing,) = harness.answer(invite, 180, "Rings")
    assert (ringing.line, ringing.header("Contact")) == ("180 Rings", "<sip:bob@10.0.0.2>")
    (ok,) = harness.answer(invite, 200, headers={"Contact": "<sip:his@10.0.0.2>"})
    assert ok.message.named(b"Contact") == [b"<sip:his@10.0.0.2>"]
    sent = [harness.follow_up(ok, method, listener=1)[0] for method in ("ACK", "INFO", "BYE")]
    assert {(datagram.to.host, datagram.header("Route")) for datagram in sent} == {(b"10.0.0.2", None)}
    assert {(datagram.listener, datagram.header("Contact")) for datagram in sent} == {(0, None)}
    ack, info, bye = (datagram.message.cseq for datagram in sent)
    assert invite.message.cseq == ack < info < bye
    (refused,) = harness.answer(sent[-1], 481)
    assert (refused.listener, refused.header("To")) == (1, ok.header("To"))
    assert refused.header("Contact") is None
    harness.answer(harness.follow_up(ok, "INVITE", listener=1)[-1], 488)
    assert not [datagram for datagram in harness.advance(2) if datagram.line.startswith("488")], (
        "the 488 was acknowledged"
    )


def test_kit_caller_acks_failures_and_hangs_up_on_same_listener(kit):
    harness = kit(listeners=["10.0.0.5:5060", "10.0.1.5:5060"])
    harness.register("sip:bob@office.example", "sip:bob@10.0.0.2")
    invites = [harness.request("INVITE", "sip:bob@office.example", listener=1)[-1] for _ in range(3)]
    assert harness.answer(invites[0], 302)[-1].line.startswith("302")
    assert {datagram.listener for datagram in harness.hang_up()} == {1}
    sent = [datagram for _ in range(200) for datagram in harness.advance(0.4)]
    assert sum(datagram.to.host == b"192.0.2.1" for datagram in sent) == 2, "no response is retransmitted"


def test_kit_arguments_override_config_file(kit, tmp_path):
    more = '[gateways.out.members]\na = { uri = "sip:192.0.2.50" }\n'
    members = {"b": {"uri": "sip:192.0.2.51"}, "off": {"uri": "sip:192.0.2.52", "enabled": False}}
    last = {"members": {"c": {"uri": "sip:192.0.2.53", "our_name": "we.example"}}}
    (tmp_path / "other.py").write_text(TO_ROUTES)
    sets, routes = {"out": {"members": members}, "last": last}, {"": ["off", "b", "c"]}
    harness = kit(more, script=tmp_path / "other.py", gateways=sets, routes=routes)
    for up, host in ((None, b"192.0.2.51"), (False, b"192.0.2.53"), (True, b"192.0.2.51")):
        harness.gateway("b", up=up)
        assert harness.request("INVITE", "sip:1@office.example")[-1].to.host == host
    harness = kit("", policy_replying("(request.is_for_us, request.gateway.name)"), gateways=sets)
    (response,) = harness.request("MESSAGE", "sip:1@we.example", source="192.0.2.53:5060")
    assert response.line == "299 (True, 'c')"


@pytest.mark.parametrize(("seconds", "host", "is_good"), [(8, 1, True), (99, 1, False), (0, 2, False)])
def test_nonce_lifetime_and_source_binding_follow_settings(kit, seconds, host, is_good):
    policy = policy_replying("'in'", "if not await request.authorize(): return")
    harness = kit("[auth]\nenabled = true\nnonce_lifetime = 10\nbind_source = true\n", policy)
    harness.users.passwords["alice"] = "x"
    method_and_uri, caller = ("MESSAGE", "sip:bob@office.example"), "sip:alice@office.example"
    (challenge,) = harness.request(*method_and_uri, caller=caller)
    harness.advance(seconds)
    for count in (1, 2):
        login = dict([credentials(challenge.message, *method_and_uri, "alice", "x", count).split(": ", 1)])
        reason = reason_phrase(harness, caller=caller, headers=login, source=f"192.0.2.{host}:5060")
        assert (reason == "in") == is_good


def test_kit_sends_credentials_only_when_challenged_on_same_listener(kit):
    policy = policy_replying("'in'", "if not await request.authorize(): return")
    two = {"listeners": ["10.0.0.5:5060", "10.0.1.5:5060"], "users": {}}
    options = {"caller": "sip:alice@office.example", "password": "x", "listener": 1}
    (response,) = kit("", policy, **two).request("MESSAGE", "sip:office.example", **options)
    assert (response.message.status, response.listener) == (407, 1)
    harness = kit("", f"{EVERY_REQUEST}    request.reply(407, 'No')\n", **two)
    assert reason_phrase(harness, **options) == "No"


def test_policy_sees_addresses_bans_and_database_of_kit(kit):
    seen = "(request.ban('192.0.2.9', 7), request.check_source_address(2).context_info, failure)"
    policy = policy_replying(seen, "failure = (await request.sql_query('SELECT :a FROM t', a=1)).failure")
    harness = kit("[flood]\nenabled = true\n", policy)
    harness.add_address(2, "192.0.2.0/24", info="trunk")
    assert reason_phrase(harness) == "(True, 'trunk', 'the database has refused the statement')"
    assert harness.database.asked == [("SELECT :a FROM t", {"a": 1})]


def test_periodic_tasks_run_as_on_active_node(kit):
    work = "import sipherd\n"
    for name in "abcde":
        work += f"@sipherd.every(5, tag='vip')\nasync def {name}(server):\n    server.log('{name}')\n"
    harness = kit("", work + POLICY)
    harness.advance(6)
    assert {line.split()[0] for line in harness.log} == {*"abcde"}


def test_in_dialog_request_uses_reversed_record_route(kit):
    policy = f"{EVERY_REQUEST}    request.record_route()\n"
    harness = kit("", policy + "    request.relay(request.lookup() or None)\n")
    harness.register("sip:bob@office.example", "sip:bob@10.0.0.2")
    _, invite = harness.request("INVITE", "sip:bob@office.example")
    invite.data = invite.data.replace(b"\r\n", b"\r\nRecord-Route: <sip:10.0.0.9;lr>\r\n", 1)
    (bye,) = harness.follow_up(harness.answer(invite, 200)[0], "BYE")
    assert bye.message.named(b"Route") == [b"<sip:10.0.0.9;lr>"]
    assert bye.to.host == b"10.0.0.9"


def test_policy_table_expires_by_kit_clock(kit, tmp_path):
    keep = "if request.uri.user != 'old': request.table('t').set(request.uri.user, 1, 0.7)"
    two = policy_replying("(request.table('t').get('a'), request.table('u').get('a'))", keep)
    declared = kit("[tables.u]\n[tables.t]\n", two)
    for harness in (declared, PolicyKit(tmp_path / "routing.py", domains=["office.example"])):
        assert reason_phrase(harness, "a") == "(1, None)"
        harness.advance(0.8)
        assert reason_phrase(harness, "old") == "(None, None)"


def test_as_datagram_converts_line_ends_to_crlf():
    for text in ("\n  A\n  B: 1\n\n  v=0\n", "A\r\nB: 1\r\n\r\nv=0\r\n"):
        assert as_datagram(text) == b"A\r\nB: 1\r\n\r\nv=0\r\n"


def test_each_callee_of_a_call_has_a_tag_of_its_own(kit):
    harness = kit()
    edge = "<sip:192.0.2.60;lr>"
    for host, path in ((2, ""), (3, edge), (4, edge)):
        harness.register("sip:bob@office.example", f"sip:bob@192.0.2.{host}", path=path)
    for direction in (1, -1):
        invites = harness.request("INVITE", "sip:bob@office.example")[1:][::direction]
        for status in (180, 183):
            tags = [harness.answer(invite, status)[0].message.to_tag for invite in invites]
            assert tags == [b"callee-5060", b"callee-5060-2", b"callee-5060-3"]


@pytest.mark.parametrize("broken", ["INVITE garbage", CALL.replace("CSeq: 1", "CSeq: x")])
def test_malformed_invite_does_not_affect_other_calls(kit, broken):
    harness = kit()
    harness.register("sip:bob@office.example", "sip:bob@192.0.2.2")
    harness.request("INVITE", "sip:bob@office.example")
    assert all(datagram.data.startswith(b"SIP/2.0 400 ") for datagram in harness.receive(broken))
    assert harness.hang_up()[0].line.startswith("200")
    assert harness.request("INVITE", "sip:nobody@office.example")[-1].message.status >= 400


def test_all_configured_listeners_exist_with_advertised_addresses(tmp_path):
    (settings := tmp_path / "sipherd.toml").write_text(
        '[listen]\nudp = ["10.0.0.5:5060", "10.0.1.5:5060=203.0.113.5:5070"]\n'
        'tcp = ["10.0.0.5:5060", "10.0.1.5:5060=203.0.113.5:5080"]\n'
    )
    world = PolicyKit(EXAMPLES.parent / "routing.py", settings=settings).world
    own = [listener.hostport for listener in (*world.listeners, *world.streams)]
    assert own == [b"10.0.0.5:5060", b"10.0.1.5:5060"] * 2
    assert [listener.port for listener in world.advertised_addresses] == [5060, 5070, 5060, 5080]


def test_each_request_is_new_and_comes_from_given_source(kit):
    more = '[gateways.out.members]\na = { uri = "sip:10.0.1.2" }\n'
    harness = kit(more, TO_ROUTES, listeners=["10.0.0.5:5060", "10.0.1.5:5060"], routes={"": ["a"]})
    method_and_uri = ("INVITE", "sip:1@office.example")
    first, second = (harness.request(*method_and_uri, source="10.0.0.1:7")[-1] for _ in range(2))
    assert all(first.header(name) != second.header(name) for name in ("From", "Call-ID", "CSeq"))
    assert (first.header("Contact"), first.listener) == ("<sip:alice@10.0.0.1:7>", 1)
    assert b";rport=7" in first.data
    before = b"\r\nVia: SIP/2.0/UDP 10.0.0.9;branch=z9hG4bK9\r\nMax-Forwards"
    first.data = first.data.replace(b"\r\nMax-Forwards", before)
    assert len(harness.answer(first, 180)[0].message.named(b"Via")) == 2


def test_kit_uses_all_dns_addresses_and_dialplan_rules(kit):
    policy = f"{EVERY_REQUEST}    request.log(request.translate('0301')[0])\n"
    policy += "    request.join_profile('b', 'x')\n    request.relay(request.lookup())\n"
    names = {"far": ["192.0.2.8:5060", "192.0.2.9:5060"]}
    harness = kit("", policy, names=names, profiles=["a", "b"])
    harness.register("sip:1@office.example", "sip:1@10.0.0.2", path="<sip:far;transport=tcp;lr>")
    harness.add_rule("^0(.*)", r"+49\1")
    harness.add_rule("^1", "local")
    invite = harness.request("INVITE", "sip:1@office.example")[-1]
    assert "+49301" in harness.log[0]
    assert harness.answer(invite, 503)[-1].to.hostport_with_uri_params == b"192.0.2.9:5060;transport=tcp"


def test_a_kit_leaves_no_files_behind(kit, tmp_path, monkeypatch):
    monkeypatch.setattr("tempfile.tempdir", str(tmp_path))
    harness = kit()
    assert [*tmp_path.glob("sipherd-policy-*")]
    del harness  # dropping the last reference cleans up
    assert not [*tmp_path.glob("sipherd-policy-*")]


def test_kit_has_the_dialog_features_of_a_worker(kit):
    more = '[gateways.recorders]\nreinvite_checks = false\nmembers.one.uri = "sip:192.0.2.77"\n'
    more += '[[dialog.credentials]]\nparty = "192.0.2.2"\nusername = "us"\npassword = "secret"\n'
    features = kit(more).world.worker.features
    assert features[SetsWithoutReinviteChecks] == {"recorders"}
    assert features[PartyCredentials] == {b"192.0.2.2": (b"us", b"secret")}
