"""Tasks with the clients, values and logging of ordinary libraries."""

import asyncio
import sys
from datetime import UTC, date, datetime, time, timedelta
from decimal import Decimal
from fractions import Fraction
from ipaddress import IPv4Address, IPv6Network
from types import SimpleNamespace
from uuid import UUID
from zoneinfo import ZoneInfo

import pytest
from dateutil import tz
from pydantic import TypeAdapter

import sipherd
from proxy.features.tasks.plain_data import PlainDataCodec
from sipherd.cli.command_line import check_config_and_policy
from sipherd.testing import PolicyKit
from workers.system.standard_values import reduce_to_standard_type

POLICY = """
import asyncio, sipherd, shared_client

@sipherd.resource
async def pool():
    yield
    shared_client.events.append("pool closed")

@sipherd.resource
async def session():
    yield await pool()
    shared_client.events.append("session closed")

@sipherd.task
async def query():
    await session()
    shared_client.events.append(asyncio.get_running_loop())

@sipherd.on_request("MESSAGE")
async def handle(request):
    await query()
    request.reply(200)
"""
VALUES = {
    UUID: ["1" * 32],
    date: [2026, 3, 2],
    datetime: [2026, 3, 2, 1, 2, 3, 4, UTC],
    time: [1, 2],
    timedelta: [-1, 2],
    Decimal: ["1.50"],
    Fraction: [1, 3],
    IPv4Address: [7],
    IPv6Network: ["::/64"],
}
PYDANTIC_ZONE = TypeAdapter(datetime).validate_python("2026-03-02T10:00+02:00").tzinfo


def pass_on(value):
    codec = PlainDataCodec([], reduce_to_standard_type)
    return codec.decode(codec.encode({"rows": [value]}))["rows"][0]


@pytest.mark.parametrize("base", VALUES)
def test_subclass_arrives_as_its_standard_type(base):
    assert repr(pass_on(type("Own", (base,), {})(*VALUES[base]))) == repr(base(*VALUES[base]))


@pytest.mark.parametrize("fold", [0, 1])
@pytest.mark.parametrize(
    "zone", [None, tz.tzutc(), tz.gettz("Europe/Berlin"), ZoneInfo("Europe/Berlin"), PYDANTIC_ZONE]
)
def test_time_keeps_its_offset(zone, fold):
    moment = datetime(2026, 10, 25, 2, 30, tzinfo=zone, fold=fold)
    assert [each.isoformat() for each in pass_on((moment, moment.timetz()))] == [
        moment.isoformat(),
        moment.timetz().isoformat(),
    ]


def test_resource_is_opened_once_despite_failures_and_timeouts():
    attempts = []

    @sipherd.resource
    async def client():
        attempts.append(await asyncio.sleep(0.01))
        yield 1 / (len(attempts) - 1)

    async def use():
        with pytest.raises(ZeroDivisionError):
            await client()
        return await asyncio.gather(asyncio.wait_for(client(), 0.001), client(), client(), return_exceptions=True)

    assert (asyncio.run(use())[1:], len(attempts)) == ([1, 1], 2)


def test_kits_share_a_loop_and_close_their_resources(tmp_path, monkeypatch):
    monkeypatch.setitem(sys.modules, "shared_client", SimpleNamespace(events=(events := [])))
    (tmp_path / "routing.py").write_text(POLICY)
    for _ in range(2):
        PolicyKit(tmp_path / "routing.py").request("MESSAGE", "sip:bob@example.com")
    assert events == [events[0], "session closed", "pool closed", events[0]]


def test_check_warns_about_a_cached_coroutine(tmp_path, capsys):
    (tmp_path / "routing.py").write_text(
        POLICY.replace(", shared_client", ", functools; shared_client = asyncio")
        .replace("sipherd.resource", "functools.cache")
        .replace("yield", "_ = 0,")
    )
    (tmp_path / "sipherd.toml").write_text('[routing]\nscript = "routing.py"\n')
    check_config_and_policy(tmp_path / "sipherd.toml")
    assert "routing.py:4: pool() fails at its second call" in capsys.readouterr().out
