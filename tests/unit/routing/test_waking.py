"""Calls to phones that sleep: who gets a push, who rings when, and what the caller hears."""

from __future__ import annotations

import json
import os
from pathlib import Path
from typing import Any

import pytest

from proxy.api.server import Task
from proxy.constants import STREAM_LISTENERS, TCP
from proxy.core.local_names import Identity
from proxy.features.lookups.http_lookup import PUSH_URL, HttpAnswer, HttpLookup, Lookups
from proxy.features.push.wake_up import Waker, caller_shown
from proxy.features.stored_requests.request_store import KeptRequests
from proxy.registrar.push import PushRules
from proxy.registrar.rules import RegistrarRules
from proxy.shm.flows import Flows, FlowTable
from proxy.shm.location_table import LocationTable
from proxy.sip.address import Address, address_by
from proxy.sip.header_ids import FROM
from tests.scenarios.telephone import Telephone
from tests.scenarios.world import World
from tests.unit.routing.bench import relay_of, request
from workers.testing.fake_worker import Sent, address
from workers.testing.policy_kit import PolicyKit, Web

POLICY = Path(__file__).resolve().parents[3] / "conf" / "routing.py"
TOKEN = ";pn-provider=apns;pn-param=TEAM.org.example.voip;pn-prid=00fc13ad"
CALL = {"provider": "apns", "param": "TEAM.org.example.voip", "prid": "00fc13ad"}


class Phones:
    """A proxy with one mobile phone, which comes and goes by TCP, and desk phones by UDP."""

    def __init__(self, folder: Path, rows: int = 100, policy: Path = POLICY) -> None:
        self.kit = PolicyKit(policy)
        self.kit.web.answers[PUSH_URL] = (200, b"")
        self.table = LocationTable.create(str(folder / "waking.table"), rows)
        self.open = FlowTable.create(0, 7)
        self.open.begin()
        self.slot = 0
        self.way: Address | None = None
        self.prepare(os.getpid())

    def prepare(self, process: int) -> None:
        """What a worker has beside its core."""
        worker = self.kit.world.worker
        here = address("192.0.2.100:5060")
        worker.identity = Identity([here], (b"example.com",), (address_by(here, TCP),))
        worker.registrar.rules = RegistrarRules(
            [b"example.com"], push=PushRules((b"apns",), 604_800), expires_jitter=0.0
        )
        worker.flows = Flows([self.open])
        worker.features[Lookups] = self.kit.web
        worker.features[KeptRequests] = KeptRequests(worker, self.table, process)
        worker.features[Waker] = Waker(worker, worker.features.get(KeptRequests))

    def register(
        self, token: str = TOKEN, port: int = 0, connects: bool = True, outbound: str = ""
    ) -> None:
        """The phone connects from a new port and registers."""
        self.slot += 1
        if connects:
            place = address(f"203.0.113.9:{40_000 + self.slot}")
            flow = self.open.open(self.slot, STREAM_LISTENERS, TCP, False, 0, place.sockaddr)
            self.way = address_by(place, TCP, flow)
        text = f"""
            REGISTER sip:example.com SIP/2.0
            Via: SIP/2.0/TCP 10.0.0.7:5060;branch=z9hG4bK-r{self.slot}
            Max-Forwards: 70
            From: <sip:bob@example.com>;tag=r
            To: <sip:bob@example.com>
            Call-ID: registration
            CSeq: {self.slot} REGISTER
            Contact: <sip:bob@10.0.0.7:{port or 5060 + self.slot};transport=tcp{token}>{outbound}
            Supported: outbound
            Expires: 604800
            Content-Length: 0
            """
        data = "\r\n".join(line.strip() for line in text.strip().splitlines()) + "\r\n\r\n"
        (answer,) = self.kit.world.deliver(data.encode(), self.way, STREAM_LISTENERS)
        assert answer.message.status == 200

    def sleep(self) -> None:
        """Its connection closes."""
        self.open.close(self.slot)

    @property
    def waiting(self) -> int:
        """How many requests wait."""
        return len(self.kit.world.worker.features[KeptRequests].rows())

    @property
    def pushes(self) -> list[dict[str, str]]:
        """What the service has been told."""
        return [json.loads(body or b"") for url, body in self.kit.web.asked if url == PUSH_URL]

    def goes_to_phone(self, sent: list[Sent]) -> Sent:
        """The one message that went to it, by the connection it has now."""
        (one,) = [each for each in sent if each.to == self.way]
        return one


