"""Tests for what the console shows for a given event history, on a server without a database."""

from __future__ import annotations

import re
import time
from types import SimpleNamespace

import pytest

from proxy.dialog.billing import rejection_sources
from proxy.gateways import health
from proxy.limits import causes
from proxy.limits.counters import ANSWERED_DIALOGS, CREATED_DIALOGS, FAILED_DIALOGS
from proxy.registrar.binding import Binding
from proxy.registrar.commit import commit_bindings
from proxy.shm.history import EventKind, HistoryEvent
from proxy.tracing.message_store import TracedMessage, TracedMessageStore
from tests.support.workers.console_pages import page, visible_text
from tests.support.workers.control_client import OPERATOR
from workers.control import console
from workers.control.activity.live_calls import LiveCall
from workers.control.commands import CommandRegistry
from workers.control.console.charts import DAY, build_day_charts, build_hour_charts, svg_path
from workers.control.console.ladder import build_ladder
from workers.control.health import HealthCheckResult, HealthStatus
from workers.control.number_matching import matches_phone_number, normalize_phone_number
from workers.control.operations.calls import SipMessage
from workers.runtime.metric_samples import DAY_S, METRIC_SAMPLE_INTERVAL_S, load_metric_samples, load_traffic_samples
from workers.settings.sections import Config
from workers.tables.runtime_dir import TRACED_MESSAGES_FILE
from workers.timekeeper.daily_metrics import DailyMetricsSampler
from workers.timekeeper.history import EventHistoryWriter
from workers.timekeeper.traffic_samples import TrafficSampler

NOW = int(time.time())
ALICE, BOB = b"4930555100@example.com", b"4930111222@example.com"
CALL = HistoryEvent(EventKind.CALL, NOW * 1_000, ALICE, BOB, b"203.0.113.8:5060", b"c1@x")
NORTH = {"rejected_by": rejection_sources.REJECTED_BY_GATEWAY + b"north", "gateways": b"north", "code": 403}
GATEWAYS = {"c": {"members": {"north": {"uri": "sip:192.0.2.8"}, "south": {"uri": "sip:192.0.2.9"}}}}


@pytest.fixture(autouse=True)
def current_time(monkeypatch):
    """Date the events by the test's start, because the pages read the real clock, and the import may be long ago."""
    monkeypatch.setitem(globals(), "NOW", int(time.time()))
    monkeypatch.setitem(globals(), "CALL", CALL._replace(at_ms=NOW * 1_000))


@pytest.fixture
def context(context):
    settings = {"gateways": GATEWAYS}
    config = Config.model_validate({**context.config.model_dump(exclude_unset=True), **settings})
    context.config = config
    return context


@pytest.fixture
def timekeeper(context):
    timekeeper = EventHistoryWriter(context)
    timekeeper.tick(0.0, NOW * 1_000)
    return timekeeper


@pytest.fixture(autouse=True)
def node_health(monkeypatch):
    """The result of the health check, which would otherwise miss the node's processes."""
    health = SimpleNamespace(result=HealthCheckResult(HealthStatus.SERVING, "serving"))
    monkeypatch.setattr("workers.control.operations.overview.evaluate_current_health", lambda _: health.result)
    return health


def show_time(seconds: int) -> str:
    return time.strftime("%Y-%m-%d %H:%M UTC", time.gmtime(seconds))


@pytest.mark.parametrize(
    ("written", "name", "matches"),
    [
        ("030 555100", "4930555100@x", True),
        ("+49 30 555100", "4930555100@x", True),
        ("+49 (30) 555-100", "030555100@x", True),
        ("0049 30/555100", "+4930555100@x", True),
        ("555100", "4930555100@x", True),
        ("0049 30 555100", "4930555100@x", True),
        ("+49 30 555100", "004930555100@x", True),
        ("0049 30 555100", "994930555100@x", True),
        ("49 555100", "00555100@x", True),
        ("030 555100", "4940555100@x", False),
        ("030 555100", "555100@x", True),
        ("030 55100", "55100@x", False),
        ("4930555100", "100@x", False),
        ("100", "100@x", True),
        ("555100", "5551007@x", False),
        ("30 555100 7", "555100@x", False),
        ("555100", "alice555100@x", False),
    ],
)
def test_number_matches_in_common_notations(written, name, matches):
    digits = normalize_phone_number(written)
    assert digits
    assert matches_phone_number(name.encode(), digits) == matches


