"""Applies a configuration to a policy under test in the same way as a real worker does."""

from __future__ import annotations

import os
import re
from collections.abc import Iterable
from pathlib import Path
from typing import Any, Final

from proxy.api.periodic_tasks import TimedWork
from proxy.constants import TRANSPORTS
from proxy.core.context import WorkerContext
from proxy.features.dialog_tracking.call_tracker import CallTracker
from proxy.features.lookups.http_lookup import PUSH_URL
from proxy.features.media.anchoring import Anchoring
from proxy.features.media.bencode import Value, decoded, encoded
from proxy.features.media.hooks import install_media
from proxy.features.media.relays import MediaEngines
from proxy.features.policy_tools.ratelimit import Ratelimit
from proxy.features.policy_tools.toolbox import Toolbox
from proxy.features.push.wake_up import Waker
from proxy.features.stored_requests.request_store import KeptRequests
from proxy.limits.bounds import SCRIPT_TIMERS
from proxy.script_tables.table import ScriptTable
from proxy.shm.gateway_table import GatewayTable
from proxy.shm.location_table import LocationTable
from proxy.shm.named_words import NamedWords
from proxy.shm.pipes import Pipes
from proxy.shm.script_records import ScriptRecords
from proxy.shm.timed_runs import TimedRuns
from proxy.transaction.timers import Timed
from workers.runtime.media_relays import engine_sets, gateways_in
from workers.settings.media import MediaSettings
from workers.settings.registrar_rules import options_of
from workers.settings.routing_rules import pipes_of, tables_of, use_limits
from workers.settings.script_tables import TableSettings
from workers.settings.sections import Config
from workers.tables.limits import timing_of
from workers.testing.fake_worker import FakeWorker

WAITING: Final = 100  # capacity for requests that wait for a push notification
PIPES: Final = 1_000
RECORDS: Final = 1_000  # maximum entries per script table
CONNECTION: Final = re.compile(rb"c=IN IP[46] [^\r\n ]+")
# substitute for media relays defined in a database
STORED: Final = MediaSettings(rtpengine=("192.0.2.200:2223",))


def options_for(config: Config) -> dict[str, Any]:
    """Return the `FakeWorker` keyword arguments that correspond to a configuration."""
    streams = [
        f"{transport}:{each}={each.advertised or each}"
        for transport, endpoints in config.listen.by_transport.items()
        for each in endpoints
        if transport != TRANSPORTS[0].decode()
    ]
    return {
        "listeners": tuple(f"{each}={each.advertised or each}" for each in config.listen.udp),
        "streams": tuple(streams),
        "domains": tuple(each.lower().encode() for each in config.node.domains),
        **options_of(config),
        "expires_jitter": 0.0,  # keep tests deterministic
    }


def settle(
    config: Config, world: FakeWorker, folder: Path, web: dict[str, tuple[int, bytes]]
) -> None:
    """Apply the limits, script tables, push and media settings to a `FakeWorker`."""
    worker = world.worker
    use_limits(config, worker)
    pipes = Pipes.create(None, PIPES, timing_of(config.ratelimit))
    worker.features[Ratelimit] = pipes_of(config, pipes, worker.counters)
    files = {
        name: ScriptRecords.create(str(folder / f"{name}.table"), min(each.capacity, RECORDS))
        for name, each in config.tables.items()
    }
    worker.features[Toolbox].tables = tables_of(config, files, worker)
    if not config.flood.bans:
        worker.features[Toolbox].bans = None
    table = LocationTable.create(str(folder / "waking.table"), WAITING)
    worker.features[KeptRequests] = KeptRequests(worker, table, os.getpid())
    if config.push.reached:
        web[PUSH_URL] = (200, b"")
        worker.features[Waker] = Waker(worker, worker.features[KeptRequests])
    if CallTracker in worker.features and (config.media.rtpengine or config.media.table):
        FakeEngines(world, config.media)


def run_by_the_clock(world: FakeWorker) -> None:
    """Make a policy's periodic tasks run as the simulated clock advances."""
    runs = TimedRuns(NamedWords.create(None, 2 * SCRIPT_TIMERS), 0)
    works = TimedWork(world.worker, runs, lambda row: True, lambda tag: True)
    works.use(world.script.works)
    if world.script.works:
        Second(world.worker, works).fire(0, world.now)


class Second(Timed):
    """Timer that runs a policy's due periodic tasks once per simulated second."""

    def __init__(self, worker: WorkerContext, works: TimedWork) -> None:
        self._worker = worker
        self._works = works

    def fire(self, timer: int, now: float) -> None:
        """Run the due tasks, except on the initial call, and restart the timer."""
        if timer:
            self._works.look()
        self._worker.layer.timers.start(now, 1.0, self, 1)


class AnyTables(dict[str, ScriptTable]):
    """Script tables for a policy tested without a configuration, created on first use."""

    def __init__(self, worker: WorkerContext, folder: Path) -> None:
        super().__init__()
        self._worker = worker
        self._folder = folder

    def __missing__(self, name: str) -> ScriptTable:
        """Create the script table `name` on first access."""
        records = ScriptRecords.create(str(self._folder / f"{name}.table"), RECORDS)
        config = Config(tables={name: TableSettings()})
        self.update(tables_of(config, {name: records}, self._worker))
        return self[name]


class FakeFigures(dict[str, int]):
    """A policy's custom counters; without a configuration, any name is accepted."""

    def __init__(self, names: Iterable[str] | None = None) -> None:
        super().__init__(dict.fromkeys(names or (), 0))
        self._takes_all = names is None

    def __missing__(self, name: str) -> int:
        if not self._takes_all:
            raise KeyError(name)
        return 0

    def count(self, name: str, by: int) -> None:
        """Add `by` to the counter `name`."""
        self[name] += by


class FakeBans(dict[str, float]):
    """The addresses that a policy under test has banned, with the duration in seconds."""

    def ban(self, address: str, seconds: float) -> bool:
        """Record the ban and return True."""
        self[address] = seconds
        return True

    def note_wrong_password(self, address: str) -> None:
        """Do nothing: wrong passwords cause no bans in policy tests."""


class FakeEngines:
    """Fake rtpengine for policy tests: rewrites the SDP connection address to its own."""

    def __init__(self, world: FakeWorker, settings: MediaSettings) -> None:
        worker = world.worker
        sets = engine_sets(settings, {}) or engine_sets(STORED, {})
        table = GatewayTable.create(None, sum(map(len, sets.values())))
        self._engines = MediaEngines(worker, table, self._answer, "kit")
        self._engines.use(gateways_in(sets, table))
        install_media(worker, Anchoring(worker, self._engines))
        worker.features[Anchoring].music = settings.music

    def _answer(self, engine: str, datagram: bytes) -> None:
        """Respond immediately to an ng protocol command, as rtpengine would."""
        cookie, _, body = datagram.partition(b" ")
        text = decoded(body).get(b"sdp", b"")
        host = engine.rpartition(":")[0].strip("[]")
        there = f"c=IN IP{6 if ':' in host else 4} {host}".encode()
        said: dict[str, Value] = {"result": "ok"}
        if text:
            said["sdp"] = CONNECTION.sub(there, text)
        self._engines.received(cookie + b" " + encoded(said))