@pytest.fixture
def phones(tmp_path: Path) -> Phones:
    phones = Phones(tmp_path)
    phones.register()
    return phones


def statuses(sent: list[Sent]) -> list[int]:
    return [each.message.status for each in sent if not each.message.is_request]


def test_the_connection_of_a_phone_is_one_that_somebody_needs(phones):
    assert phones.open.is_bound(phones.way.flow)


def test_who_is_awake_is_called_and_gets_no_push(phones):
    sent = phones.kit.request("INVITE", "sip:bob@example.com")
    invite = phones.goes_to_phone(sent)
    assert "00fc13ad" not in invite.data.decode()
    phones.kit.answer(invite, 180)
    phones.kit.advance(5)
    assert phones.pushes == []
    assert phones.waiting == 0


def test_a_sleeper_gets_a_push_and_rings_when_it_comes(phones):
    phones.sleep()
    kit = phones.kit
    assert statuses(kit.request("INVITE", "sip:bob@example.com")) == [100]
    caller = {"caller": "sip:alice@example.com", "name": ""}
    assert phones.pushes == [{"event": "call", **CALL, "call_id": "kit-1", **caller}]
    assert phones.waiting == 1
    assert kit.advance(8) == []
    phones.register()
    phones.sleep()  # and has lost its way before anybody looked
    assert kit.advance(1) == []
    phones.register()
    invite = phones.goes_to_phone(kit.advance(1))
    assert invite.line == "INVITE sip:bob@10.0.0.7:5063;transport=tcp;wakes"
    assert kit.advance(1) == []
    assert phones.waiting == 0
    assert statuses(kit.answer(invite, 180)) == [180]
    assert statuses(kit.answer(invite, 200)) == [200]
    assert len(phones.pushes) == 1
    names = ("pushes_sent", "phones_woken", "pushes_refused")
    assert [kit.count(f"sipherd:{name}") for name in names] == [1, 1, 0]


FOR_EACH = """
async def on_request(request):
    if request.method == "REGISTER":
        return request.save()
    phones = request.lookup()
    request.add_header("Alert-Info", "<bell>", phones[0])
    request.relay(phones)
"""


def test_lines_for_one_phone_reach_it_when_it_has_woken_up(tmp_path):
    (tmp_path / "routing.py").write_text(FOR_EACH)
    phones = Phones(tmp_path, policy=tmp_path / "routing.py")
    phones.register()
    phones.sleep()
    phones.kit.request("INVITE", "sip:bob@example.com")
    phones.register()
    assert phones.goes_to_phone(phones.kit.advance(0.3)).header("Alert-Info") == "<bell>"


def test_lines_for_one_phone_reach_it_by_its_other_flow(tmp_path):
    (tmp_path / "routing.py").write_text(FOR_EACH)
    phones = Phones(tmp_path, policy=tmp_path / "routing.py")
    for flow in (1, 2):
        phones.register("", outbound=f';+sip.instance="<urn:uuid:1>";reg-id={flow}')
    first = phones.goes_to_phone(phones.kit.request("INVITE", "sip:bob@example.com"))
    second = phones.kit.answer(first, 430)[-1]
    assert (second.to.port, second.header("Alert-Info")) == (40_001, "<bell>")


