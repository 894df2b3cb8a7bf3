"""The service's calls reach the history, live calls, CDR queries and kept messages of the right accounts."""

from __future__ import annotations

import itertools
from types import SimpleNamespace

import orjson
import pytest

from loadtests.phones.wire import SAMPLE_AUDIO_SDP
from proxy.dialog.billing.call_detail import format_cdr
from proxy.dialog.view import DialogView
from proxy.numbers.home import Home
from proxy.shm.batch_scan import iter_batches
from proxy.tracing.failed_calls import MAX_CALLS_PER_MINUTE, MAX_UNAUTHENTICATED_CALLS_PER_MINUTE, FailedCallRecorder
from tests.support.features.service_site import ACME, GLOBEX, HOME, ServiceSite, list_invites
from workers.cdrs.fields import read_calling_number
from workers.cdrs.selection import parse_selection
from workers.cdrs.terms import list_terms
from workers.control.activity.events import list_account_events, list_accounts, list_call_events
from workers.control.activity.live_calls import find_ending_call, find_live_call, list_live_calls, search_live_calls
from workers.control.activity.messages import read_call_messages
from workers.control.commands import CommandRegistry
from workers.control.commands.dialog_base import mark_dialog_for_termination
from workers.control.event_text import format_event_sentence
from workers.timekeeper.history import EventHistoryWriter
from workers.tracer.kept_calls import KeptCallWriter

ANN, BEN, SALES, RIVAL = f"100@{ACME}", f"200@{ACME}", f"500@{ACME}", f"100@{GLOBEX}"
NUMBERS = {ANN: "+12125550201", BEN: "+12125550202", SALES: "+12125550200", RIVAL: "+12125550300"}
MOBILE = "+12025550142"
ALL_ACCOUNTS = (*NUMBERS, ACME, GLOBEX, HOME)


class Site(ServiceSite):
    """A site whose calls go to the real history and store of messages."""

    def __init__(self, context) -> None:
        super().__init__("US", defaults={"call_limit": 99})
        for user, number in NUMBERS.items():
            self.add(user, number, has_phone=user != SALES, **({"members": ["100", "200"]} if user == SALES else {}))
        self.context, self.writer, worker = context, EventHistoryWriter(context), self.world.worker
        self.dialogs = SimpleNamespace(tables=SimpleNamespace(dialogs=self.world.dialog_table))
        self.kept_calls = KeptCallWriter(context)
        listeners = worker.server_identity.listeners
        worker.features[FailedCallRecorder] = FailedCallRecorder(self.kept_calls.store, lambda x: listeners[x].hostport)
        self.writer.tick(0.0, worker.wall_ms)

    def talk(self, sent) -> None:
        answer = self.answer(list_invites(sent)[-1], 200)[0]
        self.follow_up(answer, "ACK")
        self.answer(self.follow_up(answer, "BYE")[-1], 200)

    def record(self) -> list[dict]:
        """Write the history as the timekeeper does, and return the CDRs."""
        calls = [call for row in self.world.dialog_table.scan(0, 1_000)[0] if not (call := DialogView(*row)).is_live]
        for call in sorted(calls, key=lambda call: call.created_ms):
            self.writer.record_ended_call(call, True)
        while self.world.log.history_events:
            self.writer.record_event(self.world.log.history_events.pop(0))
        return [orjson.loads(format_cdr(call, ())) for call in calls]

    def calls(self, account: str) -> list:
        return [each for each in list_account_events(self.context, account, 0, "", 99)[0] if each.code]

    def ladder(self, sent) -> list[str]:
        names = {host.encode(): name for name, host in self.hosts.items()}
        rows = []
        for message in read_call_messages(self.context, sent[-1].header("Call-ID")):
            source, destination = (names.get(x.partition(b":")[0]) for x in (message.source, message.destination))
            label = message.data.removeprefix(b"SIP/2.0 ").split()[0].decode()
            rows.append(f"{label} from {source}" if source else f"{label} to {destination}")
        return rows


@pytest.fixture
def site(context):
    site = Site(context)
    yield site
    assert site.count("sipherd:policy_errors") == site.count("sipherd:internal_errors") == 0


