"""Tests for when trunks are registered and unregistered at carriers."""

from __future__ import annotations

from collections.abc import Callable
from dataclasses import replace

import pytest

from proxy.features.gateways.registration import (
    CSEQS_RESERVED_PER_REGISTRATION,
    STATE_NOT_REGISTERED,
    STATE_REGISTER_TIMEOUT,
    STATE_REGISTERED,
    STATE_REGISTERING,
    STATE_REGISTRAR_ERROR,
    STATE_WRONG_CREDENTIALS,
    GatewayRegistration,
)
from proxy.shm.gateway_table import (
    IS_DISABLED_FIELD,
    REGISTERED_AT_FIELD,
    REGISTERED_UNTIL_FIELD,
    REGISTRATION_STATE_FIELD,
    GatewayTable,
)
from proxy.shm.shared_cluster_state import SharedClusterState
from tests.support.workers.changed_settings import with_setting
from workers.runtime.child import ChildProcessContext
from workers.runtime.gateways import GatewaySetsByName, build_gateway_set_definitions, carrier_account_settings
from workers.settings.gateways import GatewaySetSettings
from workers.timekeeper import registrations
from workers.timekeeper.registrations import OutboundRegisterScheduler

WALL = 1_700_000_000
NORTH = {"uri": "sip:192.0.2.50", "username": "us", "password": "x", "register_seconds": 300}


def gateway_sets(**member: object) -> GatewaySetsByName:
    members = {"north": NORTH | member} if member != {"gone": True} else {}
    return build_gateway_set_definitions({"trunk": GatewaySetSettings.model_validate({"members": members})}, {})


class RegistrationHarness:
    """The timekeeper's trunk registration logic, with the requests it sent to workers."""

    def __init__(self, context: ChildProcessContext) -> None:
        self.table = context.tables.gateways
        self.row = self.table.find_or_allocate_row(b"north", WALL)
        self.registrations = OutboundRegisterScheduler(context)
        self.requests: list[GatewayRegistration] = []
        self.wall = WALL
        self.worker_accepts = True

    def tick(self, groups: GatewaySetsByName, seconds: int = 1, is_active: bool = True) -> list[tuple[str, int]]:
        """Advance time; return the AoR and expiry of each REGISTER that is then requested."""
        self.wall += seconds
        self.requests.clear()
        self.registrations.start_due_registrations(groups, is_active, self.wall)
        return [(request.gateway.aor, request.gateway.register) for request in self.requests]

    def registered(self, seconds: int) -> None:
        self.table.write_u32(self.row, REGISTRATION_STATE_FIELD, STATE_REGISTERED)
        self.table.write_u64(self.row, REGISTERED_UNTIL_FIELD, self.wall + seconds)


@pytest.fixture
def make(context: ChildProcessContext, monkeypatch: pytest.MonkeyPatch) -> Callable[[], RegistrationHarness]:
    harnesses: list[RegistrationHarness] = []

    def send(_child: ChildProcessContext, _call_id: bytes, _message: int, data: bytes) -> bool:
        if harnesses[-1].worker_accepts:
            harnesses[-1].requests.append(GatewayRegistration.decode(data))
        return harnesses[-1].worker_accepts

    def make_harness() -> RegistrationHarness:
        harnesses.append(RegistrationHarness(context))
        return harnesses[-1]

    monkeypatch.setattr(registrations, "send_to_worker_owning_call", send)
    return make_harness


@pytest.fixture
def timekeeper(make: Callable[[], RegistrationHarness]) -> RegistrationHarness:
    """Return a keeper whose trunk is registered for 300 seconds."""
    timekeeper = make()
    assert timekeeper.tick(gateway_sets()) == [("sip:us@192.0.2.50", 300)]
    assert timekeeper.requests[0].gateway.registrar == "sip:192.0.2.50"
    assert timekeeper.table.read_u32(timekeeper.row, REGISTRATION_STATE_FIELD) == STATE_REGISTERING
    timekeeper.registered(300)
    return timekeeper


