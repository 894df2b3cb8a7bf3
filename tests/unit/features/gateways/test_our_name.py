"""Tests for `our_name`, the host name advertised to a gateway, in both call directions."""

from __future__ import annotations

from pathlib import Path

import pytest
from pydantic import ValidationError

from proxy.constants import TCP
from proxy.core.local_names import ServerIdentity
from proxy.features.dialog_tracking.call_tracker import CallTracker
from proxy.gateways.gateway import GatewayEntry
from proxy.sip.address import address_with_transport
from proxy.sip.header_ids import RECORD_ROUTE
from sipherd.testing.policy_kit import PolicyKit
from tests.support.calls.bench import with_policy
from tests.support.features.gateway_calls import callee_sends
from tests.support.policy_text import EVERY_REQUEST
from workers.runtime.gateways import GatewaySetDefinition, build_gateway_set_definitions, gateway_entry_from_settings
from workers.settings.gateways import GatewaySetSettings, GatewaySettings

NAME = "c1.sbc.example.net:5070"
POLICY = """
import sipherd

@sipherd.on_every_request(default_checks=False)
async def route(request):
    if request.in_dialog:
        request.relay()
    elif request.gateway:
        request.record_route()
        request.relay(request.lookup())
    else:
        request.record_route()
        await request.relay_to("carriers")
"""


@pytest.fixture(params=[False, True], ids=["untracked", "tracked"])
def kit(tmp_path: Path, request: pytest.FixtureRequest) -> PolicyKit:
    script = tmp_path / "routing.py"
    script.write_text(POLICY)
    members = {"north": {"uri": "sip:192.0.2.50", "our_name": NAME}}
    profiles = ["busy"] if request.param else []
    return PolicyKit(script, gateways={"carriers": {"members": members}}, profiles=profiles)


@pytest.mark.parametrize("contact", ["sip:alice@192.0.2.1:5062;ob", "sip:alice@10.0.0.7:5062"])
def test_gateway_sees_our_name_in_contact_and_phone_its_own_uri(kit: PolicyKit, contact: str) -> None:
    phone, headers = "192.0.2.1:5062", {"Contact": f"<{contact}>;+sip.instance=x"}
    invite = kit.request("INVITE", "sip:+49@example.com", source=phone, headers=headers)[-1]
    assert invite.header("Contact") == f"<sip:alice@{NAME}>;+sip.instance=x"
    assert (invite.header("Record-Route") or "").startswith(f"<sip:{NAME};lr;")
    answer = kit.answer(invite, 200, headers={"Contact": "<sip:192.0.2.50>"})[-1]
    kit.follow_up(answer, "ACK")
    (bye,) = callee_sends(kit, invite, "BYE", 1)
    assert (bye.to.hostport.decode(), bye.line) == (phone, f"BYE {contact}")


def test_gateway_behind_nat_is_reached_at_source_of_its_response(kit: PolicyKit) -> None:
    invite = kit.request("INVITE", "sip:+49@example.com")[-1]
    kit.world.worker.features[CallTracker] = kit.world.worker.dialog_tracker = (
        None  # no dialog tracking: only the Route has it
    )
    answer = kit.answer(invite, 200, headers={"Contact": "<sip:10.0.0.50>"})[-1]
    assert [datagram.to for datagram in kit.follow_up(answer, "BYE")] == [invite.to]


