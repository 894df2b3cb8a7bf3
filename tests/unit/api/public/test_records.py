"""What a policy can read about addresses, tracked calls and transfers."""

from __future__ import annotations

import pytest

import sipherd
from tests.support.calls.flow import Flow
from tests.support.calls.policies import record_all, with_registrar
from tests.support.calls.world import START_UNIX_TIME_MS, World
from tests.support.decorated_policies import BOB, kit_for, logged
from tests.support.features.gateway_calls import callee_sends
from workers.settings.storage import DialogSettings


@pytest.mark.parametrize(
    ("text", "name", "uri", "params"),
    [
        (
            '"A \\"B\\"; C" <sip:a@x;user=phone>;tag=1;OLI=62',
            'A "B"; C',
            "sip:a@x;user=phone",
            {"tag": "1", "oli": "62"},
        ),
        ("Alice  <tel:+4930> ; privacy = full;lr", "Alice", "tel:+4930", {"privacy": "full", "lr": ""}),
        ("sip:a@x;expires=60", "", "sip:a@x", {"expires": "60"}),
        ('<sip:a@x>;+sip.instance="<urn:a;b=c>";q=0.5', "", "sip:a@x", {"+sip.instance": "<urn:a;b=c>", "q": "0.5"}),
    ],
)
def test_name_addr_has_display_name_uri_and_parameters(text, name, uri, params):
    address = sipherd.NameAddr(text)
    assert (address.name, address.uri, address.params, str(address)) == (name, uri, params, text)


@pytest.mark.parametrize("text", ["", "*", "<sip:a@x", '"open <sip:a@x>', "<sip:a@x>, <sip:b@x>", "<sip:a@b@c>"])
def test_name_addr_rejects_what_is_not_one_address(text):
    with pytest.raises(ValueError, match="is not a valid address"):
        sipherd.NameAddr(text)


DESCRIBING_POLICY = """
seen = []

def describe(dialog):
    seen.append((dialog.caller_party, dialog.callee_party))
    return {name: getattr(dialog, name) for name in ("account", "sharing_tag", "variables", "ended_at")}

@sipherd.on_request("INVITE")
async def call(request):
    if await request.authorize():
        request.create_dialog(tag="east")
        request.dialog.set_variable("tariff", "flat")
        describe(request.dialog)
        await request.relay(request.lookup())
        describe(request.dialog)

@sipherd.on_in_dialog("BYE")
async def hang_up(request):
    request.log("seen", **describe(request.dialog))
    await request.relay()
    request.log("seen", **describe(request.dialog))
"""


def test_dialog_describes_the_call_and_its_parties(tmp_path):
    kit = kit_for(tmp_path, DESCRIBING_POLICY, users={"alice": "secret"}, profiles=[])
    routes = ["<sip:192.0.2.1;lr>", "<sip:192.0.2.8;lr>"]
    headers = {"Record-Route": ", ".join(routes), "Contact": "<sip:alice@192.0.2.1>"}
    invite = kit.request("INVITE", BOB, caller="sip:alice@example.com", headers=headers, password="secret")[-1]
    kit.answer(invite, 200, headers={"Contact": "<sip:desk@192.0.2.2>"})
    kit.advance(0.25)
    kit.answer(callee_sends(kit, invite, "BYE", 7)[-1], 200)

    socket, message = "192.0.2.100:5060", invite.message
    caller = sipherd.Party(
        message.from_tag.decode(), "sip:alice@192.0.2.1", routes, message.cseq, "192.0.2.1:5060", socket
    )
    callee = sipherd.Party("callee-5060", "sip:desk@192.0.2.2", [], 0, "192.0.2.2:5060", socket)
    before_relay, answered, _, ended = kit.world.script.namespace["seen"]
    assert (before_relay, answered, ended[1].cseq) == ((caller, None), (caller, callee), 7)
    call = {"account": "alice@example.com", "sharing_tag": "east", "variables": {"tariff": "flat"}}
    assert logged(kit) == [call | {"ended_at": None}, call | {"ended_at": START_UNIX_TIME_MS / 1_000 + 0.25}]


@pytest.mark.parametrize(("transferor", "payer"), [("bob@example.com", "bob@example.com"), ("bob@192.0.2.2", None)])
def test_transferred_call_is_recognised_whoever_has_transferred_it(tmp_path, transferor, payer):
    seen = []

    async def policy(request: sipherd.Request) -> None:
        if request.method == "INVITE":
            seen.append((request.is_transfer, request.transferred_by and request.transferred_by.aor))
        await (request.transfer() if request.method == "REFER" else record_all(request))

    flow = Flow(tmp_path)
    flow._world = World(tmp_path, with_registrar(policy), dialogs=DialogSettings(enabled=True, capacity=16))
    flow.run(["phone alice 192.0.2.1:5060", "registered carol 192.0.2.3:5060"])
    flow.run([f"{'registered' if payer else 'phone'} bob 192.0.2.2:5060", f"request alice INVITE sip:{transferor}"])
    flow.run(["reply bob 200", "ack alice", 'dialog bob REFER headers="Refer-To: <sip:carol@example.com>"', "wait 0"])
    assert seen == [(False, None), (True, payer)]