@pytest.mark.parametrize("written", ["192.0.2.1", "alice", "12", "2001:db8::1", "c1@x", "555100@x", ""])
def test_non_numbers_have_no_digits(written):
    assert normalize_phone_number(written) == ""


def test_phone_is_found_by_any_notation_of_its_number(context, timekeeper):
    timekeeper.record_event(CALL._replace(code=486, rejected_by=rejection_sources.REJECTED_BY_PHONE))
    for written in ("030 555100", "+49 30 555100", "555100", "4930555100"):
        text = visible_text(page(context, q=written))
        assert "4930555100" in text
        assert "called 4930111222" in text
        assert CommandRegistry(context).call("history", [written])["events"]
    timekeeper.record_event(CALL._replace(user=b"4940555100@example.com", call_id=b"c2@x", code=486))
    assert "Numbers in the history" in page(context, q="555100")
    assert CommandRegistry(context).call("history", ["555100"])["events"] == []
    timekeeper.record_event(CALL._replace(user=b"555100@example.com", call_id=b"c3@x", code=486))
    assert "Numbers in the history" not in page(context, q="555100"), "an exact match takes precedence"


@pytest.mark.slow
@pytest.mark.parametrize("field", [name for name, value in CALL._asdict().items() if isinstance(value, bytes)])
def test_untrusted_text_is_escaped(field, context, timekeeper):
    """This holds for every event field, on every page that shows it."""
    evil = '"><i>\u202ex'.encode()  # includes a right-to-left override
    event = CALL._replace(code=403, rejected_by=rejection_sources.REJECTED_BY_GATEWAY + b"north", gateways=b"north")
    timekeeper.record_event(event._replace(**{field: evil}))
    history_event = CALL._replace(code=403, phrase=evil, call_id=evil, user=evil, callee_aor=evil, source=evil)
    for kind in EventKind:
        timekeeper.record_event(history_event._replace(kind=kind, at_ms=CALL.at_ms + kind))
    phone = Binding(b"sip:" + evil)
    phone.user_agent = evil
    commit_bindings(context.tables.location, evil, 0, [phone])
    for query in (ALICE.decode(), evil.decode(), "c1@x", "north"):
        assert not re.search("<i>|\u202e", page(context, q=query))
    assert not re.search("<i>|\u202e", page(context))
    assert not re.search("<i>|\u202e", page(context, "/phones") + page(context, "/phones", name=evil.decode()))
    assert "<i>" not in page(context, "/call", id=evil.decode())


def test_links_are_escaped_and_made_only_for_searchable_names(context, timekeeper):
    limit = rejection_sources.REJECTED_BY_CALL_LIMIT + b"trunk"
    timekeeper.record_event(CALL._replace(user=b'+1&"<@x', transferred_by=b"c@x", code=486, rejected_by=limit))
    html = page(context, q="c1@x")
    assert '<a href="/search?q=%2B1%26%22%3C%40x" title="+1&amp;&#34;&lt;@x">+1&amp;&#34;&lt;@x</a>' in html
    assert ('href="/search?q=c%40x"' in html, "q=trunk" in html, "trunk" in html) == (True, False, True)


def test_ladder_diagram_escapes_messages_including_self_addressed(context):
    store = TracedMessageStore.create(str(context.config.node.runtime_dir / TRACED_MESSAGES_FILE), 0)
    store.store(TracedMessage(0, b"<a>", b"<a>", b"c", b"<I> sip:4@x SIP/2.0\r\nTo: <b>\r\n"))
    html = page(context, q="c")
    assert ("<small>&lt;a&gt;</small>" in html, 'colspan="1" class="info"' in html) == (True, True)
    assert "&lt;I&gt; sip:4@x SIP/2.0\nTo: &lt;b&gt;\n</pre>" in html