def cancel(site, sent):
    for invite in list_invites(sent):
        site.answer(invite, 180)
    site.hang_up()
    for invite in list_invites(sent):
        site.answer(invite, 487)


def with_tenants(users):
    return {*users, *(user.partition("@")[2] for user in users)}


# Ann's settings, what happens to the INVITEs, and the users beside her to whom the call belongs
OUTCOMES = {
    "answered": ({}, Site.talk, []),
    "cancelled": ({}, cancel, []),
    "busy": ({"voicemail": False}, lambda site, sent: site.answer(sent[-1], 486), []),
    "rejected": ({"do_not_disturb": True, "voicemail": False}, lambda site, sent: None, []),
    "voicemail": ({"do_not_disturb": True}, Site.talk, []),
    "forwarded": ({"forward_always": MOBILE}, Site.talk, []),
    "forwarded and missed": ({"forward_always": "200"}, cancel, [BEN]),
    "mobile answers": ({"mobile": MOBILE}, Site.talk, []),
}
# how the call is placed, and the local caller
WAYS = {
    "carrier": (lambda site: site.call_in(NUMBERS[ANN], caller="100"), []),
    "our address": (lambda site: site.request("INVITE", *address_by_ip(site), **from_carrier(site)), []),
    "other tenant": (lambda site: site.dial(RIVAL, "2125550201"), [RIVAL]),
}


def address_by_ip(site):
    return [f"sip:{NUMBERS[ANN]}@{site.world.worker.server_identity.listeners[0].host.decode()}"]


def from_carrier(site):
    """The headers name another tenant, which must not get the call for that."""
    headers = {"P-Asserted-Identity": f"<sip:{RIVAL}>", "Diversion": f"<sip:{RIVAL}>"}
    return {
        "caller": f"sip:{RIVAL}",
        "to": f"sip:{RIVAL}",
        "source": f"{site.hosts['carriers']}:5060",
        "headers": headers,
    }


@pytest.mark.parametrize(("way", "outcome"), [*itertools.product(WAYS, OUTCOMES)])
def test_call_belongs_to_exactly_its_users_however_it_is_addressed_and_ends(site, way, outcome):
    (place, callers), (settings, finish, others) = WAYS[way], OUTCOMES[outcome]
    site.set(ANN, **settings)
    sent, users = place(site), {ANN, *callers, *others}
    call_id, expected = sent[-1].header("Call-ID"), with_tenants(users)
    if outcome != "rejected":
        live = find_live_call(site.dialogs, call_id)
        assert (live.callee, live.accounts, live.answered_at) == (ANN, users, 0)
        assert {each for each in ALL_ACCOUNTS if list_live_calls(site.dialogs, each) == ([live], 1)} == expected
    finish(site, sent)
    (cdr,) = site.record()
    assert (list_live_calls(site.dialogs), find_live_call(site.dialogs, call_id)) == (([], 0), None)
    (event,) = list_call_events(site.context, call_id)
    assert (event.callee_account.decode(), list_accounts(event)) == (ANN, users)
    assert orjson.loads(event.forwards or b"null") == cdr.get("forwards")
    assert {account for account in ALL_ACCOUNTS if site.calls(account) == [event]} == expected
    assert {account for account in ALL_ACCOUNTS if select(cdr, account)} == expected


def select(cdr, account):
    selection = parse_selection(Home("US"), HOME, **{"user" if "@" in account else "tenant": account})
    return all(terms & list_terms(cdr) for terms in selection.list_term_choices()) and selection.apply(cdr)


def test_group_call_belongs_to_the_group_and_to_the_member_who_answers(site):
    site.talk(site.call_in(NUMBERS[SALES]))
    site.record()
    (event,) = site.calls(ACME)
    assert (event.callee_account.decode(), list_accounts(event)) == (SALES, {SALES, BEN})


