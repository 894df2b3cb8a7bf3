"""The notifier over real tables: whom it has told, when somebody has died or changed his mind."""

from __future__ import annotations

import os
import time

import pytest

from proxy.limits.counters import LOCK_TIMEOUTS
from proxy.registrar.binding import Binding
from proxy.registrar.commit import commit_bindings
from proxy.shm.changes import READERS, ChangeRing
from proxy.shm.cluster_page import ClusterPage
from proxy.shm.row_page import RowPage
from proxy.shm.table_ids import DIALOGS, LOCATION, READER_NOTIFIER, SCRIPTS
from proxy.sip.message import parse
from proxy.sip.scanner import hash_call_id
from proxy.subscriptions.notification import Notice
from proxy.subscriptions.subscriptions import ACCOUNT, EVENT, TAG, WATCHED, WATCHER, name_of
from proxy.versions.hlc import HybridClock
from tests.unit.dialog.calling import invite, response
from workers.notifier.process import REST_MS, TURN_MS, Lamps
from workers.runtime.child import Child
from workers.runtime.dialogs import subscriptions_of, tracker_of
from workers.runtime.internal_messages import InternalMessage, owner_of
from workers.settings.sections import Config
from workers.tables.shared_files import CHANGE_UNITS
from workers.tables.users import DOMAINS, LIST_COUNT

BOB = b"bob@example.com"


@pytest.fixture
def config(config: Config) -> Config:
    kept = {name: getattr(config, name).model_dump() for name in ("node", "location")}
    return Config.model_validate({**kept, "dialog": {"enabled": True, "capacity": 100}})


class Office:
    """Somebody who watches bob, and what workers are told to send him."""

    def __init__(self, child: Child) -> None:
        self.child, self.now, self.wall_ms = child, 100.0, time.time_ns() // 1_000_000
        self.start()
        self.tracker = tracker_of(child, HybridClock())

    def start(self) -> None:
        tables = self.child.tables
        subscriptions = subscriptions_of(self.child, HybridClock())
        self.lamps = Lamps(self.child, subscriptions, tables.dialogs)
        self.subscriptions = subscriptions

    def watch(self, event: bytes = b"dialog", whom: bytes = BOB, who: bytes = b"104") -> None:
        watcher = Binding(b"sip:104@192.0.2.4", b"watching", 1)
        watcher.instance, watcher.origin = name_of(b"watching", b"t"), 7
        watcher.modified = self.wall_ms // 1_000
        watcher.expires = watcher.modified + 600
        told = {WATCHER: b"sip:%b@x" % who, EVENT: event, WATCHED: b"sip:" + whom, TAG: b"u"}
        watcher.later = {**told, ACCOUNT: who + b"@x"}
        assert self.subscriptions.put(whom, watcher, self.wall_ms)

    def ring(self, whom: bytes = BOB, number: int = 1) -> None:
        self.tracker.store.set_time(self.wall_ms)
        self.call = self.tracker.create(parse(invite(number).data.replace(BOB, whom)), b"s:1")
        self.call.answered(response(200), b"s:2", b"192.0.2.2:5060")

    def told(self, seconds: float = 2.0) -> dict[int, list[bytes]]:
        """The internal messages of some seconds, by their kinds."""
        for _ in range(int(10 * seconds)):
            self.now += 0.1
            self.wall_ms += 100
            self.wait_ms = self.lamps.turn(self.now, self.wall_ms)
        found: dict[int, list[bytes]] = {}
        hears = owner_of(self.child, hash_call_id(b"watching"))  # what the watcher answers
        for place in self.child.tables.places.at_work():
            for *_, data in self.child.tables.inbox(place).pop(100):
                assert data[0] != InternalMessage.NOTIFY or place == hears
                found.setdefault(data[0], []).append(data[1:])
        return found

    def shown(self) -> list[bytes]:
        notices = self.told().get(InternalMessage.NOTIFY, [])
        return [Notice.decode(each).body for each in notices]


@pytest.fixture
def office(child: Child) -> Office:
    made = Office(child)
    made.told()
    return made