def test_overview_lists_every_problem(context, timekeeper, node_health):
    health.set_gateway_health(
        context.tables.gateways, context.tables.gateways.find_or_allocate_row(b"south", 1), True, b"No", 0
    )
    for number in range(3):
        timekeeper.record_event(CALL._replace(call_id=b"%d" % number, phrase=b"\xe4", **NORTH))
    node_health.result = HealthCheckResult(HealthStatus.NOT_SYNCED, "apart")
    text = visible_text(page(context))
    assert "3 things need attention." in text
    assert (
        r"Apart. problem Gateway north rejected the last 3 calls: 403 \xe4. Go to north"
        " problem Gateway south is down: No." in text
    )


def test_repeated_event_is_ordered_by_last_occurrence(context, timekeeper):
    started_at = int(time.time()) - DAY_S - 60
    often = CALL._replace(at_ms=started_at * 1_000, occurrences=3, repeat_span_s=DAY_S - 120, **NORTH)
    timekeeper.record_event(often)
    timekeeper.record_event(often._replace(at_ms=(started_at + 600) * 1_000, repeat_span_s=0, code=404, call_id=b"2"))
    for path in ("/", "/carriers/north"):
        text = visible_text(page(context, path))
        assert re.findall(r"rejected by gateway \w+ ?: (\d+)", text) == ["403", "404"]
        assert re.search(f"{show_time(started_at + DAY_S - 120)} (failed )?4930555100 called", text)
        assert "rejected the last 3 calls" in text


def test_gateway_has_own_history_and_is_listed_first_when_rejecting(context, timekeeper):
    timekeeper.record_event(HistoryEvent(EventKind.GATEWAY_UP, CALL.at_ms - 1, b"south"))
    for number, name in enumerate((b"south", b"south", b"south", b"southern")):
        refused = CALL._replace(code=500 + number, call_id=b"%d" % number, gateways=name)
        timekeeper.record_event(
            refused._replace(at_ms=CALL.at_ms + number, rejected_by=rejection_sources.REJECTED_BY_GATEWAY + name)
        )
    text = visible_text(page(context, q="south"))
    assert re.findall(r"rejected by gateway south ?: \d+|up again", text) == [
        *(f"rejected by gateway south: {code}" for code in (502, 501, 500)),
        "up again",
    ]
    assert re.findall(r"(\w+) \w+ 50 % in c 0", visible_text(page(context, "/carriers"))) == ["south", "north"]


def test_phone_is_shown_with_full_aor_and_bare_address(context):
    CommandRegistry(context).call("ul_add", ["location", "alice", "sip:a@192.0.2.1:7;ob", 60])
    text = visible_text(page(context, q="alice"))
    assert re.search(r"Phones of alice@example.com .* at 192.0.2.1:7 online History of", text)
    assert 'value="ali"' in page(context, "/phones", name=" ali ")


def test_calls_of_phone_are_found_by_any_notation_of_its_number(context, timekeeper, monkeypatch):
    timekeeper.record_event(CALL._replace(code=486))
    queries = []
    console.preload()
    monkeypatch.setattr("workers.control.console.pages.search.find_phones", lambda _, name: queries.append(name))
    page(context, q="030 555100")
    assert queries == [ALICE.decode()]


def test_international_number_finds_history_of_national_form(context, timekeeper):
    timekeeper.record_event(CALL._replace(user=b"030555100@example.com", callee_aor=b"040555100@x", code=486))
    (entry,) = CommandRegistry(context).call("history", ["+49 30 555100"])["events"]
    assert entry["event"] == "called 040555100@x: ended with 486"


def failure_rows(context) -> list[str]:
    return [*map(visible_text, re.findall('(?s)<b class="count">.*?</div>', page(context)))]


def test_failures_are_grouped_by_cause_with_counts_and_examples(context, timekeeper, monkeypatch):
    timekeeper.record_event(CALL._replace(code=500, call_id=b"old"))
    for number in range(1, 31):
        call = CALL._replace(at_ms=CALL.at_ms + number, user=b"u%d@x" % number, call_id=b"%d" % number)
        timekeeper.record_event(call._replace(code=200, cause=causes.NO_AUDIO))
    silent, other = failure_rows(context)
    assert silent.startswith("30\xd7 No audio came from either party 30 different users")
    assert (re.findall(r"u\d+@x", silent), "Open rtpengine's UDP ports" in silent) == (["u30@x", "u29@x"], True)
    assert other.startswith("1\xd7 Calls ended with 500")
    monkeypatch.setattr("workers.control.operations.failures.MAX_GROUPS", 1)
    assert failure_rows(context) == [silent]


