"""When accounts at carriers are registered, and when no longer."""

from __future__ import annotations

from collections.abc import Callable
from dataclasses import replace

import pytest

from proxy.features.gateways.registration import (
    CSEQ_STEP,
    NOT_REGISTERED,
    REGISTERED,
    REGISTERING,
    REGISTRAR_ERROR,
    GatewayRegistration,
)
from proxy.shm.cluster_page import ClusterPage
from proxy.shm.gateway_table import (
    DISABLED,
    REGISTERED_AT,
    REGISTERED_UNTIL,
    REGISTRATION,
    GatewayTable,
)
from tests.unit.workers.test_live_settings import with_one
from workers.runtime.child import Child
from workers.runtime.gateways import Groups, account_of, groups_of
from workers.settings.gateways import GatewaySetSettings
from workers.timekeeper import registrations
from workers.timekeeper.registrations import Registrations

WALL = 1_700_000_000
NORTH = {"uri": "sip:192.0.2.50", "username": "us", "password": "x", "register_seconds": 300}


def described(**member: object) -> Groups:
    members = {"north": NORTH | member} if member != {"gone": True} else {}
    return groups_of({"trunk": GatewaySetSettings.model_validate({"members": members})}, {})


class Keeper:
    """The timekeeper's part, and what it has told the workers."""

    def __init__(self, child: Child) -> None:
        self.table = child.tables.gateways
        self.row = self.table.claim(b"north", WALL)
        self.registrations = Registrations(child)
        self.said: list[GatewayRegistration] = []
        self.wall = WALL
        self.is_heard = True

    def look(self, groups: Groups, seconds: int = 1, acts: bool = True) -> list[tuple[str, int]]:
        """Time passes; who is registered then, and for how long."""
        self.wall += seconds
        self.said.clear()
        self.registrations.look(groups, acts, self.wall)
        return [(each.entry.aor, each.entry.register) for each in self.said]

    def registered(self, seconds: int) -> None:
        self.table.put(self.row, REGISTRATION, REGISTERED)
        self.table.put_time(self.row, REGISTERED_UNTIL, self.wall + seconds)


@pytest.fixture
def make(child: Child, monkeypatch: pytest.MonkeyPatch) -> Callable[[], Keeper]:
    keepers: list[Keeper] = []

    def send(_child: Child, _call_id: bytes, _message: int, data: bytes) -> bool:
        if keepers[-1].is_heard:
            keepers[-1].said.append(GatewayRegistration.read(data))
        return keepers[-1].is_heard

    def made() -> Keeper:
        keepers.append(Keeper(child))
        return keepers[-1]

    monkeypatch.setattr(registrations, "send_to_owner", send)
    return made


@pytest.fixture
def keeper(make: Callable[[], Keeper]) -> Keeper:
    """One whose gateway is registered for 300 seconds."""
    keeper = make()
    assert keeper.look(described()) == [("sip:us@192.0.2.50", 300)]
    assert keeper.said[0].entry.registrar == "sip:192.0.2.50"
    assert keeper.table.get(keeper.row, REGISTRATION) == REGISTERING
    keeper.registered(300)
    return keeper


def test_it_is_renewed_before_its_time_is_over(keeper: Keeper) -> None:
    first = keeper.said[0]
    assert keeper.look(described(), 260) == []
    assert keeper.look(described(), 20) == [("sip:us@192.0.2.50", 300)]
    assert keeper.said[0].cseq == first.cseq + CSEQ_STEP, "each may be asked for a password"
    assert keeper.said[0].attempt == 1, "nothing has failed"
    keeper.registered(2)
    assert keeper.look(described(), 0) == [], "half its time is left"


def test_it_is_registered_where_it_says_and_if_it_wants_to_be(make: Callable[[], Keeper]) -> None:
    keeper = make()
    assert keeper.look(described(register_seconds=0)) == []
    keeper.look(described(registrar="sip:192.0.2.60"))
    entry = keeper.said[0].entry
    assert (entry.registrar, entry.uri) == ("sip:192.0.2.60", "sip:192.0.2.50")


def test_a_short_one_is_renewed_two_seconds_before(keeper: Keeper) -> None:
    keeper.look(described(), 270)
    keeper.registered(10)
    assert keeper.look(described(), 7) == []
    assert keeper.look(described(), 1) == [("sip:us@192.0.2.50", 300)]