def test_registration_is_refreshed_before_expiry(timekeeper: RegistrationHarness) -> None:
    first = timekeeper.requests[0]
    assert timekeeper.tick(gateway_sets(), 260) == []
    assert timekeeper.tick(gateway_sets(), 20) == [("sip:us@192.0.2.50", 300)]
    assert timekeeper.requests[0].cseq == first.cseq + CSEQS_RESERVED_PER_REGISTRATION, (
        "each REGISTER may be challenged"
    )
    assert timekeeper.requests[0].attempt_number == 1, "no attempt has failed"
    timekeeper.registered(2)
    assert timekeeper.tick(gateway_sets(), 0) == [], "half of its lifetime is left"


def test_registration_is_optional_and_uses_configured_registrar(make: Callable[[], RegistrationHarness]) -> None:
    timekeeper = make()
    assert timekeeper.tick(gateway_sets(register_seconds=0)) == []
    timekeeper.tick(gateway_sets(registrar="sip:192.0.2.60"))
    entry = timekeeper.requests[0].gateway
    assert (entry.registrar, entry.uri) == ("sip:192.0.2.60", "sip:192.0.2.50")


def test_short_registration_is_refreshed_two_seconds_before_expiry(timekeeper: RegistrationHarness) -> None:
    timekeeper.tick(gateway_sets(), 270)
    timekeeper.registered(10)
    assert timekeeper.tick(gateway_sets(), 7) == []
    assert timekeeper.tick(gateway_sets(), 1) == [("sip:us@192.0.2.50", 300)]


@pytest.mark.parametrize(
    ("state", "delays"),
    [
        (STATE_REGISTRAR_ERROR, (5, 10, 20, 40, 60, 60)),
        (STATE_REGISTER_TIMEOUT, (5, 10)),
        (STATE_WRONG_CREDENTIALS, (60, 60)),
    ],
)
def test_failed_registration_is_retried_with_attempt_count(timekeeper: RegistrationHarness, state, delays) -> None:
    for attempt, delay_s in enumerate(delays, 2):
        timekeeper.table.write_u32(timekeeper.row, REGISTRATION_STATE_FIELD, state)
        assert timekeeper.tick(gateway_sets(), delay_s - 1) == []
        assert timekeeper.tick(gateway_sets()) == [("sip:us@192.0.2.50", 300)]
        assert timekeeper.requests[0].attempt_number == attempt
    timekeeper.table.write_u32(timekeeper.row, REGISTRATION_STATE_FIELD, STATE_REGISTRAR_ERROR)
    timekeeper.tick(gateway_sets(password="y"))
    assert timekeeper.requests[0].attempt_number == 1, "new credentials reset the attempt count"


def test_registration_without_result_is_retried_after_timeout(make: Callable[[], RegistrationHarness]) -> None:
    timekeeper = make()
    assert len(timekeeper.tick(gateway_sets())) == 1
    timekeeper.table.write_u64(timekeeper.row, REGISTERED_AT_FIELD, timekeeper.wall)
    assert timekeeper.tick(gateway_sets(), 79) == []
    assert len(timekeeper.tick(gateway_sets())) == 1


def test_request_is_repeated_if_worker_did_not_accept_it(make: Callable[[], RegistrationHarness]) -> None:
    timekeeper = make()
    timekeeper.worker_accepts = False
    assert timekeeper.tick(gateway_sets()) == []
    assert timekeeper.table.read_u32(timekeeper.row, REGISTRATION_STATE_FIELD) == STATE_NOT_REGISTERED
    timekeeper.worker_accepts = True
    assert timekeeper.tick(gateway_sets()) == [("sip:us@192.0.2.50", 300)]


def test_backup_node_neither_registers_nor_unregisters(timekeeper: RegistrationHarness) -> None:
    assert timekeeper.tick(gateway_sets(), is_active=False) == []
    assert timekeeper.table.read_u32(timekeeper.row, REGISTRATION_STATE_FIELD) == STATE_NOT_REGISTERED
    assert timekeeper.tick(gateway_sets(gone=True), is_active=False) == []