@pytest.mark.parametrize(
    ("silent_calls", "good_calls", "minutes", "is_shown"),
    [(3, 1, 1, True), (1, 0, 1, False), (3, 9, 1, False), (3, 0, 20, False)],
)
def test_headline_says_when_calls_have_no_audio(context, timekeeper, silent_calls, good_calls, minutes, is_shown):
    for number, cause in enumerate([causes.NO_AUDIO] * silent_calls + [b""] * good_calls):
        call = CALL._replace(
            at_ms=int(time.time() - 60 * minutes) * 1_000, user=b"u%d@x" % number, call_id=b"%d" % number
        )
        timekeeper.record_event(call._replace(code=200, gateways=b"north", cause=cause))
    text = visible_text(page(context))
    assert ("In 3 recent calls, no audio came" in text) == is_shown == ("1 thing needs attention" in text)


@pytest.mark.parametrize(("down", "headline"), [((1, 0), "Media relay a:1 is down."), ((1, 1), "No media relay is up")])
def test_pages_show_relays_trunks_and_weights(context, down, headline):
    relays = [
        {"url": f"udp:{name}:1", "weight": 1, "disabled": 0, "down": x} for name, x in zip("ab", down, strict=True)
    ]
    registration = {
        "AOR": "sip:192.0.2.8",
        "registrar": "sip:192.0.2.8",
        "enabled": "yes",
        "state": "WRONG_CREDENTIALS_STATE",
    }
    results = {
        "rtpengine_show": [{"Set": 0, "Nodes": relays}],
        "rtpengine_calls": [{"url": "udp:b:1", "calls": 4, "moving": 1}],
        "reg_list": {"Records": [registration]},
    }
    text = visible_text(page(context, results=results))
    for part in (headline, "The trunk registration with north fails: wrong credentials", "4 calls, 1 moving"):
        assert part in text
    assert "north up 50 % in c" in visible_text(page(context, "/carriers"))


def test_gateway_is_not_blamed_for_an_attempt_that_failed_locally(context, timekeeper):
    attempts = b'[{"gateway":"north","cause":"media_relay"}]'
    for number in range(3):
        timekeeper.record_event(
            CALL._replace(code=200, gateways=b"north south", failed_attempts=attempts, call_id=b"%d" % number)
        )
    assert "north rejected" not in page(context)


@pytest.mark.parametrize(
    ("words", "count"),
    [
        ("030 555100", 3),
        ("+49 30 555100", 3),
        ("030 555 100", 3),
        ("555100 2", 2),
        ("555100 5000", 3),
        ("555100 1 0", 1),
    ],
)
def test_history_takes_an_unquoted_number_and_still_a_count(context, timekeeper, words, count):
    for number in range(3):
        timekeeper.record_event(CALL._replace(user=b"+4930555100@x", code=500 + number, call_id=b"%d" % number))
    assert len(CommandRegistry(context).call("history", words.split())["events"]) == count


def test_gateway_rejections_are_flagged_for_an_hour_with_last_response(context, timekeeper):
    for number, (minutes, code) in enumerate(((61, 500), (59, 501), (58, 502), (57, 503))):
        assert "No problems detected." in page(context)
        at_ms = (NOW - 60 * minutes) * 1_000
        call = CALL._replace(at_ms=at_ms, call_id=b"%d" % number, **NORTH)
        timekeeper.record_event(call._replace(code=code, gateways=b"south north"))
    text = visible_text(page(context))
    assert "north rejected the last 3 calls: 503. Go to north problem Gateway south rejected the last 3" in text