@pytest.mark.parametrize(("port", "behind"), [(5062, ""), (5062, ", <sip:192.0.2.50;lr>"), (5064, "")])
def test_contact_of_reinvite_has_our_name_even_if_phone_has_moved(kit: PolicyKit, port: int, behind: str) -> None:
    phone, headers = "192.0.2.1:5062", {"Contact": "<sip:alice@192.0.2.1:5062>"}
    invite = kit.request("INVITE", "sip:+49@example.com", source=phone, headers=headers)[-1]
    answer = kit.answer(invite, 200, headers={"Contact": "<sip:192.0.2.50>"})[-1]
    kit.follow_up(answer, "ACK")
    routes = ", ".join(value.decode() for value in answer.message.values(RECORD_ROUTE)[::-1])
    names = "".join(f"{name}: {answer.header(name)}\n" for name in ("From", "To", "Call-ID"))
    again = kit.receive(
        f"INVITE sip:192.0.2.50 SIP/2.0\nVia: SIP/2.0/UDP {phone};branch=z9hG4bK-again\n"
        f"Max-Forwards: 70\nRoute: {routes}{behind}\n{names}CSeq: 99 INVITE\n"
        f"Contact: <sip:alice@192.0.2.1:{port}>\n",
        source=f"192.0.2.1:{port}",
    )[-1]
    assert again.header("Contact") == f"<sip:alice@{NAME}>"
    kit.answer(again, 200)
    assert callee_sends(kit, invite, "BYE", 1)[0].line == f"BYE sip:alice@192.0.2.1:{port}"


def test_our_name_is_also_used_in_via_over_tcp(tmp_path: Path) -> None:
    (tmp_path / "sipherd.toml").write_text('node.protected_mode = false\n[listen]\ntcp = ["192.0.2.100:5060"]\n')
    sets = {"a": {"members": {"north": {"uri": "sip:192.0.2.50;transport=tcp", "our_name": NAME}}}}
    options = {"settings": tmp_path / "sipherd.toml", "gateways": sets}
    kit = with_policy(tmp_path, "await request.relay_to('a')", **options)
    sent = kit.request("INVITE", "sip:+49@example.com")[-1]
    assert str(sent.header("Via")).startswith(f"SIP/2.0/TCP {NAME};branch=")


def test_request_to_our_name_is_record_routed_with_it_from_any_source(kit: PolicyKit) -> None:
    invite = kit.request("INVITE", f"sip:+49@{NAME}", source="198.51.100.7:5060")[-1]
    (route,) = invite.message.values(RECORD_ROUTE)
    assert route.startswith(f"<sip:{NAME};lr;".encode())


@pytest.mark.parametrize(
    ("source", "listener", "name"),
    [
        ("192.0.2.50:5060", 0, "one.example"),
        ("192.0.2.50:5060", 1, "two.example"),
        ("192.0.2.1:5060", 0, "192.0.2.100:5060"),  # a name without a port may be a domain
    ],
)
def test_our_name_is_selected_by_listener(tmp_path, source, listener, name):
    listeners = {"one": "192.0.2.100:5060", "two": "192.0.2.100:5070"}
    members = {
        title: {"uri": "sip:192.0.2.50", "our_name": f"{title}.example", "listener": at}
        for title, at in listeners.items()
    }
    policy = "request.record_route(); request.relay('sip:bob@192.0.2.2')"
    options = {"listeners": [*listeners.values()], "gateways": {"a": {"members": members}}}
    kit = with_policy(tmp_path, policy, **options)
    invite = kit.request("INVITE", "sip:bob@one.example", source=source, listener=listener)[-1]
    assert invite.message.values(RECORD_ROUTE)[-1].startswith(f"<sip:{name};lr".encode())


def test_path_to_upstream_registrar_uses_our_name(tmp_path: Path) -> None:
    sets = {"a": {"members": {"north": {"uri": "sip:192.0.2.50", "our_name": NAME}}}}
    kit = with_policy(tmp_path, "request.add_path(); await request.relay_to('a')", gateways=sets)
    (sent,) = kit.request("REGISTER", "sip:bob@example.com", headers={"Contact": "<sip:bob@x>"})
    assert str(sent.header("Path")).startswith(f"<sip:{NAME};lr;")