def test_trunk_sharing_tag_selects_registering_node(
    context: ChildProcessContext, make: Callable[[], RegistrationHarness]
) -> None:
    page = context.tables.cluster_state = SharedClusterState.create(None, 1, ("trunks",))
    timekeeper, groups = make(), gateway_sets()
    members = groups["trunk"].members
    members[:] = [member._replace(tag="elsewhere") for member in members]
    assert len(timekeeper.tick(groups, is_active=True)) == 1, "an unknown tag is ignored"
    members[:] = [member._replace(tag="trunks") for member in members]
    assert timekeeper.tick(groups, is_active=True) == []
    page.set_sharing_tag_state(b"trunks", 1, is_active=True)
    assert len(timekeeper.tick(groups, is_active=False)) == 1
    assert len(timekeeper.tick(gateway_sets(uri="sip:192.0.2.51"), is_active=True)) == 2, (
        "a trunk without a tag is registered by the active node"
    )


def test_many_trunks_are_registered_in_batches(make: Callable[[], RegistrationHarness]) -> None:
    timekeeper = make()
    members = {f"g{number}": NORTH for number in range(60)}
    many = build_gateway_set_definitions({"trunk": GatewaySetSettings.model_validate({"members": members})}, {})
    for name in [*members][1:]:  # the first has no row yet
        timekeeper.table.find_or_allocate_row(name.encode(), WALL)
    assert [len(timekeeper.tick(many)) for _ in range(3)] == [50, 9, 0]
    for row in (timekeeper.table.find_row(name.encode()) for name in [*members][1:]):
        (
            timekeeper.table.write_u32(row, REGISTRATION_STATE_FIELD, STATE_REGISTERED),
            timekeeper.table.write_u32(row, IS_DISABLED_FIELD, 1),
        )
    assert [len(timekeeper.tick(many)) for _ in range(3)] == [50, 9, 0], "unregistering is batched too"
    assert len(timekeeper.tick(gateway_sets(gone=True))) == 59, (
        "trunks that a reload removes are all unregistered at once"
    )


def test_changed_provider_unregisters_old_and_registers_new(timekeeper: RegistrationHarness) -> None:
    other, before = gateway_sets(uri="sip:198.51.100.7"), timekeeper.requests[0].cseq
    assert timekeeper.tick(other) == [("sip:us@192.0.2.50", 0), ("sip:us@198.51.100.7", 300)]
    assert timekeeper.requests[0].gateway.uri == "sip:192.0.2.50"
    assert before < timekeeper.requests[0].cseq < timekeeper.requests[1].cseq
    assert timekeeper.tick(other) == []


def test_unchanged_account_stays_registered(timekeeper: RegistrationHarness) -> None:
    assert timekeeper.tick(gateway_sets(calls=7, weight=2)) == []


def test_new_password_is_tried_as_soon_as_worker_accepts_request(timekeeper: RegistrationHarness) -> None:
    timekeeper.worker_accepts = False
    timekeeper.tick(gateway_sets(password="y"))
    timekeeper.worker_accepts = True
    assert timekeeper.tick(gateway_sets(password="y")) == [("sip:us@192.0.2.50", 300)]


def test_changed_provider_is_detected_after_restart(
    context: ChildProcessContext, timekeeper: RegistrationHarness, make: Callable[[], RegistrationHarness]
) -> None:
    """A new Call-ID is used, because the CSeq numbers may have been lost."""
    timekeeper.registered(300)
    context.tables.process_table.claim_row(0, 1, "supervisor", 2_000)
    assert make().tick(gateway_sets()) == []
    later = make()
    assert later.tick(gateway_sets(uri="sip:198.51.100.7")) == [("sip:us@198.51.100.7", 300)]
    assert later.requests[0].call_id != timekeeper.requests[0].call_id


def test_disabled_trunk_is_unregistered_and_registered_when_enabled(timekeeper: RegistrationHarness) -> None:
    timekeeper.table.write_u32(timekeeper.row, IS_DISABLED_FIELD, 1)
    assert timekeeper.tick(gateway_sets()) == [("sip:us@192.0.2.50", 0)]
    timekeeper.table.write_u32(timekeeper.row, IS_DISABLED_FIELD, 0)
    assert timekeeper.tick(gateway_sets()) == [("sip:us@192.0.2.50", 300)], (
        "although the unregistration is still pending"
    )
    timekeeper.registered(300)
    timekeeper.table.write_u32(timekeeper.row, IS_DISABLED_FIELD, 1)
    assert timekeeper.tick(gateway_sets()) == [("sip:us@192.0.2.50", 0)]
    assert timekeeper.tick(gateway_sets()) == []
    timekeeper.table.write_u32(timekeeper.row, REGISTRATION_STATE_FIELD, STATE_NOT_REGISTERED)
    assert timekeeper.tick(gateway_sets(), 1_000) == []
    timekeeper.table.write_u32(timekeeper.row, IS_DISABLED_FIELD, 0)
    assert timekeeper.tick(gateway_sets()) == [("sip:us@192.0.2.50", 300)]