def test_nobody_comes_in_the_place_of_a_phone_that_sleeps(phones):
    """Another one of the same user, with a token of its own."""
    phones.sleep()
    phones.kit.request("INVITE", "sip:bob@example.com")
    phones.register(TOKEN.replace("00fc", "11fc"))
    assert phones.kit.advance(1) == []
    assert phones.waiting == 1


def test_nobody_is_told_that_a_message_comes_no_more(phones):
    """Linphone has a token of its own for messages."""
    params = ";pn-provider=apns;pn-param=TEAM.org.linphone.phone.remote&voip"
    phones.register(params + ";pn-prid=AAAA:remote&BBBB:voip")
    phones.sleep()
    phones.kit.request("MESSAGE", "sip:bob@example.com")
    phones.kit.advance(21)
    told = {each["prid"]: each["event"] for each in phones.pushes}
    assert told == {"00fc13ad": "message", "AAAA": "message"}


@pytest.mark.parametrize(
    ("caller", "shown"),
    [
        ('"Alice" <sip:101@example.com>;tag=1', ("sip:101@example.com", "Alice")),
        ('"Alice" <sip:101@example.com>;tag=1\r\nPrivacy: id', ("", "")),
        (f'"{"A" * 300}" <sip:101@example.com>;tag=1', ("sip:101@example.com", "A" * 256)),
        ('"Anonymous" <sip:anonymous@anonymous.invalid>;tag=1', ("", "")),
        ('"Somebody" <sip:x17@unknown.invalid>;tag=1', ("", "")),
        ('"Somebody" <sip:Anonymous@example.com>;tag=1', ("", "")),
    ],
)
def test_a_push_says_who_calls_unless_that_is_withheld(phones, caller, shown):
    phones.sleep()
    lines = [
        "INVITE sip:bob@example.com SIP/2.0",
        "Via: SIP/2.0/UDP 192.0.2.1:5060;branch=z9hG4bK-1",
        "Max-Forwards: 70",
        f"From: {caller}",
        "To: <sip:bob@example.com>",
        "Call-ID: 1",
        "CSeq: 1 INVITE",
        "P-Asserted-Identity: <sip:101@example.com>",
        "Contact: <sip:101@192.0.2.1>",
    ]
    phones.kit.receive("\r\n".join([*lines, "", ""]).encode())
    (push,) = phones.pushes
    assert (push["caller"], push["name"]) == shown


def test_a_push_names_who_calls_as_the_phone_will_hear_it(tmp_path):
    relay = relay_of(World(tmp_path), request())
    relay.rename(FROM, b'"Sales" <sip:100@example.com>;tag=a')
    assert caller_shown(relay) == {"caller": "sip:100@example.com", "name": "Sales"}
    relay.rename(FROM, b'"%b" <sip:%b@example.com>;tag=a' % ("ä".encode() * 300, b"1" * 300))
    assert caller_shown(relay) == {"caller": "sip:" + "1" * 252, "name": "ä" * 256}
    relay.rename(FROM, b'"J\xf6rg" <sip:100@example.com>;tag=a')
    assert caller_shown(relay)["name"] == "J\ufffdrg"
    relay.changes.add(b"Privacy", b"id")
    assert caller_shown(relay) == {"caller": "", "name": ""}


@pytest.mark.parametrize(("after", "within"), [(0.5, 0.2), (5.5, 0.2), (8.5, 1.0)])
def test_a_phone_that_comes_soon_is_found_sooner(phones, after, within):
    phones.sleep()
    phones.kit.request("INVITE", "sip:bob@example.com")
    phones.kit.advance(after)
    phones.register()
    assert phones.goes_to_phone(phones.kit.advance(within)).message.method == "INVITE"


def test_two_phones_that_sleep_are_waited_for_each(phones):
    phones.register(TOKEN.replace("00fc", "11fc"))
    for slot in (1, 2):
        phones.open.close(slot)
    phones.kit.request("INVITE", "sip:bob@example.com")
    assert (phones.waiting, len(phones.pushes)) == (2, 2)


