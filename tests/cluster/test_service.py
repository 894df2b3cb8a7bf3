"""The features of docs/service.md on the tutorial's pair, with real softphones, a database outage and a failover."""

from __future__ import annotations

import re
import sqlite3
from contextlib import ExitStack, closing
from urllib.parse import quote

from loadtests.machine.namespaces import PHONES_IP, VIRTUAL_IP
from loadtests.nodes.cdr_file import read_cdr_file
from loadtests.nodes.servers import PROJECT_ROOT, wait_for
from loadtests.phones.baresip import Baresip, wait_for_two_way_audio
from loadtests.phones.credentials import Credentials
from loadtests.phones.party import AutoReplyUserAgent, SharedUdpTransport
from loadtests.phones.phone import Phone
from tests.support.servers.tutorial_pair import CARRIERS, tutorial_pair

ALICE, BOB, CAROL, OFFLINE = (f"+493055510{digit}" for digit in range(4))
PASSWORDS = {ALICE: "secret-1", BOB: "secret-2", CAROL: "secret-3", OFFLINE: "secret-4"}
MOBILE, SERVER = "+4915112345678", (VIRTUAL_IP, 5060)
PAGE = (PROJECT_ROOT / "docs/service.md").read_text()


class Provider:
    """The pair with its gateways and three softphones. Commands run on the standby."""

    def __init__(self, pair, stack, directory):
        self.pair, self.gateways = pair, {}
        for name, host in CARRIERS.items():
            transport = SharedUdpTransport(SERVER, host, 5060)
            stack.callback(transport.close)
            self.gateways[name] = AutoReplyUserAgent("", transport)
        config = pair.nodes[0].config_path
        text = config.read_text().replace("[dialog]", "[dialog]\ndelete_delay = 1")
        config.write_text(text.replace("[service]", '[service]\nemergency_prefixes = { hamburg = "+4940198" }'))
        pair.start()
        rows = "".join(f"{user},{PASSWORDS[user]}\n" for user in (CAROL, OFFLINE))
        pair.standby.sipherd("sipherd db import -", f"username,password\n{rows}")
        phones = []
        for user, tone in ((ALICE, 440.0), (BOB, 700.0), (CAROL, 1_000.0)):
            options = {"local": PHONES_IP, "server_host": VIRTUAL_IP, "password": PASSWORDS[user], "tone": tone}
            phones.append(phone := Baresip(directory / user, user, 5060, **options))
            stack.callback(phone.stop)
            phone.wait_registered()
        self.alice, self.bob, self.carol = phones

    def set(self, user, settings):
        self.pair.standby.sipherd(f"sipherd user set {user} {settings}")

    def dial(self, phone, number):
        phone.events.clear()
        phone.command("dial", f"sip:{quote(number, safe='+*')}@{phone.domain}")

    def reach(self, name, phone, number, meanwhile=lambda: None):
        """Dial a number, and return the INVITE that a gateway answers. The call is then ended."""
        gateway = self.gateways[name]
        before = len(gateway.received_requests("INVITE"))
        self.dial(phone, number)
        meanwhile()
        invite = gateway.expect("INVITE", after=before)
        phone.wait_event("CALL_ESTABLISHED")
        phone.command("hangup")
        gateway.expect("BYE", invite.get("call-id"))
        phone.wait_event("CALL_CLOSED")
        return invite

    def rejection(self, phone, number):
        self.dial(phone, number)
        return phone.wait_event("CALL_CLOSED")["param"]

    def cdr_of(self, call_id):
        def find():
            cdrs = (cdr for node in self.pair.nodes for cdr in read_cdr_file(node.directory / "var/cdr.jsonl"))
            return next((cdr for cdr in cdrs if cdr["call_id"] == call_id), None)

        return wait_for(find, 30)

    def run_sql(self, statement):
        for node in self.pair.nodes:
            with closing(sqlite3.connect(node.directory / "var/sipherd.db")) as database:
                database.execute(statement)


