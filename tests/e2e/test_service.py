"""Providers in the US and the UK, and a business, with real softphones and nothing but settings and commands."""

from __future__ import annotations

import re
import shlex
from contextlib import ExitStack
from functools import partial
from urllib.parse import quote
from urllib.request import urlopen

import pytest

from loadtests.machine.ports import find_free_port
from loadtests.nodes.servers import DOMAIN, PROJECT_ROOT, Sipherd, wait_for
from loadtests.nodes.tutorial import read_code_blocks
from loadtests.phones.baresip import Baresip, wait_for_two_way_audio
from loadtests.phones.party import AutoReplyUserAgent, SharedUdpTransport
from tests.support.servers.webhook_receiver import SECRET, receiving_events

pytestmark = [pytest.mark.ours, pytest.mark.slow]

CARRIER_HOST, PASSWORD = "127.0.0.2", "correct-horse"
PAGE = (PROJECT_ROOT / "docs/service.md").read_text()
EVENT_HANDLER = """
import sipherd

@sipherd.on_event("emergency_call")
async def alert(server, event):
    server.log("alert", dialled=event.data["number"])
"""


class Provider:
    """A server with one carrier and a webhook."""

    def __init__(self, stack, directory, country, numbers, policy=""):
        self._stack, self._directory = stack, directory
        self._tones = iter((440.0, 700.0, 1_000.0, 1_300.0))  # so that no earlier call passes for a later one
        port, webhook_port = find_free_port(), find_free_port()
        self.metrics_port = find_free_port()
        stack.callback((transport := SharedUdpTransport(("127.0.0.1", port), CARRIER_HOST)).close)
        self.carrier = AutoReplyUserAgent("", transport)
        self.events = stack.enter_context(receiving_events(webhook_port))
        settings = f"""
            [service]
            country = "{country}"
            numbers = ["{numbers}"]
            [gateways.carriers.members]
            north = {{ uri = "sip:{CARRIER_HOST}:{transport.port}" }}
            [webhook]
            url = "http://127.0.0.1:{webhook_port}/"
            secret = "{SECRET}"
            events = ["emergency_call", "spending_alert"]
            [metrics]
            listen = "127.0.0.1:{self.metrics_port}"
        """
        if policy:
            (directory / "routing.py").write_text(policy)
            settings += '[routing]\nscript = "routing.py"\n'
        self.server = Sipherd(directory, port, udp_worker_count=1, capacity=100, settings=settings)
        self.run("db create")
        stack.enter_context(self.server)
        stack.callback(self._check_log)

    def _check_log(self):
        assert "Traceback" not in self.server.log, self.server.log

    def run(self, command, stdin_text=f"{PASSWORD}\n"):
        arguments = *shlex.split(command), "-c", str(self.server.config_path)
        result = self.server.run_command(*arguments, stdin_text=stdin_text)
        assert result.returncode == 0, result
        return result.stdout + result.stderr

    def add_phones(self, *users, domain=DOMAIN):
        phones = []
        for user, tone in zip(users, self._tones, strict=False):
            options = {"domain": domain, "password": PASSWORD, "tone": tone}
            phones.append(phone := Baresip(self._directory / f"{user}@{domain}", user, self.server.port, **options))
            self._stack.callback(phone.stop)
            phone.wait_registered()
        return phones

    def add_lines(self, *numbers):
        self.run("db import -", "username,password\n" + "".join(f"{number},{PASSWORD}\n" for number in numbers))
        return self.add_phones(*numbers)

    def call_out(self, phone, number):
        """Return the number and the caller ID that the carrier gets."""
        before = len(self.carrier.received_requests("INVITE"))
        dial(phone, number)
        invite = self.carrier.expect("INVITE", after=before)
        phone.wait_event("CALL_ESTABLISHED")
        phone.command("hangup")
        self.carrier.expect("BYE", invite.get("call-id"))
        phone.wait_event("CALL_CLOSED")
        return tuple(re.search("sip:([^@]*)", text)[1] for text in (invite.uri, invite.get("from")))


def dial(phone, number):
    phone.events.clear()
    phone.command("dial", f"sip:{quote(number, safe='+*')}@{phone.domain}")


def rejection(phone, number):
    dial(phone, number)
    return phone.wait_event("CALL_CLOSED")["param"]


def talk(caller, number, callee, others=()):
    """Make a call with audio, which also rings `others`, and return the caller ID that the callee sees."""
    dial(caller, number)
    incoming, *_ = [phone.wait_event("CALL_INCOMING") for phone in (callee, *others)]
    callee.command("accept")
    caller.wait_event("CALL_ESTABLISHED")
    wait_for_two_way_audio(caller, callee)
    caller.command("hangup")
    for phone in (caller, callee, *others):
        phone.wait_event("CALL_CLOSED")
    return re.search("sip:([^@]*)", incoming["peeruri"])[1]


@pytest.fixture
def start(tmp_path):
    with ExitStack() as stack:
        yield partial(Provider, stack, tmp_path)