def test_it_rests_until_somebody_watches(office):
    assert office.wait_ms == REST_MS
    office.child.readers.eventfds.extend([bell := os.eventfd(0, os.EFD_NONBLOCK)] * READERS)
    office.child.tables.changes.note(LOCATION, b"somebody"), office.child.readers.wake()
    assert os.eventfd_read(bell) == 1, "a change ends its sleep"
    os.close(bell), office.told(0.1)
    assert office.wait_ms == TURN_MS, "and more may follow"
    office.told(0.1), office.watch()
    (dark,) = office.shown()
    assert office.wait_ms == TURN_MS
    assert not office.child.tables.changes.sleeps(READER_NOTIFIER), "nobody has to wake it"
    assert b"confirmed" not in dark
    office.ring()
    (lit,) = office.shown()
    assert b"confirmed" in lit
    assert office.shown() == []


def test_who_registers_is_there(office):
    office.watch(b"presence")
    assert b"closed" in office.shown()[-1]
    phone = Binding(b"sip:bob@192.0.2.2", b"c", 1)
    assert commit_bindings(office.child.tables.location, BOB, 0, [phone])
    assert b"open" in office.shown()[-1]


@pytest.mark.parametrize(("event", "word"), [(b"dialog", b"confirmed"), (b"presence", b"open")])
def test_all_that_happens_in_one_turn_is_told(office, event, word):
    users = b"carol@example.com", b"dave@example.com"
    office.watch(), office.shown()
    for user in users:
        office.watch(event, user)
    assert [word in each for each in office.shown()] == [False, False]
    phone = Binding(b"sip:phone@192.0.2.2", b"c", 1)
    phone.expires = office.wall_ms // 1_000 + 600
    for number, user in enumerate(users):
        if event == b"dialog":
            office.ring(user, number)
        else:
            assert commit_bindings(office.child.tables.location, user, 0, [phone])
    assert [word in each for each in office.shown()] == [True, True]


def test_what_a_dead_process_may_not_have_told_is_told_again(office):
    office.watch(), office.ring(), office.shown()
    office.child.tables.slots.release(3)
    (lit,) = office.shown()
    assert b"confirmed" in lit
    assert InternalMessage.NOTIFY not in office.told(70)
    office.child.tables.slots.release(0)
    assert InternalMessage.NOTIFY not in office.told(61), "that has arrived long ago"


def test_a_new_worker_hears_who_has_too_many_lamps(office, monkeypatch):
    monkeypatch.setattr("proxy.limits.bounds.WATCHED", 1)
    office.watch(), office.watch(whom=b"carol@example.com", who=b"105")
    names = office.told()[InternalMessage.GREEDY][-1]
    assert (b"104" in names, b"105" in names) == (True, True)
    assert InternalMessage.GREEDY not in office.told()
    office.child.tables.slots.claim(4, 4_243, "udp worker 2", 1_001)
    assert office.told()[InternalMessage.GREEDY]


def test_whoever_had_too_many_lamps_when_the_notifier_died_has_none_by_now(office):
    assert InternalMessage.GREEDY not in office.told()
    office.start()
    assert office.told().keys() == {InternalMessage.GREEDY}


@pytest.mark.parametrize("how", ["its writer died", "it fell behind", "it is told"])
def test_a_call_that_has_gone_lights_no_lamp(office, how):
    office.watch(), office.ring()
    assert b"confirmed" in office.shown()[-1]
    office.told(70)
    tables, key = office.child.tables, office.call.key
    if how != "it is told":
        tables.dialogs.note_changes(ChangeRing.create(None, 4_096), DIALOGS)
    assert tables.dialogs.commit(key, tables.dialogs.snapshot(key)[1], None, 0, 0)
    if how == "its writer died":
        tables.changes.note_stripe(DIALOGS, 0)
    elif how == "it fell behind":
        for _ in range(CHANGE_UNITS + 1):
            tables.changes.note(LOCATION, b"somebody")
    assert b"confirmed" not in office.shown()[-1]


def test_a_notifier_that_begins_anew_looks_first_at_who_is_in_a_call(office):
    office.watch(), office.told(70)
    office.ring()
    for number in range(2, 30):
        office.tracker.create(parse(invite(number).data.replace(BOB, b"eve@example.com")), b"s:1")
    office.start()
    assert b"confirmed" in office.shown()[-1]


def test_it_gives_signs_of_life_while_it_reads_many_calls(office, pauses, monkeypatch):
    monkeypatch.setattr("workers.notifier.process.RECORDS", 1)
    for number in range(40):
        office.tracker.create(invite(number), b"s:1")
    office.watch(), office.told(0.1)
    assert len(pauses) > 20
    for table, reads in ((SCRIPTS, 0), (DIALOGS, 1)):  # whose writer has died, twice
        pauses.clear()
        for _ in range(2):
            office.child.tables.changes.note_stripe(table, 0)
        office.told(0.1)
        assert bool(pauses) == reads
        pauses.clear(), office.told(0.1)
        assert not pauses, "once is enough"