def reason_of(invite):
    return re.fullmatch(r"<sip:([^@]+)@example.com>;reason=([\w-]+);counter=1", invite.get("diversion")).groups()


def reject_as_busy(phone):
    phone.wait_event("CALL_INCOMING")
    phone.command("hangup")


def forward_by_star_code(provider):
    assert provider.reach("box", provider.bob, "*21*015112345678#").uri.startswith("sip:saved@")
    assert MOBILE in provider.pair.standby.sipherd(f"sipherd user show {BOB}")
    invite = provider.reach("south", provider.alice, "555101")
    assert (invite.uri.startswith(f"sip:{MOBILE}@"), reason_of(invite)) == (True, (BOB, "unconditional"))
    assert invite.get("p-asserted-identity") == f"<sip:{ALICE}@example.com>"
    assert provider.cdr_of(invite.get("call-id"))["billed_to"] == f"{BOB}@example.com"


def reach_the_spending_cap(provider):
    commands = re.findall(r"(?m)^    (sipherd ctl spending_\w+) ", (PROJECT_ROOT / "docs/spending.md").read_text())
    show, reset = (f"{command} {BOB}@example.com" for command in commands)
    wait_for(lambda: '"spent": "0.05"' in provider.pair.standby.sipherd(show))
    provider.set(BOB, "daily_cents=9")
    assert reason_of(provider.reach("box", provider.alice, BOB)) == (BOB, "unconditional")
    assert provider.rejection(provider.bob, MOBILE) == "403 Spending cap reached"
    warning = f"{BOB}@example.com has reached its spending cap of 0.09"
    wait_for(lambda: all(warning in node.sipherd("sipherd ctl warnings") for node in provider.pair.nodes))
    provider.pair.standby.sipherd(reset)
    wait_for(lambda: all(warning not in node.sipherd("sipherd ctl warnings") for node in provider.pair.nodes))
    provider.reach("south", provider.alice, BOB)
    provider.set(BOB, "daily_cents=")
    provider.reach("box", provider.bob, "#21#")


def forward_by_condition(provider):
    provider.set(BOB, f"forward_busy={MOBILE} forward_no_answer=+4940123456 ring_seconds=5")
    invite = provider.reach("south", provider.alice, "030555101", lambda: reject_as_busy(provider.bob))
    assert reason_of(invite) == (BOB, "user-busy")
    assert reason_of(provider.reach("north", provider.alice, BOB)) == (BOB, "no-answer")
    provider.bob.wait_event("CALL_CLOSED")
    assert reason_of(provider.reach("box", provider.alice, OFFLINE)) == (OFFLINE, "unavailable")
    provider.set(OFFLINE, f"forward_unreachable={MOBILE}")
    assert reason_of(provider.reach("south", provider.alice, OFFLINE)) == (OFFLINE, "unavailable")
    provider.set(BOB, "open_days=[]")
    assert reason_of(provider.reach("box", provider.alice, BOB)) == (BOB, "time-of-day")
    provider.reach("box", provider.bob, "*26#")
    assert reason_of(provider.reach("box", provider.alice, BOB)) == (BOB, "do-not-disturb")
    provider.set(BOB, "open_days= do_not_disturb= ring_seconds=")


def reject_calls(provider):
    assert provider.rejection(provider.alice, "09001234567") == "403 Number barred"
    assert provider.rejection(provider.alice, "555199") == "404 Not Found"
    provider.set(ALICE, "call_limit=0 location=hamburg")
    assert provider.rejection(provider.alice, "040123456") == "486 Too many calls"
    assert provider.reach("north", provider.alice, "112").uri.startswith("sip:+4940198112@")
    provider.reach("box", provider.carol, "*77#")
    with Phone("+498912345", SERVER, CARRIERS["south"]) as carrier:
        carrier.send(carrier.build_request("INVITE", f"sip:{CAROL}@{VIRTUAL_IP}", headers="Privacy: id\r\n"))
        assert carrier.receive_final_response("INVITE").status == 433