def test_a_desk_phone_rings_meanwhile_and_either_may_answer(phones):
    phones.kit.register("sip:bob@example.com", "sip:bob@192.0.2.2:5060")
    phones.sleep()
    kit = phones.kit
    _, desk = kit.request("INVITE", "sip:bob@example.com")
    kit.answer(desk, 180)
    phones.register()
    mobile = phones.goes_to_phone(kit.advance(0.3))
    kit.answer(mobile, 180)
    sent = kit.answer(mobile, 200)
    assert [str(each).split()[1] for each in sent] == ["200", "CANCEL"]


@pytest.mark.parametrize(
    ("method", "told"), [("INVITE", ["call", "cancel"]), ("MESSAGE", ["message"])]
)
def test_the_desk_phone_answers_before_the_other_comes(phones, method, told):
    phones.kit.register("sip:bob@example.com", "sip:bob@192.0.2.2:5060")
    phones.sleep()
    desk = phones.kit.request(method, "sip:bob@example.com")[-1]
    assert statuses(phones.kit.answer(desk, 200)) == [200]
    phones.kit.advance(0.3)
    assert (phones.waiting, [each["event"] for each in phones.pushes]) == (0, told)
    phones.register()
    assert phones.kit.advance(1) == []


def test_a_message_that_the_desk_phone_has_taken_leaves_no_cycle(phones):
    phones.kit.register("sip:bob@example.com", "sip:bob@192.0.2.2:5060")
    phones.sleep()
    desk = phones.kit.request("MESSAGE", "sip:bob@example.com")[-1]
    branches = phones.kit.world.layer.servers.of("MESSAGE")[0].user.context.branches
    phones.kit.answer(desk, 200)
    phones.kit.advance(40)
    assert [branch.context for branch in branches] == [None, None]


def test_a_desk_phone_that_is_busy_waits_for_the_other(phones):
    phones.kit.register("sip:bob@example.com", "sip:bob@192.0.2.2:5060")
    phones.sleep()
    _, desk = phones.kit.request("INVITE", "sip:bob@example.com")
    assert statuses(phones.kit.answer(desk, 486)) == []
    assert statuses(phones.kit.advance(19)) == []
    assert set(statuses(phones.kit.advance(2))) == {486}
    assert phones.kit.count("sipherd:phones_too_late") == 1


def test_who_declines_for_all_ends_it(phones):
    phones.kit.register("sip:bob@example.com", "sip:bob@192.0.2.2:5060")
    phones.sleep()
    _, desk = phones.kit.request("INVITE", "sip:bob@example.com")
    assert statuses(phones.kit.answer(desk, 603)) == [603]


def test_the_caller_hangs_up(phones):
    phones.sleep()
    phones.kit.request("INVITE", "sip:bob@example.com")
    assert sorted(statuses(phones.kit.hang_up())) == [200, 487]
    phones.register()
    assert phones.kit.advance(1) == []
    assert [each["event"] for each in phones.pushes] == ["call", "cancel"]


@pytest.mark.parametrize("patience", [5.0, 20.0])
def test_a_phone_that_never_comes_is_waited_for_as_the_settings_say(phones, patience):
    push = PushRules((b"apns",), 604_800, patience=patience)
    phones.kit.world.worker.registrar.rules = RegistrarRules([b"example.com"], push=push)
    phones.sleep()
    phones.kit.request("INVITE", "sip:bob@example.com")
    assert statuses(phones.kit.advance(patience - 1)) == []
    assert set(statuses(phones.kit.advance(2))) == {480}
    assert phones.waiting == 0
    assert [each["event"] for each in phones.pushes] == ["call", "cancel"]