def test_unregistering_stops_once_registration_has_expired(
    timekeeper: RegistrationHarness, make: Callable[[], RegistrationHarness]
) -> None:
    timekeeper.table.write_u32(timekeeper.row, IS_DISABLED_FIELD, 1)
    later = make()  # after a crash
    later.wall = timekeeper.wall
    requested = [later.tick(gateway_sets(), 100) for _ in range(4)]
    assert requested == [[("sip:us@192.0.2.50", 0)]] * 2 + [[]] * 2
    assert timekeeper.table.read_u32(timekeeper.row, REGISTRATION_STATE_FIELD) == STATE_NOT_REGISTERED


def test_failed_unregister_is_retried(timekeeper: RegistrationHarness) -> None:
    """Whatever the current settings, it is retried after a minute, or later without a result."""
    timekeeper.table.write_u32(timekeeper.row, IS_DISABLED_FIELD, 1)
    other, left = gateway_sets(uri="sip:198.51.100.7"), [("sip:us@192.0.2.50", 0)]
    assert [timekeeper.tick(other, seconds) for seconds in (1, 79, 1)] == [left, [], left]
    timekeeper.table.write_u32(timekeeper.row, REGISTRATION_STATE_FIELD, STATE_REGISTRAR_ERROR)
    assert [timekeeper.tick(other, seconds) for seconds in (59, 1)] == [[], left]
    timekeeper.table.write_u32(timekeeper.row, REGISTRATION_STATE_FIELD, STATE_NOT_REGISTERED)
    assert timekeeper.tick(other, 80) == [], "the unregistration has succeeded"


def test_removed_trunk_is_unregistered(timekeeper: RegistrationHarness) -> None:
    assert timekeeper.tick(gateway_sets(gone=True)) == [("sip:us@192.0.2.50", 0)]
    assert timekeeper.tick(gateway_sets(gone=True)) == []
    assert timekeeper.tick(gateway_sets()) == [("sip:us@192.0.2.50", 300)]


def test_first_table_row_works_and_each_node_has_own_call_id(
    context: ChildProcessContext, make: Callable[[], RegistrationHarness]
) -> None:
    call_ids = set()
    for node in (1, 2):
        context.config = with_setting(context.config, "node", "id", node)
        context.tables = replace(context.tables, gateways=GatewayTable.create(None, 1))
        timekeeper = make()
        requested = [timekeeper.tick(gateway_sets(**options)) for options in ({}, {"gone": True}, {})]
        assert [seconds for ((_, seconds),) in requested] == [300, 0, 300]
        call_ids.add(timekeeper.requests[0].call_id)
    assert len(call_ids) == 2


def test_aor_and_registrar_follow_from_gateway_settings() -> None:
    explicit = {"registrar": "sip:reg.example", "contact": "sip:us@192.0.2.100", "aor": "sip:us@a.b"}
    for settings, expected in (
        (explicit, explicit),
        ({"aor": "sip:us@a.b;user=phone"}, {"registrar": "sip:a.b"}),
        ({"username": "us@a.b"}, {"aor": "sip:us@a.b", "registrar": "sip:a.b"}),
        ({"aor": "sip:a.b"}, {"registrar": "sip:a.b"}),
        ({}, {"aor": "sip:us@192.0.2.50", "registrar": ""}),
    ):
        (entry,) = gateway_sets(**settings)["trunk"].members
        assert {name: getattr(entry, name) for name in expected} == expected
    (entry,) = gateway_sets(username="")["trunk"].members
    assert carrier_account_settings(entry) == {}, "without a username, the table's account fields apply"