def report_waiting_messages(provider):
    uri, lines = f"sip:{OFFLINE}@example.com", "Event: message-summary\r\n"
    credentials = Credentials(OFFLINE, PASSWORDS[OFFLINE])
    with Phone(OFFLINE, SERVER, PHONES_IP) as phone:
        lines += f"Contact: {phone.contact}\r\n"
        phone.send(phone.build_request("SUBSCRIBE", uri, headers=lines))
        assert credentials.store_challenge(phone.receive_final_response("SUBSCRIBE"))
        lines += credentials.authorization_header("SUBSCRIBE", uri, "once")
        phone.send(phone.build_request("SUBSCRIBE", uri, headers=lines))
        assert provider.gateways["box"].expect("SUBSCRIBE").uri.startswith(f"sip:{OFFLINE}@")
    assert provider.reach("box", provider.bob, "*97").get("p-asserted-identity") == f"<sip:{BOB}@example.com>"


def serve_without_the_database(provider):
    """Carol must be unchanged so far: a node rejects a user whose change it has noticed, but could no longer read."""
    provider.pair.wait_until_ready()
    provider.run_sql("ALTER TABLE subscriber RENAME TO away")
    assert provider.rejection(provider.bob, "#67#").startswith("503")
    invite = provider.reach("south", provider.carol, BOB, lambda: reject_as_busy(provider.bob))
    assert provider.cdr_of(invite.get("call-id"))["billed_to"] == f"{BOB}@example.com"
    assert provider.reach("north", provider.carol, "089123456").uri.startswith("sip:+4989123456@")
    assert provider.rejection(provider.carol, "555198") == "404 Not Found"
    provider.run_sql("ALTER TABLE away RENAME TO subscriber")


def fail_over_while_a_forward_rings(provider):
    pair, alice, carol = provider.pair, provider.alice, provider.carol
    pair.wait_until_ready()
    provider.set(BOB, f"forward_busy={CAROL}")
    provider.dial(alice, BOB)
    reject_as_busy(provider.bob)
    incoming = carol.wait_event("CALL_INCOMING")
    assert incoming["peeruri"].startswith(f"sip:{ALICE}@")
    active, standby = pair.active, pair.standby
    wait_for(lambda: str(standby.ctl("dlg_list")).count(CAROL))
    active.kill_all_processes()
    wait_for(lambda: pair.active is standby, 30)
    carol.command("accept")
    alice.wait_event("CALL_ESTABLISHED")
    wait_for_two_way_audio(alice, carol)
    alice.command("hangup")
    active.start()  # the CDR waits for the peer, which might know more about the call
    cdr = provider.cdr_of(incoming["id"])
    assert (cdr["code"], cdr["billed_to"], cdr["forwards"][0]["target"]) == (200, f"{BOB}@example.com", CAROL)


def throttle_a_password_guesser(provider):
    with Phone(OFFLINE, SERVER, PHONES_IP) as guesser:
        for attempt in range(25):
            guesser.send_request_with_digest_auth("REGISTER", "", Credentials(OFFLINE, f"guess-{attempt}"))
    wait_for(lambda: "reason=throttled" in provider.pair.active.log)


def test_every_feature_works_with_softphones(tmp_path):
    with tutorial_pair(tmp_path, "\n[workers]\nudp = 1\n") as pair, ExitStack() as stack:
        provider = Provider(pair, stack, tmp_path)
        forward_by_star_code(provider)
        reach_the_spending_cap(provider)
        forward_by_condition(provider)
        serve_without_the_database(provider)
        reject_calls(provider)
        report_waiting_messages(provider)
        fail_over_while_a_forward_rings(provider)
        throttle_a_password_guesser(provider)
        assert not any("policy failed" in node.log for node in pair.nodes)