def test_rejected_register_does_not_hide_when_phone_expired(context, timekeeper):
    timekeeper.record_event(HistoryEvent(EventKind.EXPIRED, 86_400_000 * 19_000, BOB))
    timekeeper.record_event(
        HistoryEvent(EventKind.REFUSED, CALL.at_ms - 1, BOB, rejected_by=rejection_sources.REJECTED_BY_AUTHENTICATION)
    )
    timekeeper.record_event(CALL._replace(code=404, rejected_by=rejection_sources.REJECTED_NO_REGISTERED_PHONE))
    assert "no phone is registered since 2022-01-0" in visible_text(page(context, q="c1@x"))


def test_history_is_limited_to_newest_events(context, timekeeper, monkeypatch):
    console.preload()
    for name in (
        "console.pages.search.MAX_EVENTS_SHOWN",
        "console.pages.carriers._MAX_EVENTS_SHOWN",
        "commands.history.MAX_LISTED_EVENTS",
    ):
        monkeypatch.setattr(f"workers.control.{name}", 2)
    for number in range(3):
        call = CALL._replace(at_ms=CALL.at_ms + number, call_id=b"%d" % number, **NORTH)
        timekeeper.record_event(call._replace(code=500 + number))
    for query in ("north", ALICE.decode()):
        assert re.findall(r"rejected by gateway \w+ ?: (\d+)", visible_text(page(context, q=query))) == ["502", "501"]
    assert len(CommandRegistry(context).call("history", [ALICE.decode(), 9])["events"]) == 2
    for group in range(3):
        timekeeper.record_event(CALL._replace(user=b"4%d777888@x" % group, call_id=b"t%d" % group, code=486))
    assert visible_text(page(context, q="777888")).count("777888@x") == 2


def test_read_only_page_has_no_buttons(context, monkeypatch):
    call = LiveCall("1", "c", "", "", frozenset(), 0, 0, "", False)
    monkeypatch.setattr("workers.control.activity.live_calls.search_live_calls", lambda *_: [call])
    for access, buttons in (("full", ["End", "Disable"]), ("support", ["End"]), ("read-only", [])):
        operator = OPERATOR._replace(access=access)
        html = page(context, operator=operator, q="x")
        assert "Ringing" in html
        assert re.findall(r">(End|Disable)<", html + page(context, "/carriers/north", operator=operator)) == buttons


def test_page_lists_failures_of_last_24_hours(context, timekeeper):
    for hours in (23, 25):
        at_ms = (NOW - 3_600 * hours) * 1_000
        timekeeper.record_event(CALL._replace(at_ms=at_ms, code=500, phrase=b"%d hours ago" % hours))
    assert timekeeper.daily_metrics_sampler.failure_events_since_update == 2
    text = visible_text(page(context))
    assert ("23 hours ago" in text, "25 hours ago" in text) == (True, False)


def test_gateway_is_not_blamed_for_rejections_by_others(context, timekeeper, monkeypatch):
    for number in range(3):
        call = CALL._replace(at_ms=CALL.at_ms + number, call_id=b"%d" % number, gateways=b"north")
        timekeeper.record_event(call._replace(code=500, rejected_by=rejection_sources.REJECTED_BY_PHONE))
    assert "No problems detected." in page(context)
    for number in range(3):  # one caller who keeps retrying
        timekeeper.record_event(CALL._replace(at_ms=CALL.at_ms + number, call_id=b"again", **NORTH))
    assert "Gateway north rejected the last 3 calls" in page(context)
    monkeypatch.setattr("workers.control.operations.failures.MAX_EVENTS_SCANNED", 4)
    for number in range(4):
        assert "Gateway north rejected" in page(context)
        carried = CALL._replace(at_ms=CALL.at_ms + 9 + number, call_id=b"s%d" % number, code=200)
        timekeeper.record_event(carried._replace(gateways=b"south"))
    assert "No problems detected." in page(context), "the gateway's earlier callers are unknown"


@pytest.mark.parametrize(("minutes", "is_blamed"), [(30, True), (70, False)])
def test_rejections_between_successful_calls_count_for_an_hour(context, timekeeper, monkeypatch, minutes, is_blamed):
    monkeypatch.setattr("workers.control.operations.failures.MAX_EVENTS_SCANNED", 2)
    now_ms = int(time.time()) * 1_000
    for ago in (90, 1):
        carried = CALL._replace(code=200, call_id=b"%d" % ago, gateways=b"south")
        timekeeper.record_event(carried._replace(at_ms=now_ms - ago * 60_000))
    timekeeper.record_event(CALL._replace(at_ms=now_ms - minutes * 60_000, occurrences=3, **NORTH))
    assert ("Gateway north rejected" in page(context)) == is_blamed