def test_a_message_wakes_too_and_nothing_else(phones):
    phones.sleep()
    assert phones.kit.request("MESSAGE", "sip:bob@example.com") == []
    assert [each["event"] for each in phones.pushes] == ["message"]
    phones.register()
    message = phones.goes_to_phone(phones.kit.advance(0.3))
    assert statuses(phones.kit.answer(message, 200)) == [200]
    phones.goes_to_phone(phones.kit.request("OPTIONS", "sip:bob@example.com"))
    phones.kit.advance(5)
    phones.kit.world.unreachable.add(phones.way)
    for _ in range(2):
        assert statuses(phones.kit.request("OPTIONS", "sip:bob@example.com")) == [480]
        phones.sleep()
    assert len(phones.pushes) == 1
    phones.kit.world.worker.registrar.rules = RegistrarRules([b"example.com"])  # by a reload
    assert statuses(phones.kit.request("MESSAGE", "sip:bob@example.com")) == [480]


def test_a_phone_that_seems_awake_and_says_nothing(phones):
    kit = phones.kit
    phones.goes_to_phone(kit.request("INVITE", "sip:bob@example.com"))
    kit.advance(0.9)
    assert phones.pushes == []
    kit.advance(1.1)
    assert [each["event"] for each in phones.pushes] == ["call"]
    phones.register()
    invite = phones.goes_to_phone(kit.advance(0.3))
    assert statuses(kit.answer(invite, 486)) == [486]


def test_a_phone_comes_by_another_connection_with_the_contact_that_it_had(phones):
    phones.register(port=5999)
    phones.goes_to_phone(phones.kit.request("INVITE", "sip:bob@example.com"))
    phones.register(port=5999)
    assert phones.goes_to_phone(phones.kit.advance(0.3)).message.method == "INVITE"


def test_a_phone_that_registers_by_the_same_connection(phones):
    """TCP has lost nothing: only at another contact it is called anew."""
    phones.register(port=5999)
    phones.kit.request("INVITE", "sip:bob@example.com")
    phones.register(port=5999, connects=False)
    assert phones.kit.advance(0.5) == []
    phones.kit.request("INVITE", "sip:bob@example.com")
    phones.register(port=6000, connects=False)
    assert phones.goes_to_phone(phones.kit.advance(0.5)).message.method == "INVITE"


def test_a_phone_that_is_silent_for_good_gets_one_push(phones):
    phones.kit.request("INVITE", "sip:bob@example.com")
    assert 408 in statuses(phones.kit.advance(40))
    assert ([each["event"] for each in phones.pushes], phones.waiting) == (["call", "cancel"], 0)


def test_who_answers_late_is_called_though_its_token_is_old(phones):
    phones.kit.web.answers[PUSH_URL] = (410, b"")
    invite = phones.goes_to_phone(phones.kit.request("INVITE", "sip:bob@example.com"))
    assert statuses(phones.kit.advance(25)) == []
    assert len(phones.pushes) == 1
    assert statuses(phones.kit.answer(invite, 200)) == [200]


@pytest.mark.parametrize("status", [200, 603])
def test_a_phone_that_says_nothing_is_left_alone_once_another_has_answered(phones, status):
    kit = phones.kit
    kit.register("sip:bob@example.com", "sip:bob@192.0.2.2:5060")
    sent = kit.request("INVITE", "sip:bob@example.com")
    phones.goes_to_phone(sent)
    kit.answer(next(one for one in sent if "192.0.2.2:5060" in one.line), status)
    phones.sleep()
    kit.world.unreachable.add(phones.way)
    kit.advance(40)
    assert phones.pushes == []


@pytest.mark.parametrize("rings", [False, True])
def test_who_rings_hears_of_the_end_by_sip_alone(phones, rings):
    kit = phones.kit
    invite = phones.goes_to_phone(kit.request("INVITE", "sip:bob@example.com"))
    kit.advance(2)
    if rings:
        kit.answer(invite, 180)
    kit.hang_up()
    kit.advance(1)
    assert [each["event"] for each in phones.pushes] == ["call", "cancel"][: 2 - rings]