def test_after_a_failure_it_is_tried_again_and_knows_how_often(keeper: Keeper) -> None:
    for attempt in (2, 3):
        keeper.table.put(keeper.row, REGISTRATION, REGISTRAR_ERROR)
        assert keeper.look(described(), 59) == []
        assert keeper.look(described()) == [("sip:us@192.0.2.50", 300)]
        assert keeper.said[0].attempt == attempt
    keeper.table.put(keeper.row, REGISTRATION, REGISTRAR_ERROR)
    keeper.look(described(password="y"))
    assert keeper.said[0].attempt == 1, "of another account"


def test_who_died_before_there_was_an_answer_is_given_up_later(make: Callable[[], Keeper]) -> None:
    keeper = make()
    assert len(keeper.look(described())) == 1
    keeper.table.put_time(keeper.row, REGISTERED_AT, keeper.wall)
    assert keeper.look(described(), 79) == []
    assert len(keeper.look(described())) == 1


def test_a_worker_that_does_not_hear_is_told_once_more(make: Callable[[], Keeper]) -> None:
    keeper = make()
    keeper.is_heard = False
    assert keeper.look(described()) == []
    assert keeper.table.get(keeper.row, REGISTRATION) == NOT_REGISTERED
    keeper.is_heard = True
    assert keeper.look(described()) == [("sip:us@192.0.2.50", 300)]


def test_what_another_node_has_taken_over_is_its_own(keeper: Keeper) -> None:
    assert keeper.look(described(), acts=False) == []
    assert keeper.table.get(keeper.row, REGISTRATION) == NOT_REGISTERED
    assert keeper.look(described(gone=True), acts=False) == []


def test_a_tag_of_its_own_says_which_node_registers(
    child: Child, make: Callable[[], Keeper]
) -> None:
    page = child.tables.cluster = ClusterPage.create(None, 1, ("trunks",))
    keeper, groups = make(), described()
    members = groups["trunk"].members
    members[:] = [each._replace(tag="elsewhere") for each in members]
    assert len(keeper.look(groups, acts=True)) == 1, "that tag says nothing"
    members[:] = [each._replace(tag="trunks") for each in members]
    assert keeper.look(groups, acts=True) == []
    page.set_tag(b"trunks", 1, active=True)
    assert len(keeper.look(groups, acts=False)) == 1
    assert len(keeper.look(described(uri="sip:192.0.2.51"), acts=True)) == 2, "without a tag"


def test_many_are_registered_a_part_at_a_time(make: Callable[[], Keeper]) -> None:
    keeper = make()
    members = {f"g{number}": NORTH for number in range(60)}
    many = groups_of({"trunk": GatewaySetSettings.model_validate({"members": members})}, {})
    for name in [*members][1:]:  # the first has no row yet
        keeper.table.claim(name.encode(), WALL)
    assert [len(keeper.look(many)) for _ in range(3)] == [50, 9, 0]
    for row in (keeper.table.find(name.encode()) for name in [*members][1:]):
        keeper.table.put(row, REGISTRATION, REGISTERED), keeper.table.put(row, DISABLED, 1)
    assert [len(keeper.look(many)) for _ in range(3)] == [50, 9, 0], "and so unregistered"
    assert len(keeper.look(described(gone=True))) == 59, "all that a reload takes away"


def test_another_provider_is_registered_at_once_and_the_old_one_left(keeper: Keeper) -> None:
    other, before = described(uri="sip:198.51.100.7"), keeper.said[0].cseq
    assert keeper.look(other) == [("sip:us@192.0.2.50", 0), ("sip:us@198.51.100.7", 300)]
    assert keeper.said[0].entry.uri == "sip:192.0.2.50"
    assert before < keeper.said[0].cseq < keeper.said[1].cseq
    assert keeper.look(other) == []


def test_who_has_the_same_account_stays_registered(keeper: Keeper) -> None:
    assert keeper.look(described(calls=7, weight=2)) == []


def test_another_password_is_tried_as_soon_as_a_worker_hears(keeper: Keeper) -> None:
    keeper.is_heard = False
    keeper.look(described(password="y"))
    keeper.is_heard = True
    assert keeper.look(described(password="y")) == [("sip:us@192.0.2.50", 300)]