def test_pages_show_top_profile_values_and_status_of_older_version(context, monkeypatch):
    monkeypatch.setattr("workers.control.operations.calls._MAX_PROFILE_VALUES", 1)
    results = {
        "list_all_profiles": {"Profiles": [{"name": "<p>"}]},
        "profile_get_values": [{"value": "a", "count": 1}, {"value": "bb", "count": 2}],
        "cluster_status": {"Clusters": [{}, {"nodes": {"<n>": "late"}}]},
        "db_status": {"databases": [{"state": "unknown"}]},
    }
    assert "Servers <n> late Database 0 unknown" in visible_text(page(context, results=results))
    assert "by dialog profile bb <p> 2 sipherd" in visible_text(page(context, "/calls", results))


def test_gateway_is_flagged_when_its_calls_fail_over(context, timekeeper):
    for number in range(3):
        assert "No problems detected." in page(context)
        gateways = b"north south" if number else b"north"
        timekeeper.record_event(
            CALL._replace(at_ms=CALL.at_ms + number, code=200, call_id=b"%d" % number, gateways=gateways)
        )
    timekeeper.record_event(CALL._replace(at_ms=CALL.at_ms + 3, code=200, call_id=b"3", gateways=b"north south"))
    assert "Gateway north rejected the last 3 calls." in page(context)
    assert "north rejecting 50 % in c 0" in visible_text(page(context, "/carriers"))
    for to, is_blamed in (("0", False), ("1", True)):
        assert CommandRegistry(context).call("dr_gw_status", ["north", to]) == "OK"
        assert ("No problems detected." in page(context)) != is_blamed
    timekeeper.record_event(CALL._replace(at_ms=CALL.at_ms + 4, code=200, call_id=b"4", gateways=b"north"))
    assert "No problems detected." in page(context)


def test_all_gateways_tried_before_last_count_as_rejecting(context, timekeeper):
    timekeeper.record_event(CALL._replace(code=200, occurrences=3, gateways=b"north south west"))
    assert visible_text(page(context)).count("rejected the last 3 calls.") == 2


def test_frequent_failure_does_not_hide_others(context, timekeeper):
    for code in (500, 501):
        timekeeper.record_event(CALL._replace(code=code, call_id=b"%d" % code))
    assert visible_text(page(context)).count("Calls ended with 50") == 2


def test_long_lists_show_worst_entries_and_remaining_count(context, monkeypatch):
    commands = CommandRegistry(context)
    console.preload()
    for name in ("carriers.MAX_CARRIERS_SHOWN", "overview.MAX_PHONES_SHOWN"):
        monkeypatch.setattr(f"workers.control.console.pages.{name}", 1)
    assert commands.call("dr_gw_status", ["south", "0"]) == "OK"
    health.set_gateway_health(context.tables.gateways, context.tables.gateways.find_row(b"south"), True, b"x", 1)
    assert "No problems detected." in page(context), "a disabled gateway is no problem"
    for phone in ("alice", "bob"):
        commands.call("ul_add", ["location", phone, "sip:x@192.0.2.1", 60])
    gateways, phones = visible_text(page(context, "/carriers")), visible_text(page(context, "/phones"))
    assert ("south disabled 50 %" in gateways, "north" in gateways, "And 1 more." in gateways) == (True, False, True)
    assert ("alice@" in phones, "bob@" in phones, "And 1 more." in phones) == (True, False, True)


