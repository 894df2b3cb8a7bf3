"""With `[auth]`, a policy that omits `authorize()` serves its users and nobody else."""

import pytest

from proxy.features.toll_fraud.protected import GatewayAndTrustedAddresses
from tests.access.careless_policy import (
    ABROAD,
    ALICE,
    ALICES_PHONE,
    BOB,
    BOBS_PHONE,
    CARRIER,
    OUTSIDER,
    PASSWORD,
    STRANGER,
    TRUSTED,
    UNLISTED,
    VOICEMAIL,
    aor,
    list_requests,
    make_kit,
    send_as_alice,
)
from tests.support.features.takeover_node import Node

# Each way to reach a server of the operator or of the sender's choice, with the Request-URI that takes it.
COSTLY_RELAYS = {
    "gateway set": ('await request.relay_to("carriers"{})', aor(ABROAD)),
    "emergency number": ('await request.relay_to("carriers"{})', aor("112")),
    "emergency service": ('await request.relay_to("carriers"{})', "urn:service:sos"),
    "routes": ("await request.relay_to(request.routes(){})", aor(ABROAD)),
    "one gateway": ('await request.relay_to(request.select_gateways("carriers")[0]{})', aor(ABROAD)),
    "number at a host": (f'request.relay("sip:" + request.uri.user + "@{UNLISTED}"{{}})', aor(ABROAD)),
    "name at a host": (f'request.relay("sip:" + request.uri.user + "@{UNLISTED}"{{}})', aor("echo")),
    "fixed number": (f'request.relay("sip:{ABROAD}@{UNLISTED}"{{}})', aor(BOB)),
    "phone and number": (f'request.relay([*request.lookup(), "sip:{ABROAD}@{UNLISTED}"]{{}})', aor(BOB)),
    "next hop": (f'request.relay(None, next_hop="sip:{UNLISTED}"{{}})', aor(ABROAD)),
    "changed host": ('request.change_uri(host="192.0.2.70")\nrequest.relay(None{})', aor(ABROAD)),
    "foreign URI": ("request.relay(None{})", f"sip:{ABROAD}@{UNLISTED}"),
    "gateway's address": ("request.relay(None{})", f"sip:conference@{CARRIER}"),
    "emergency number elsewhere": ("request.relay(None{})", f"sip:112@{UNLISTED}"),
    "service at the sender's host": ('request.relay(request.uri.replace(user="echo"){})', f"sip:1@{UNLISTED}"),
}


@pytest.mark.parametrize("name", COSTLY_RELAYS)
def test_only_an_actor_is_relayed_unless_the_policy_says_otherwise(tmp_path, name):
    body, uri = COSTLY_RELAYS[name]
    kit = make_kit(tmp_path, body.format(""))
    for caller in (OUTSIDER, aor(ALICE), "sip:anonymous@anonymous.invalid"):
        assert [each.message.status for each in kit.request("INVITE", uri, caller=caller, source=STRANGER)] == [407]
    assert not list_requests(send_as_alice(kit, uri, password="guess"))
    assert list_requests(send_as_alice(kit, uri))
    assert list_requests(kit.request("INVITE", uri, caller=OUTSIDER, source=TRUSTED))
    is_transit = name in ("gateway set", "routes", "one gateway", "gateway's address")
    assert bool(list_requests(kit.request("INVITE", uri, caller=OUTSIDER, source=CARRIER))) != is_transit
    for control in (
        make_kit(tmp_path, body.format(", authenticate=False")),
        make_kit(tmp_path, body.format(""), "on_every_request(default_checks=False)"),
    ):
        assert list_requests(control.request("INVITE", uri, caller=OUTSIDER, source=STRANGER))


@pytest.mark.parametrize("body", ["request.save({})", "if request.save(respond=False, {}):\n  request.reply(200)"])
def test_only_the_user_registers_unless_the_policy_says_otherwise(tmp_path, body):
    def register(kit, source):
        options = {"caller": aor(BOB), "to": aor(BOB), "headers": {"Contact": f"<sip:x@{source}>"}}
        return kit.request("REGISTER", "sip:example.com", source=source, **options)[-1].message.status

    kit, contact = make_kit(tmp_path, body.format("")), {"Contact": f"<sip:x@{ALICES_PHONE}>"}
    assert [register(kit, source) for source in (STRANGER, CARRIER, TRUSTED)] == [401] * 3
    for user, status in ((BOB, 403), (ALICE, 200)):
        assert (
            send_as_alice(kit, "sip:example.com", contact, method="REGISTER", to=aor(user))[-1].message.status == status
        )
    assert kit.count("sipherd:auth_accepted") == 1
    assert register(make_kit(tmp_path, body.format("authenticate=False")), STRANGER) == 200


def test_binding_is_not_stored_after_the_policys_own_response(tmp_path):
    kit = make_kit(tmp_path, "request.reply(200)\nrequest.log(str(request.save(respond=False)))")
    kit.request("REGISTER", "sip:example.com", to=aor(BOB), headers={"Contact": f"<sip:x@{STRANGER}>"})
    assert [line.partition(" {")[0] for line in kit.log] == ["unauthenticated request denied", "False"]


@pytest.mark.parametrize(
    "body",
    [
        "request.relay(request.lookup())",
        f'request.relay("sip:voicemail@{UNLISTED}")',
        f'if request.transferred_by:\n  await request.relay_to("carriers")\n'
        f'else:\n  await request.forward("{ABROAD}", by=await request.find_user("{BOB}"))',
    ],
)
def test_outside_caller_reaches_a_user_but_cannot_pose_as_one(tmp_path, body):
    kit = make_kit(tmp_path, body)
    assert list_requests(kit.request("INVITE", aor(BOB), caller=OUTSIDER, source=STRANGER))
    assert kit.request("INVITE", aor(BOB), caller=aor(ALICE), source=STRANGER)[-1].message.status == 407
    assert list_requests(send_as_alice(kit, aor(BOB)))


