"""A node without a working media relay is impaired, but not for a stall or a restart of the relay."""

import pytest

from proxy.shm.gateway_table import IS_DISABLED_FIELD, IS_DOWN_FIELD
from workers.runtime.health_problems import HealthProblemSeverity, list_health_problems, worst_severity
from workers.runtime.media_relays import build_media_relay_sets
from workers.settings.media import MediaSettings
from workers.timekeeper.relay_probe import MediaRelayProbe

A, B = "192.0.2.7:2223", "relay.example:2223"


def set_flag(context, address, field, value=1):
    table = context.tables.gateways
    table.write_u32(table.find_or_allocate_row(f"rtpengine {address}".encode(), 1), field, value)


def run(context, addresses, seconds):
    """Start a timekeeper, and return X for each impaired second. A is down in a second with a minus, and B always."""
    sets, probe, result = build_media_relay_sets(MediaSettings(rtpengine=addresses), {}), MediaRelayProbe(context), ""
    set_flag(context, B, IS_DOWN_FIELD)
    for second in seconds:
        set_flag(context, A, IS_DOWN_FIELD, second == "-")
        probe.tick(sets)
        severity = worst_severity(list_health_problems({}, context.tables.periodic_task_runs))
        result += "X" if severity is HealthProblemSeverity.NO_SERVICE else "."
    return result


@pytest.mark.parametrize(
    ("seconds", "expected"),
    [("++---+---+", ".........."), ("++-----++", ".....XX.."), ("----+", "...X.")],
    ids=["stalls of three seconds", "outage", "dead from the start"],
)
def test_only_a_long_silence_impairs_the_node(context, seconds, expected):
    assert run(context, [A], seconds) == expected


def test_restart_of_the_timekeeper_does_not_clear_the_fault(context):
    assert [run(context, addresses, "----") for addresses in ([A], [A], [])] == ["...X", "XXXX", "...."]


def test_each_set_needs_one_enabled_relay_that_responds(context):
    assert run(context, [A, B], "++++") == "...."
    assert run(context, [A, f"1 == {B}"], "++++") == "...X"
    set_flag(context, A, IS_DISABLED_FIELD)
    assert run(context, [A, B], "+") == "X"
    set_flag(context, B, IS_DISABLED_FIELD)
    assert run(context, [A, B], "+") == "."