def test_day_view_has_three_graphs(context, timekeeper):
    path = context.config.node.runtime_dir / "day.json"
    day, now = DailyMetricsSampler(context), int(time.time())
    for step in range(400):
        for second in (0, 1, 100):
            day.failure_events_since_update += step % 2
            day.tick(now - (400 - step) * METRIC_SAMPLE_INTERVAL_S + second)
    assert len(load_metric_samples(path)) == DAY_S // METRIC_SAMPLE_INTERVAL_S
    assert DailyMetricsSampler(context)._samples == load_metric_samples(path), "the samples survive a restart"
    html = page(context)
    half, gap = DAY_S // 2, DAY.max_gap_s
    points = [(0, 0), (half, 5), (half + gap, 10), (half + 2 * gap + 1, 0)]
    assert (
        svg_path(points, 10, DAY, DAY_S) == "M0.0 39.0L0.0 39.0M143.0 20.5L144.0 20.5L147.0 2.0M149.0 39.0L150.0 39.0"
    )
    assert "Failures 432 in 24 hours" in visible_text(html)
    samples = [[now - DAY_S - 1, 9, 9, 9], [now - DAY_S, 1_200, 2, 3], [now, 5, 8, 4_000]]
    charts = build_day_charts([*samples, [now + 1, 9, 9, 9]], now)
    expected = ["Concurrent calls 1,200 at the peak", "Registered users 8 peak 8", "Failures 4,003 in 24 hours"]
    assert captions(charts) == expected
    assert svg_path([(0, 2), (DAY_S, 8)], 8, DAY, DAY_S) == charts[1].path
    path.write_text("[[1, 2, 3], [1, 2, 3, 4.5, 5]]")
    assert load_metric_samples(path) == [[1, 2, 3, 4]], "samples written by an older and a newer version"
    path.write_text("[1, null]")
    assert load_metric_samples(path) == []
    path.write_text('{"no": "samples"}')
    assert "Last 24 hours" not in page(context)


def captions(charts) -> list[str]:
    return [f"{chart.title} {chart.value} {chart.note}" for chart in charts]


def test_hour_graphs_follow_the_counters_across_a_reset_and_a_restart(context):
    settings = {**context.config.model_dump(exclude_unset=True), "control": {"http": "127.0.0.1:8888"}}
    context.config, table = Config.model_validate(settings), context.tables.process_table
    sampler, row = TrafficSampler(context), table.counters(context.process_table_row)
    for second in range(0, 4_001, 5):
        answered = 15 if second <= 3_640 else 5
        for column, count in ((CREATED_DIALOGS, 20), (ANSWERED_DIALOGS, answered), (FAILED_DIALOGS, 20 - answered)):
            row.add(column, count)
        if second == 1_005:
            table.reset_counter(CREATED_DIALOGS)
        elif second == 2_000:
            sampler = TrafficSampler(context)
        sampler.tick(NOW + second)
    samples = load_traffic_samples(context.config.node.runtime_dir / "hour.json")
    assert (len(samples), {sample.attempts for sample in samples}) == (360, {0, 20, 40})
    current, stalled = (captions(build_hour_charts(samples, NOW + second, True))[1:3] for second in (4_000, 4_040))
    assert current == ["Calls per second 4.0 peak 4.0", "Answer ratio 25 % 70 % in the hour"]
    assert stalled[0] == "Calls per second \N{EN DASH} peak 4.0"


def test_overview_shows_the_warnings_and_the_policy(context):
    text = visible_text(
        page(context, results={"warnings": {"Policy": "/etc/<a>.py", "Warnings": ["set `<b>`", "renew it"]}})
    )
    assert re.search("Serving, with 2 warnings.*warning Set <b>. warning Renew it.*Policy: /etc/<a>.py", text)


def test_rejected_registrations_do_not_count_as_calls_of_a_gateway(context, timekeeper):
    for number in range(5):
        user = b"%d@example.com" % number
        timekeeper.record_event(HistoryEvent(EventKind.REFUSED, NOW * 1_000, user, **NORTH))
    assert "No problems detected." in page(context)


def test_failure_shows_reason_and_warning(context, timekeeper):
    timekeeper.record_event(CALL._replace(**NORTH, details=b'Warning: 399 pbx "<no route>"'))
    assert '403 (Warning: 399 pbx "<no route>")' in visible_text(page(context))