def test_inbound_call_to_our_name_is_local_and_record_routed_with_it(kit: PolicyKit) -> None:
    kit.register("sip:bob@example.com", "sip:bob@192.0.2.2:5060")
    invite = kit.request("INVITE", f"sip:bob@{NAME}", source="192.0.2.50:5060")[-1]
    assert invite.message.named(b"Record-Route")[1].startswith(f"<sip:{NAME};lr;r2=on".encode())
    answer = kit.answer(invite, 200, headers={"Contact": "<sip:bob@192.0.2.2:5060>"})[-1]
    kit.follow_up(answer, "ACK")
    (bye,) = callee_sends(kit, invite, "BYE", 1)
    assert bye.to.hostport == b"192.0.2.50:5060"
    (bye,) = kit.follow_up(answer, "BYE")
    assert bye.line == "BYE sip:bob@192.0.2.2:5060"


@pytest.mark.parametrize(
    ("work", "contact"),
    [
        ("request.record_route(); request.headers.add('X', '1')", f"<sip:alice@{NAME}>"),
        # without Record-Route the BYE would bypass the proxy
        ("pass", "<sip:alice@192.0.2.1:5060>"),
        ("request.record_route(); request.headers['Contact'] = '<sip:x@y>'", "<sip:x@y>"),
    ],
)
def test_contact_is_rewritten_only_when_record_routing(tmp_path: Path, work: str, contact: str) -> None:
    script = tmp_path / "routing.py"
    script.write_text(f"{EVERY_REQUEST}    {work}\n    await request.relay_to('a')\n")
    members = {"north": {"uri": "sip:192.0.2.50", "our_name": NAME}}
    kit = PolicyKit(script, gateways={"a": {"members": members}})
    kit.world.worker.features[CallTracker] = kit.world.worker.dialog_tracker = None
    assert kit.request("INVITE", "sip:+49@example.com")[-1].header("Contact") == contact


def test_our_name_combines_with_other_policy_changes(tmp_path: Path) -> None:
    members = {"north": {"uri": "sip:192.0.2.50", "our_name": NAME}}
    policy = """
    request.record_route()
    if not request.in_dialog:
        del request.headers["Subject"]
        request.change_from(uri="sip:office@example.com")
    await (request.relay() if request.in_dialog else request.relay_to("a"))
    """
    kit = with_policy(tmp_path, policy, gateways={"a": {"members": members}})
    invite = kit.request("INVITE", "sip:+49@example.com", headers={"Subject": "x"})[-1]
    assert (invite.header("Contact"), invite.header("Subject")) == (f"<sip:alice@{NAME}>", None)
    hosts = [value.decode().split(";")[0] for value in invite.message.values(RECORD_ROUTE)]
    assert hosts == [f"<sip:{NAME}", "<sip:192.0.2.100:5060"]
    answer = kit.answer(invite, 200, headers={"Contact": "<sip:192.0.2.50>"})[-1]
    assert kit.follow_up(answer, "BYE")[-1].header("From") == invite.header("From")


def test_table_gateway_keeps_its_credentials_when_given_our_name() -> None:
    section = {"members": {"gw": {"uri": "sip:192.0.2.51", "our_name": NAME}}}
    sets = {"a": GatewaySetSettings(table="dr_gateways"), "b": GatewaySetSettings(**section)}
    own = GatewayEntry("gw", "sip:192.0.2.51", username="own")
    second = GatewayEntry("second", "sip:192.0.2.52", priority=0)
    members = build_gateway_set_definitions(
        sets, {"groups": {"a": {"0": [own.positional_fields, second.positional_fields]}}}
    )["a"].members
    assert members == [own._replace(our_name=NAME), second]
    sets["c"] = GatewaySetSettings(table="dispatcher")
    assert [*build_gateway_set_definitions(sets, {"groups": {}})] == ["a", "b"], "a set without rows is left out"