def test_forward_is_told_in_words_with_its_cost_but_not_in_the_caller_s_cdr_extract(site):
    site.set_rates("carriers", {"1": "0.0125"}, connection_fee="0.005")
    site.set(ANN, forward_always=MOBILE)
    site.talk(site.dial(RIVAL, NUMBERS[ANN]))
    (cdr,) = site.record()
    (event,) = site.calls(ANN)
    assert (event.billed_to.decode(), event.cost.decode()) == (ANN, cdr["cost"])
    assert format_event_sentence(event, ANN.encode()).startswith(
        f"{RIVAL} called {NUMBERS[ANN]}@{GLOBEX}, forwarded by {ANN} to {MOBILE} (always), talked for 0 s, via carriers"
    )
    assert format_event_sentence(event, RIVAL.encode()).startswith(f"called {NUMBERS[ANN]}@{GLOBEX}, forwarded")
    assert [MOBILE in str(select(cdr, account)) for account in (ANN, RIVAL)] == [True, False]


@pytest.mark.parametrize("is_rejected", [False, True])
@pytest.mark.parametrize("prefix", ["", "*67"])
def test_event_says_whether_the_caller_has_withheld_its_number(site, prefix, is_rejected):
    site.set(ANN, do_not_disturb=is_rejected, voicemail=False)
    sent = site.dial(RIVAL, prefix + NUMBERS[ANN])
    if not is_rejected:
        site.talk(sent)
    (cdr,) = site.record()
    assert [event.is_withheld for event in site.calls(ANN)] == [bool(prefix)]
    assert (select(cdr, ANN)["caller"].startswith("sip:anonymous"), RIVAL in str(select(cdr, ANN))) == (
        bool(prefix),
        False,
    )


@pytest.mark.parametrize("privacy", ["none", "id"])
def test_missed_call_shows_the_caller_unless_that_is_withheld(site, privacy):
    site.set(ANN, do_not_disturb=True, voicemail=False)
    carrier = {"source": f"{site.hosts['carriers']}:5060", "headers": {"Privacy": privacy}}
    site.request("INVITE", *address_by_ip(site), caller=f"sip:{MOBILE}@carrier.example", **carrier)
    (cdr,) = site.record()
    assert read_calling_number(select(cdr, ANN)) == (MOBILE if privacy == "none" else "anonymous")


def test_wrong_password_is_a_user_s_event_only_for_a_register(site):
    for method, uri in (("INVITE", f"sip:{BEN}"), ("REGISTER", f"sip:{ACME}")):
        site.request(method, uri, caller=f"sip:{ANN}", to=f"sip:{ANN}", password="wrong")
    site.record()
    assert [(event.call_id, event.cause) for event in site.calls(ACME)] == [(b"", b"wrong_password")]


def test_failed_calls_have_a_ladder_and_answered_ones_have_none(site):
    site.set(ANN, voicemail=False, ring_seconds=5)
    site.answer((busy := site.dial(BEN, "100"))[-1], 486)
    assert site.ladder(busy) == [f"INVITE from {BEN}", f"INVITE to {ANN}", f"486 from {ANN}", f"486 to {BEN}"]
    cancel(site, cancelled := site.dial(BEN, "100"))
    expected = [f"CANCEL from {BEN}", f"CANCEL to {ANN}", f"487 from {ANN}", f"487 to {BEN}"]
    assert site.ladder(cancelled)[2:] == expected
    site.answer((unanswered := site.dial(BEN, "100"))[-1], 180)
    site.advance(6)
    site.answer(unanswered[-1], 487)
    assert site.ladder(unanswered)[1:] == [f"INVITE to {ANN}", f"CANCEL to {ANN}", f"480 to {BEN}", f"487 from {ANN}"]
    assert site.ladder(site.dial(BEN, "9")) == [f"INVITE from {BEN}", f"404 to {BEN}"]
    silent = site.dial(BEN, MOBILE)
    site.advance(40)
    assert site.ladder(silent)[:2] == [f"INVITE from {BEN}", "INVITE to carriers"]
    site.answer((group := site.call_in(NUMBERS[SALES]))[-2], 486)
    site.talk(group)
    assert site.ladder(group) == []