def test_traced_calls_are_listed_newest_first(context, timekeeper):
    path = context.config.node.runtime_dir / TRACED_MESSAGES_FILE
    store = TracedMessageStore.create(str(path), 0)
    for call_id, caller in ((b"t1", ALICE), (b"t1", ALICE), (b"t2", b"carol@example.com")):
        invite = (
            b"INVITE sip:%b SIP/2.0\r\nVia: SIP/2.0/UDP 192.0.2.1;branch=z9hG4bK1\r\n"
            b"From: <sip:%b>;tag=1\r\nTo: <sip:%b>\r\nCall-ID: %b\r\nCSeq: 1 INVITE\r\n\r\n"
        ) % (BOB, caller, BOB, call_id)
        store.store(TracedMessage(NOW * 1_000_000, b"192.0.2.1:5060", b"us", call_id, invite))
    store.store(TracedMessage(0, b"a", b"b", b"t3", b"INVITE truncated"))
    assert re.findall(r'href="/call\?id=(t\d)"', page(context, "/calls")) == ["t2", "t1"]


def test_ladder_diagram_separates_callees_at_one_address():
    def traced(source, destination, line, branch, to_tag=""):
        text = (
            f"{line}\r\nVia: SIP/2.0/UDP x;branch=z9hG4bK{branch}\r\nFrom: <sip:a@x>;tag=1\r\nTo: <sip:b@x>{to_tag}\r\n"
            f"Call-ID: c\r\nCSeq: 1 {'BYE' if 'BYE' in line else 'INVITE'}\r\n\r\n"
        )
        return SipMessage(at_us=0, source=source, destination=destination, text=text)

    ladder = build_ladder(
        [
            traced("caller", "us", "INVITE sip:b@x SIP/2.0", 0),
            traced("us", "pbx", "INVITE sip:desk@x SIP/2.0", 1),
            traced("us", "pbx", "INVITE sip:mobile@x SIP/2.0", 2),
            traced("pbx", "us", "SIP/2.0 486 Busy", 1, ";tag=d"),
            traced("pbx", "us", "SIP/2.0 200 OK", 2, ";tag=m"),
            traced("us", "pbx", "BYE sip:x SIP/2.0", 3, ";tag=m"),
        ],
        {"pbx": "<north>"},
    )
    assert [arrow.span for arrow in ladder.arrows] == [2, 2, 4, 2, 4, 4]
    assert [arrow.direction for arrow in ladder.arrows] == ["right"] * 3 + ["left"] * 2 + ["right"]
    assert [line.name for line in ladder.lifelines] == ["", "", "<north>", "<north>"]


def test_command_and_page_show_a_rejection_after_which_another_gateway_answered(context, timekeeper):
    attempts = b'[{"gateway":"north","code":503,"phrase":"<Full>"}]'
    answered = CALL._replace(code=200, gateways=b"north south", number=b"1", failed_attempts=attempts)
    for number in range(3):
        timekeeper.record_event(answered._replace(call_id=b"%d" % number))
    timekeeper.record_event(CALL._replace(code=200, source=b"192.0.2.8:5060"))
    events = CommandRegistry(context).call("history", ["north"])["events"]
    rejection = 'tried north: 503 "<Full>"'
    assert [rejection in each["event"] for each in events] == [True, True, True, False]
    assert [visible_text(page(context, path)).count(rejection[1:]) for path in ("/carriers/north", "/")] == [3, 2]
    assert 'north rejected the last 3 calls: 503 "<Full>"' in visible_text(page(context))


@pytest.mark.parametrize(
    ("gateways", "attempts"),
    [
        (b"north", b'[{"destination":"192.0.2.2:5060","code":302,"cause":"redirected"}]'),
        (b"box", b'[{"destination":"192.0.2.2:5060","cause":"no_answer"}]'),
        (b"north box", b'[{"gateway":"north","code":486,"cause":"busy"}]'),
    ],
)
def test_forwarded_call_that_is_answered_is_no_failure(context, timekeeper, gateways, attempts):
    answered = CALL._replace(code=200, gateways=gateways, number=b"1", failed_attempts=attempts)
    for number in range(3):
        timekeeper.record_event(answered._replace(call_id=b"%d" % number))
    assert not re.search("×|rejected the last", visible_text(page(context)))