def test_who_has_refused_a_call_is_not_told_that_it_is_over(phones):
    invite = phones.goes_to_phone(phones.kit.request("INVITE", "sip:bob@example.com"))
    phones.kit.advance(2)
    phones.kit.answer(invite, 486)
    phones.kit.advance(1)
    assert [each["event"] for each in phones.pushes] == ["call"]


def test_nobody_is_woken_for_what_is_over(phones):
    """The caller has hung up, or another phone has the message."""
    kit = phones.kit
    invite = phones.goes_to_phone(kit.request("INVITE", "sip:bob@example.com"))
    kit.hang_up()
    kit.answer(invite, 430)
    kit.register("sip:bob@example.com", "sip:bob@192.0.2.2:5060")
    sent = kit.request("MESSAGE", "sip:bob@example.com")
    kit.answer(next(one for one in sent if one.to != phones.way), 200)
    kit.answer(phones.goes_to_phone(sent), 430)
    assert phones.pushes == []


def test_what_wakes_nobody_is_not_sent_again_when_a_flow_has_failed(phones):
    sent = phones.goes_to_phone(phones.kit.request("INFO", "sip:bob@example.com"))
    assert [each.line for each in phones.kit.answer(sent, 430)] == ["430 Answer"]


def test_a_connection_that_is_found_closed(phones):
    phones.kit.world.unreachable.add(phones.way)
    assert statuses(phones.kit.request("INVITE", "sip:bob@example.com")) == [100]
    assert [each["event"] for each in phones.pushes] == ["call"]
    phones.register()
    assert phones.goes_to_phone(phones.kit.advance(0.3)).message.method == "INVITE"


@pytest.mark.parametrize("sleeps", [True, False])
def test_a_phone_that_is_woken_has_its_share_of_the_breadth(phones, sleeps):
    phones.kit.register("sip:bob@example.com", "sip:bob@192.0.2.2:5060")
    phones.sleep() if sleeps else phones.kit.world.unreachable.add(phones.way)
    phones.kit.request("INVITE", "sip:bob@example.com", headers={"Max-Breadth": "8"})
    phones.register()
    assert phones.goes_to_phone(phones.kit.advance(0.3)).header("Max-Breadth") == "4"


@pytest.mark.parametrize(
    ("status", "heard", "refused", "waiting"),
    [(410, [100, 480, 480], 1, 0), (503, [100, 100], 2, 2)],
)
def test_only_a_token_that_nobody_knows_any_more_is_forgotten(
    phones, status, heard, refused, waiting
):
    phones.sleep()
    phones.kit.web.answers[PUSH_URL] = (status, b"")
    sent = [one for _ in "12" for one in phones.kit.request("INVITE", "sip:bob@example.com")]
    assert statuses(sent) == heard
    assert (phones.kit.count("sipherd:pushes_refused"), phones.waiting) == (refused, waiting)


@pytest.mark.parametrize("comes", [False, True])
def test_the_push_service_may_take_its_time(phones, comes):
    """It is not waited for, and what it says of the token counts unless the phone has come."""
    phones.sleep()
    asked: list[tuple[HttpLookup, Any]] = []

    class Slow(Web):
        def ask(self, *question: Any) -> HttpLookup:
            asked.append((HttpLookup(), question))
            return asked[-1][0]

    phones.kit.world.worker.features[Lookups] = Slow()
    assert statuses(phones.kit.request("INVITE", "sip:bob@example.com")) == [100]
    answer, question = asked[0]
    assert question[2:4] == ("application/json", 10.0)
    if comes:
        phones.register()
        phones.kit.advance(0.3)
    answer.finish(HttpAnswer(410))
    assert statuses(phones.kit.world.collect()) == [480][comes:]
    phones.sleep()
    phones.kit.request("INVITE", "sip:bob@example.com")
    assert len(asked) == 1 + comes


