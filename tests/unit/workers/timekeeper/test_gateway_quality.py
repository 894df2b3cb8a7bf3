"""ASR, ACD and PDD per gateway and hour, across restarts and nodes."""

import time

import pytest

from proxy.shm import gateway_table
from tests.support.workers.changed_settings import with_setting
from tests.support.workers.console_pages import page, visible_text
from workers.control.commands import CommandRegistry
from workers.control.commands.command import CommandError
from workers.settings.sections import Config
from workers.timekeeper.gateway_quality import GatewayQualitySampler

NOW = 1_800_000_000 + 600


@pytest.fixture
def report(context, monkeypatch):
    monkeypatch.setattr(time, "time", lambda: NOW)
    return lambda **parameters: CommandRegistry(context).call("gateway_quality", parameters)


def record_calls(context, hours_ago, *results):
    """Start a timekeeper and count calls to north: 200 rings after 800 ms and lasts a minute; 0 is a timeout."""
    ended_calls, table = {}, context.tables.gateways
    sampler = GatewayQualitySampler(context, ended_calls, lambda: [b"north", b"south"])
    row = table.find_or_allocate_row(b"north", 1)
    for status in results:
        table.increment_counter(row, gateway_table.CALLS_ATTEMPTED_COUNTER)
        if status == 200:
            table.increment_counter(row, gateway_table.CALLS_ANSWERED_COUNTER)
            table.increment_counter(row, gateway_table.CALLS_RINGING_OR_ANSWERED_COUNTER)
            table.increment_counter(row, gateway_table.POST_DIAL_DELAY_MS_COUNTER, 800)
            ended_calls[b"south north"] = [(60_000, 12_500)]
        elif status:
            table.count_failure(row, status)
        sampler.sample((NOW - hours_ago * 3_600) * 1_000)


def test_totals_cover_a_day_of_all_nodes_and_timekeepers(context, report):
    for hours_ago in range(30, 0, -1):
        record_calls(context, hours_ago, 200)
    record_calls(context, 0, 200, 503)
    context.config = with_setting(context.config, "node", "id", 2)
    record_calls(context, 0, 503, 0)
    (row,) = report(hours=1)["Gateways"]
    assert list(row.values()) == ["north", 4, 1, 25, 60, 800, "0.0125", "503 (2), timeout (1)"]
    assert [hour["attempts"] for hour in report(gateway="north")["Hours"]] == [4] + [1] * 23
    gateways = {"gateways": {"c": {"members": {"north": {"uri": "sip:192.0.2.8"}}}}}
    context.config = Config.model_validate(context.config.model_dump(exclude_unset=True) | gateways)
    html = page(context, "/carriers/north")
    assert ("(ASR) 89 %" in visible_text(html), html.count("V40z")) == (True, 4 * 24)


def test_record_is_removed_a_day_after_its_last_call(context, report):
    record_calls(context, 0, 200)
    GatewayQualitySampler(context, {}, list).tick((NOW + 86_400) * 1_000)
    assert report()["Gateways"] == []


@pytest.mark.parametrize(("parameters", "message"), [({"gateway": "west"}, "no gateway"), ({"hours": 25}, "1 and 24")])
def test_wrong_parameter_is_named(report, parameters, message):
    with pytest.raises(CommandError, match=message):
        report(**parameters)