def test_provider_in_the_us(start):
    provider = start("US", "+1312555")
    ann, ben = provider.add_lines("+13125550100", "+13125550101")
    assert talk(ann, "5550101", ben) == ann.user
    assert provider.call_out(ann, "12025550142#") == ("+12025550142", ann.user)
    assert provider.call_out(ann, "*672025550142") == ("+12025550142", "anonymous")
    assert rejection(ben, "*722025550199") == "603 Setting Stored"
    assert provider.call_out(ann, "3125550101") == ("+12025550199", ann.user)
    provider.run(f"user set {ann.user} barred=international daily_cents=0")
    rejections = [rejection(ann, number) for number in ("18765550123", "19005550123", "2025550142")]
    assert rejections == ["403 Number barred", "403 Number barred", "403 Spending cap reached"]
    assert [provider.call_out(ann, number)[0] for number in ("988", "8005550142")] == ["988", "+18005550142"]
    provider.run(f"user suspend {ann.user}")
    assert [provider.call_out(ann, number) for number in ("988", "*67911")] == [("988", ann.user), ("911", ann.user)]
    assert [event["data"]["number"] for event in wait_for(lambda: provider.events)] == ["911"]


def test_reached_cap_is_reported_everywhere_once(start):
    provider = start("US", "+1312555")
    (ann,) = provider.add_lines("+13125550100")
    account = f"{ann.user}@{DOMAIN}"
    provider.run(f"user set {ann.user} daily_cents=1")
    provider.call_out(ann, "2025550142")
    assert [rejection(ann, "2025550142") for _ in range(2)] == 2 * ["403 Spending cap reached"]
    assert f"{account} has reached its spending cap of 0.01, with a call from 127.0.0.1" in str(
        provider.server.ctl("warnings")
    )
    with urlopen(f"http://127.0.0.1:{provider.metrics_port}/metrics") as response:
        assert f'sipherd_spending_alert{{account="{account}",source="127.0.0.1"}} 1' in response.read().decode()
    remedies = wait_for(lambda: provider.server.ctl("history", about=account).get("remedies"))
    assert "daily_cents" in remedies["spending_cap"]
    provider.call_out(ann, "911")
    wait_for(lambda: len(provider.events) > 1)
    alert, emergency = (event["data"] for event in provider.events)
    assert (alert["account"], alert["source"], alert["reason"]) == (account, "127.0.0.1", "cap_reached")
    assert emergency["number"] == "911"


def test_provider_in_the_uk(start):
    provider = start("GB", "+44207946")
    london, manchester = provider.add_lines("+442079460100", "+441614960100")
    assert talk(manchester, "02079460100", london) == manchester.user
    assert provider.call_out(manchester, "4960123") == ("+441614960123", manchester.user)
    assert provider.call_out(london, "14107400123456") == ("+447400123456", "anonymous")
    assert [provider.call_out(london, number) for number in ("999", "111")] == [
        (x, london.user) for x in ("999", "111")
    ]
    assert [rejection(london, number) for number in ("09012345678", "79460199")] == [
        "403 Number barred",
        "404 Not Found",
    ]
    assert rejection(manchester, "*26") == "603 Setting Stored"
    assert rejection(london, "01614960100") == "486 Busy Here"
    assert rejection(manchester, "*26*0") == "603 Setting Stored"
    provider.run(f"user set {manchester.user} mobile=07400123999")
    provider.carrier.auto_reply_status = 180
    assert talk(london, "01614960100", manchester) == london.user
    provider.carrier.expect("CANCEL", "sip:+447400123999@")


def test_business_of_the_manual(start):
    provider = start("US", "+1312555")
    for command in re.findall(r"(?m)^    sipherd (.*acme\.example.*)", PAGE):
        provider.run(command.replace("09:00-17:00", "00:00-24:00"))
    ann, bob = provider.add_phones("101", "102", domain="acme.example")
    (customer,) = provider.add_lines("+13125550100")
    assert talk(ann, "102", bob) == "101"
    assert talk(customer, "5550200", bob, others=[ann]) == customer.user
    assert provider.call_out(ann, "2025550142") == ("+12025550142", "+13125550201")
    assert rejection(ann, "18765550123") == "403 Number barred"
    provider.run("user set 500@acme.example forward_always=101")
    provider.carrier.auto_reply_status = 180
    dial(bob, "911")
    assert "sip:+13125550200@" in provider.carrier.expect("INVITE", "sip:911@").get("from")
    (event,) = wait_for(lambda: provider.events)  # while the call rings
    assert (event["data"]["aor"], event["data"]["public_number"]) == ("102@acme.example", "+13125550200")
    bob.command("hangup")
    bob.wait_event("CALL_CLOSED")
    assert talk(customer, "5550200", bob) == customer.user, "the callback is not forwarded"


def test_policy_of_the_manual_adds_a_setting_and_gets_the_event(start):
    provider = start("FR", "+3319900", read_code_blocks("python", "service.md")[0] + EVENT_HANDLER)
    (phone,) = provider.add_lines("+33199001234")
    provider.run(f"user set {phone.user} gold=true")
    assert provider.call_out(phone, "15") == ("15", phone.user)
    wait_for(lambda: re.search("alert.* dialled=15", provider.server.log))