def test_outside_caller_gets_the_phones_response_instead_of_a_late_challenge(tmp_path):
    kit = make_kit(
        tmp_path, 'await request.relay(request.lookup())\nrequest.log(str(await request.relay_to("carriers")))'
    )
    sent = kit.answer(kit.request("INVITE", aor(BOB), caller=OUTSIDER, source=STRANGER)[-1], 486)
    assert (list_requests(sent), sent[-1].message.status) == ([], 486)
    assert "authenticate=False" in kit.log[-2]
    assert kit.log[-1].startswith("<RelayResult 403>")
    assert kit.answer(send_as_alice(kit, aor(BOB))[-1], 486)[-1].destination == CARRIER


def test_second_run_changes_the_request_once_and_knows_the_user(tmp_path):
    kit = make_kit(
        tmp_path,
        """
request.change_uri(user="0" + request.uri.user)
request.headers.add("X-Run", str(len(request.values)))
request.values["seen"] = True
request.screen_caller_id()
if request.join_profile("calls", "all", limit=1):
  try:
    await request.relay_to("carriers")
  except Exception:
    request.reply(500)
""",
    )
    (invite,) = list_requests(send_as_alice(kit, aor("1")))
    assert (invite.message.uri.user, invite.message.named(b"X-Run")) == (b"01", [b"0"])
    assert invite.header("P-Asserted-Identity") == f"<{aor(ALICE)}>"
    assert invite.header("Proxy-Authorization") is None


@pytest.mark.parametrize("event", ["message-summary", "dialog"])
@pytest.mark.parametrize("caller", [aor(BOB), OUTSIDER])
def test_only_a_known_server_reports_a_state_unless_the_policy_says_otherwise(tmp_path, caller, event):
    def arrives(kit, source):
        sent = kit.request("NOTIFY", aor(BOB), caller=caller, source=source, headers={"Event": event})
        return sent[-1].destination == BOBS_PHONE

    kit = make_kit(tmp_path, "request.relay(request.lookup())")
    assert [arrives(kit, source) for source in (VOICEMAIL, TRUSTED, UNLISTED)] == [True, True, False]
    assert arrives(make_kit(tmp_path, "request.relay(request.lookup(), authenticate=False)"), UNLISTED)


@pytest.mark.parametrize(
    ("body", "source", "is_relayed"),
    [
        ("request.relay()", ALICES_PHONE, False),
        ("request.relay()", TRUSTED, True),
        ("request.relay(request.uri)", ALICES_PHONE, True),
        (f'request.relay(next_hop="sip:{CARRIER}")', ALICES_PHONE, True),
    ],
)
def test_user_dials_no_number_at_a_gateways_address(tmp_path, body, source, is_relayed):
    sent = send_as_alice(make_kit(tmp_path, body), f"sip:{ABROAD}@{CARRIER}", source=source)
    assert sent[-1].line.startswith("INVITE" if is_relayed else "403")


def test_user_is_still_known_after_a_crash(tmp_path):
    node = Node(tmp_path, has_default_checks=True)
    node.answer(node.dial("bob"), 180)
    node.advance(2)
    node.crash()
    assert [each.message.method for each in list_requests(node.advance(19))[:2]] == ["CANCEL", "INVITE"]


def test_trunk_is_known_by_its_address(tmp_path):
    kit = make_kit(tmp_path, 'await request.relay_to("carriers")')
    kit.add_trunk(f"{ALICE}@example.com", addresses=["203.0.113.9"])
    assert kit.request("INVITE", aor(ABROAD), caller="sip:7@10.0.0.1", source=STRANGER)[-1].destination == CARRIER


@pytest.mark.parametrize(
    ("method", "header", "value"),
    [("INVITE", "Call-Info", "<sip:x>;answer-after=0"), ("NOTIFY", "Event", "check-sync")],
)
def test_permissions_apply_with_one_tenant(tmp_path, method, header, value):
    def arrives(sent):
        return [each.header(header) for each in list_requests(sent)] == [value]

    kit, options = (
        make_kit(tmp_path, "request.relay(request.lookup())"),
        {"caller": OUTSIDER, "headers": {header: value}},
    )
    assert not arrives(kit.request(method, aor(BOB), source=STRANGER, **options))
    assert arrives(kit.request(method, aor(BOB), source=TRUSTED, **options))
    assert arrives(send_as_alice(kit, aor(BOB), {header: value}, method=method))
    control = make_kit(tmp_path, "request.relay(request.lookup())", "on_every_request(default_checks=False)")
    assert arrives(control.request(method, aor(BOB), source=STRANGER, **options))


@pytest.mark.parametrize(
    ("source", "field"),
    [(STRANGER, "source"), *((each, "trusted_source") for each in (CARRIER, TRUSTED, "10.9.0.2:5060", "own"))],
)
def test_log_gives_fail2ban_no_gateway_or_node_to_ban(tmp_path, source, field):
    kit = make_kit(tmp_path, 'if await request.authorize():\n  request.reply(403, "Relay Forbidden")')
    worker = kit.world.worker
    worker.features[GatewayAndTrustedAddresses].set_cluster_hosts([b"10.9.0.2"])
    if source == "own":  # the virtual IP is among the listeners
        source = f"{worker.server_identity.listeners[0].host.decode()}:5999"
    for password in ("guess", PASSWORD):
        send_as_alice(kit, aor(ABROAD), password=password, source=source)
    first_fields = {event: next(iter(fields)) for _, event, fields in kit.world.log.events if event.endswith("refused")}
    assert first_fields == {"login refused": field, "request refused": field}