def test_a_restart_knows_another_provider_by_what_is_stored(
    child: Child, keeper: Keeper, make: Callable[[], Keeper]
) -> None:
    """And begins with a Call-ID of its own, for it may have lost its numbers."""
    keeper.registered(300)
    child.tables.slots.claim(0, 1, "supervisor", 2_000)
    assert make().look(described()) == []
    later = make()
    assert later.look(described(uri="sip:198.51.100.7")) == [("sip:us@198.51.100.7", 300)]
    assert later.said[0].call_id != keeper.said[0].call_id


def test_what_is_switched_off_is_unregistered_and_comes_back(keeper: Keeper) -> None:
    keeper.table.put(keeper.row, DISABLED, 1)
    assert keeper.look(described()) == [("sip:us@192.0.2.50", 0)]
    keeper.table.put(keeper.row, DISABLED, 0)
    assert keeper.look(described()) == [("sip:us@192.0.2.50", 300)], "though it is just leaving"
    keeper.registered(300)
    keeper.table.put(keeper.row, DISABLED, 1)
    assert keeper.look(described()) == [("sip:us@192.0.2.50", 0)]
    assert keeper.look(described()) == []
    keeper.table.put(keeper.row, REGISTRATION, NOT_REGISTERED)
    assert keeper.look(described(), 1_000) == []
    keeper.table.put(keeper.row, DISABLED, 0)
    assert keeper.look(described()) == [("sip:us@192.0.2.50", 300)]


def test_who_does_not_unregister_us_is_left_alone_once_its_time_is_over(
    keeper: Keeper, make: Callable[[], Keeper]
) -> None:
    keeper.table.put(keeper.row, DISABLED, 1)
    later = make()  # after a death
    later.wall = keeper.wall
    said = [later.look(described(), 100) for _ in range(4)]
    assert said == [[("sip:us@192.0.2.50", 0)]] * 2 + [[]] * 2
    assert keeper.table.get(keeper.row, REGISTRATION) == NOT_REGISTERED


def test_what_was_registered_is_unregistered_again_when_that_fails(keeper: Keeper) -> None:
    """Whatever the file says by now: after a minute, or later where nobody has said anything."""
    keeper.table.put(keeper.row, DISABLED, 1)
    other, left = described(uri="sip:198.51.100.7"), [("sip:us@192.0.2.50", 0)]
    assert [keeper.look(other, seconds) for seconds in (1, 79, 1)] == [left, [], left]
    keeper.table.put(keeper.row, REGISTRATION, REGISTRAR_ERROR)
    assert [keeper.look(other, seconds) for seconds in (59, 1)] == [[], left]
    keeper.table.put(keeper.row, REGISTRATION, NOT_REGISTERED)
    assert keeper.look(other, 80) == [], "it has worked"


def test_what_is_no_longer_described_is_unregistered(keeper: Keeper) -> None:
    assert keeper.look(described(gone=True)) == [("sip:us@192.0.2.50", 0)]
    assert keeper.look(described(gone=True)) == []
    assert keeper.look(described()) == [("sip:us@192.0.2.50", 300)]


def test_the_first_row_is_as_good_as_any_and_each_node_has_its_own_call_id(
    child: Child, make: Callable[[], Keeper]
) -> None:
    call_ids = set()
    for node in (1, 2):
        child.config = with_one(child.config, "node", "id", node)
        child.tables = replace(child.tables, gateways=GatewayTable.create(None, 1))
        keeper = make()
        said = [keeper.look(described(**how)) for how in ({}, {"gone": True}, {})]
        assert [seconds for ((_, seconds),) in said] == [300, 0, 300]
        call_ids.add(keeper.said[0].call_id)
    assert len(call_ids) == 2


def test_an_account_is_registered_where_and_as_its_section_says() -> None:
    said = {"registrar": "sip:reg.example", "contact": "sip:us@192.0.2.100", "aor": "sip:us@a.b"}
    for given, wanted in (
        (said, said),
        ({"aor": "sip:us@a.b;user=phone"}, {"registrar": "sip:a.b"}),
        ({"username": "us@a.b"}, {"aor": "sip:us@a.b", "registrar": "sip:a.b"}),
        ({"aor": "sip:a.b"}, {"registrar": "sip:a.b"}),
        ({}, {"aor": "sip:us@192.0.2.50", "registrar": ""}),
    ):
        (entry,) = described(**given)["trunk"].members
        assert {name: getattr(entry, name) for name in wanted} == wanted
    (entry,) = described(username="")["trunk"].members
    assert account_of(entry) == {}, "what a table says of it holds"