def test_a_phone_that_comes_back_to_the_same_place_hears_at_once(phones):
    """By UDP: the next repetition would be seconds away."""
    kit, carol = phones.kit, Telephone("carol", address("192.0.2.5:5060"))
    ours = [address("192.0.2.100:5060"), address("192.0.2.100:5070")]
    kit.world.worker.identity = Identity(ours, (b"example.com",))
    kit.world.deliver(carol.register(contact=f"<{carol.contact}{TOKEN}>"), carol.at, 1)
    kit.request("INVITE", "sip:carol@example.com")
    assert len(kit.advance(3.6)) == 3
    assert [each["event"] for each in phones.pushes] == ["call"]
    kit.world.deliver(carol.register(contact=f"<{carol.contact}{TOKEN}>"), carol.at, 1)
    (again,) = kit.advance(0.4)
    assert (again.to, again.listener, again.message.method) == (carol.at, 1, "INVITE")
    assert kit.advance(1) == []


def test_a_caller_hears_at_once_that_somebody_has_to_wake_up(phones):
    """Others find his request, so he need not repeat it."""
    phones.sleep()
    phones.kit.world.worker.trying_after = 0.2
    assert phones.kit.request("INVITE", "sip:bob@example.com") == []
    assert statuses(phones.kit.advance(0.3)) == [100]


@pytest.mark.parametrize("token", [TOKEN, ""])
def test_work_by_the_clock_knows_who_can_be_woken(phones, token):
    phones.register(token=token)
    phones.sleep()
    found = Task(phones.kit.world.worker).lookup("sip:bob@example.com")
    assert len([each for each in found if b":5062" in each.uri]) == bool(token)


def test_a_full_table_refuses(phones, monkeypatch):
    phones.sleep()
    monkeypatch.setattr(
        phones.kit.world.worker.features.get(KeptRequests), "keep", lambda *_: False
    )
    assert statuses(phones.kit.request("INVITE", "sip:bob@example.com")) == [100, 480]
    assert phones.pushes == []
    assert phones.kit.count("sipherd:pushes_refused") == 1


def test_the_next_worker_goes_on(phones):
    phones.sleep()
    kit = phones.kit
    kit.request("INVITE", "sip:bob@example.com")
    (row,) = phones.kit.world.worker.features[KeptRequests].rows()
    kit.world.start_worker()
    phones.prepare(os.getpid() + 1)
    kit.world.core.receive_batch([(row.listener, row.sockaddr, 0, row.data)])
    kit.world.collect()
    assert phones.waiting == 1
    phones.register()
    invite = phones.goes_to_phone(kit.advance(0.3))
    assert statuses(kit.answer(invite, 200)) == [200]
    assert len(phones.pushes) == 1
    assert phones.waiting == 0


def test_the_next_worker_waits_no_longer_than_the_first_would_have(phones):
    phones.sleep()
    kit = phones.kit
    kit.request("INVITE", "sip:bob@example.com")
    (row,) = kit.world.worker.features[KeptRequests].rows()
    kit.advance(15)
    kit.world.start_worker()
    phones.prepare(os.getpid() + 1)
    kit.world.core.receive_batch([(row.listener, row.sockaddr, 0, row.data)])
    assert 480 in statuses(kit.advance(5.5))


def test_who_cannot_be_reached_by_his_connection_is_not_there(tmp_path):
    """RFC 5626 §5.3: at a 500 his caller would try another server."""
    phones = Phones(tmp_path)
    phones.register(token="")
    phones.kit.world.unreachable |= {phones.way}
    phones.kit.world.worker.features[Waker] = None
    sent = phones.kit.request("INVITE", "sip:bob@example.com")
    assert statuses(sent)[-1] == 480


def test_nothing_is_kept_in_a_row_that_is_locked(phones):
    table, world = phones.table, phones.kit.world
    table.acquire(table.hash_of(b"key") & table.stripe_mask)
    assert not world.worker.features[KeptRequests].keep(
        b"key", relay_of(world, request()), world.worker.wall + 9
    )
    table.arena.unlock(table.stripe_at(table.hash_of(b"key")))