def test_kept_messages_have_no_credentials(site):
    body = (
        SAMPLE_AUDIO_SDP + "a=crypto:1 AES_CM_128_HMAC_SHA1_80 inline:SECRET|2^20\r\na=ice-pwd:SECRET\r\nk=SECRET\r\n"
    )
    headers = {"Contact": "<sip:b@192.0.2.7;pn-prid=SECRET>", "Content-Type": "application/sdp"}
    source = f"{site.hosts[BEN]}:5060"
    options = {"caller": f"sip:{BEN}", "source": source, "password": "secret", "headers": headers, "body": body}
    sent = site.request("INVITE", f"sip:{MOBILE}@{ACME}", **options)
    site.answer(sent[-1], 488, body=body)
    stored = b"".join(path.read_bytes() for path in site.context.config.node.runtime_dir.glob("*-calls/*"))
    assert stored.count(b"a=crypto:1 AES_CM_128_HMAC_SHA1_80 " + b"X" * 18) == 4
    assert (b"SECRET" in stored, b"response=" in stored, b"Authorization: left out" in stored) == (False, False, True)


def test_floods_have_limits_of_their_own(site):
    site.set_time("2027-01-08 10:00:00")
    scans = [
        site.request("INVITE", "sip:900@elsewhere.example") for _ in range(MAX_UNAUTHENTICATED_CALLS_PER_MINUTE + 1)
    ]
    redials = [site.dial(BEN, "9") for _ in range(MAX_CALLS_PER_MINUTE + 1)]
    calls = [*scans[-2:], *redials[-2:], site.dial(ANN, "9")]
    site.advance(60)
    assert [len(site.ladder(sent)) for sent in (*calls, site.dial(BEN, "9"))] == [2, 0, 2, 0, 2, 2]


def test_erasure_overwrites_the_account_and_leaves_the_other_party_its_call(site):
    site.set(ANN, forward_always=MOBILE, voicemail=False)
    site.answer((incoming := site.dial(RIVAL, NUMBERS[ANN]))[-1], 486)
    site.talk(site.dial(ANN, NUMBERS[RIVAL]))
    site.request("INVITE", f"sip:9@{ACME}", caller=f"sip:{ANN}", password="wrong")
    unrelated = site.dial(BEN, "9")
    site.record()
    directory, traces = site.context.config.node.runtime_dir, [ANN, NUMBERS[ANN], MOBILE, site.hosts[ANN]]

    def find_traces():
        stored = b"".join(path.read_bytes() for path in directory.rglob("*.segment"))
        return [text for text in traces if text.encode() in stored]

    assert find_traces() == traces
    assert CommandRegistry(site.context).call("history_erase", [ANN])["events"] >= 3
    assert (find_traces(), site.calls(ANN), site.ladder(incoming)) == ([], [], [])
    sentences = [format_event_sentence(event, RIVAL.encode()) for event in site.calls(RIVAL)]
    assert sorted(text.partition(",")[0].partition(":")[0] for text in sentences) == [
        "an erased user called " + f"{NUMBERS[RIVAL]}@{ACME}",
        "called an erased user",
    ]
    assert (len(site.calls(ACME)), len(site.ladder(unrelated))) == (1, 2)


def test_search_finds_the_newest_live_calls_of_an_outside_number(site):
    for user, number in ((ANN, MOBILE), (BEN, MOBILE), (RIVAL, MOBILE[:-1] + "3")):
        site.dial(user, number)
    both, newest, part = (search_live_calls(site.dialogs, *each) for each in ((MOBILE, 9), (MOBILE, 1), ("555", 9)))
    assert ({call.caller for call in both}, newest, part) == ({ANN, BEN}, both[:1], [])


def test_call_that_an_operator_has_ended_is_not_live_before_its_worker_acts(site):
    site.dial(ANN, MOBILE)
    [call], _ = list_live_calls(site.dialogs)
    [key] = (key for batch in iter_batches(site.world.dialog_table.scan, 100) for key, _ in batch)
    site.world.worker.dialog_tracker.get_dialog(key).update(mark_dialog_for_termination, 1)
    assert (list_live_calls(site.dialogs), find_live_call(site.dialogs, call.call_id)) == (([], 0), None)
    assert find_ending_call(site.dialogs, call.call_id) == call