def test_a_record_that_somebody_holds_is_seen_to_a_minute_later(office):
    office.watch(), office.shown()
    office.subscriptions.forget(BOB, name_of(b"watching", b"t"), office.wall_ms)
    table, counters = office.subscriptions.table, office.child.tables.slots
    table.acquire(table.hash_of(BOB) & table.stripe_mask)
    office.told(0.2)
    assert (table.count, counters.total(LOCK_TIMEOUTS)) == (1, 1)
    table.arena.unlock(table.stripe_at(table.hash_of(BOB)))
    office.told(61)
    assert (table.count, office.wait_ms) == (0, REST_MS)


def test_callers_are_shown_from_the_reload_on_that_wants_it(office):
    office.watch(), office.ring()
    (plain,) = office.shown()
    config = office.child.config
    shows = config.dialog.model_copy(update={"lamps_show_callers": True})
    office.child.config = config.model_copy(update={"dialog": shows})
    (named,) = office.shown()
    assert b"alice" in named
    assert b"alice" not in plain


def test_a_domain_that_a_reload_brings_is_known(office):
    office.watch(), office.shown()
    office.ring(b"bob@198.51.100.7")
    assert office.shown() == []
    config = office.child.config
    node = config.node.model_copy(update={"domains": (*config.node.domains, "198.51.100.7")})
    office.child.config = config.model_copy(update={"node": node})
    assert b"confirmed" in office.shown()[-1]


def test_an_address_in_the_table_of_domains_is_the_first_of_them(child):
    child.tables.lists = lists = RowPage.create(None, LIST_COUNT, 9_000)
    office = Office(child)
    office.watch(), office.shown()
    office.ring(b"bob@198.51.100.7")
    assert office.shown() == []
    lists.publish(DOMAINS, [[b"198.51.100.7", None, b"0"]])
    (lit,) = office.shown()
    assert b"confirmed" in lit


@pytest.mark.parametrize("dead", [False, True])
def test_calls_are_asked_whether_they_are_up_by_who_may_have_missed_their_end(dead, office):
    office.watch(), office.ring(), office.shown()
    office.child.beaten_at = float(dead)
    office.start()
    office.lamps.turn(office.now, office.wall_ms)
    owner = owner_of(office.child, hash_call_id(office.call.key.partition(b"\0")[0]))
    asked = [data for *_, data in office.child.tables.inbox(owner).pop(9)]
    assert (bytes((InternalMessage.ASK,)) + office.call.key in asked) != dead


def test_who_does_not_act_tells_nobody_until_it_does(child):
    child.tables.cluster = page = ClusterPage.create(None, 7, ("vip",))
    office = Office(child)
    office.watch(), office.ring()
    assert len(office.told()[InternalMessage.NOTIFY]) == 1, "it is of this node"
    office.subscriptions.tag = b"vip"
    office.watch()
    assert InternalMessage.NOTIFY not in office.told()
    page.set_tag(b"vip", 1 << 16 | 7, active=True)
    told = office.told()
    assert len(told[InternalMessage.NOTIFY]) == 1
    assert told[InternalMessage.ASK] == [office.call.key]  # it may have ended unheard
    office.told(70)
    page.set_tag(b"vip", 2 << 16 | 7, active=True)
    assert len(office.told(61)[InternalMessage.NOTIFY]) == 1, "also of what was told long ago"
    page.set_horizon(77, 88, 5)
    assert office.lamps._horizon(99) == (7, 99, 0, 77), "what has run out goes at once"
    office.subscriptions.tag = b""
    assert office.lamps._horizon(99) == (7, 99, 5, 77), "but not another node's"


@pytest.mark.parametrize("takes_over", [False, True])
def test_calls_that_were_taken_over_while_nobody_watched_are_asked_too(takes_over, child):
    child.tables.cluster = page = ClusterPage.create(None, 7, ("vip",))
    page.set_tag(b"vip", 1 << 16 | 7, active=False)
    child.beaten_at = 1.0
    office = Office(child)
    office.ring()
    if takes_over:
        page.set_tag(b"vip", 2 << 16 | 7, active=True)
    office.told(), office.watch()
    assert office.told().get(InternalMessage.ASK, []) == [office.call.key] * takes_over