def test_registrar_uri_keeps_port_of_aor():
    settings = {"uri": "sip:192.0.2.51", "aor": "sips:us@carrier.example:5071;x", "our_name": NAME}
    entry = gateway_entry_from_settings("gw", GatewaySettings.model_validate(settings))
    assert (entry.registrar, entry.contact) == ("sips:carrier.example:5071", f"sip:us@{NAME}")
    whole = gateway_entry_from_settings(
        "gw", GatewaySettings.model_validate({**settings, "aor": "sip:carrier.example"})
    )
    assert whole.contact == f"sip:{NAME}", "an AoR without a user part"
    own = gateway_entry_from_settings("gw", GatewaySettings.model_validate({**settings, "contact": "sip:me@192.0.2.1"}))
    assert own.contact == "sip:me@192.0.2.1"


@pytest.mark.parametrize(
    ("uri", "transport_param"),
    [
        ("sips:sbc.example", ";transport=tls"),
        ("sip:sbc.example;transport=tcp", ";transport=tcp"),
        ("sip:sbc.example", ""),
    ],
)
def test_account_settings_apply_to_table_row_of_same_name(uri, transport_param):
    account = {"username": "us@carrier.example", "password": "secret", "our_name": "us.example"}
    member = {"uri": uri, "calls": 7, "listener": "192.0.2.1:5070", **account}
    options = {"order": "free", "probe": 7, "keep_uri": True}
    members = {"north": member, "plain": {"uri": "sip:192.0.2.3", "username": "us"}}
    sections = {"own": {"members": members}, "rows": {"table": "dispatcher"}}
    sets = {n: GatewaySetSettings.model_validate({**options, **s}) for n, s in sections.items()}
    rows = [["south", "sip:192.0.2.2", True], ["north", "sip:192.0.2.1", False]]
    later = {"south": {"our_name": "them.example"}, "north": {"our_name": "x", "socket": "udp:1"}}
    north = GatewayEntry("north", uri, calls=7, **account)._replace(
        socket="192.0.2.1:5070",
        registrar="sip:carrier.example",
        aor="sip:us@carrier.example",
        contact=f"sip:us@us.example{transport_param}",
    )
    plain = GatewayEntry("plain", "sip:192.0.2.3", username="us", aor="sip:us@192.0.2.3")
    row = north._replace(uri="sip:192.0.2.1", enabled=False, socket="udp:1")
    south = GatewayEntry("south", "sip:192.0.2.2", our_name="them.example")
    assert build_gateway_set_definitions(sets, {"groups": {"rows": {"3": rows}}, "later": later}) == {
        "own": GatewaySetDefinition("free", 7, True, members=[north, plain]),
        "rows:3": GatewaySetDefinition("free", 7, True, "dispatcher", 3, [south, row]),
    }


@pytest.mark.parametrize("name", ["sbc:0", "sbc:65536", "sbc:x", "sip:sbc", "s b c", "a;lr", "a>:1"])
def test_invalid_our_name_is_rejected(name: str) -> None:
    with pytest.raises(ValidationError, match="is not a host name with a port"):
        GatewaySettings.model_validate({"uri": "sip:192.0.2.50", "our_name": name})


def test_contact_with_our_name_includes_gateway_transport(tmp_path: Path) -> None:
    members = {"north": {"uri": "sip:192.0.2.50;transport=tcp", "our_name": NAME}}
    policy = "request.record_route(); await request.relay_to('carriers')"
    kit = with_policy(tmp_path, policy, gateways={"carriers": {"members": members}})
    (listener,) = kit.world.listeners
    kit.world.worker.server_identity = ServerIdentity(
        [listener], (b"example.com",), (address_with_transport(listener, TCP),)
    )
    invite = kit.request("INVITE", "sip:+49@example.com")[-1]
    assert invite.header("Contact") == f"<sip:alice@{NAME};transport=tcp>"
    assert invite.message.values(RECORD_ROUTE)[1].startswith(b"<sip:192.0.2.100:5060;lr;r2=on;did=")
    assert invite.data.count(b";caller-at=") == 1, "only one of the two Record-Routes has the parameter"
