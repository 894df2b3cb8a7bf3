"""Stand-ins for the tables, the scheduler and the media relays that a configuration gives a worker."""

from __future__ import annotations

import re
from collections.abc import Iterable
from pathlib import Path
from typing import Any, Final

from proxy.api.periodic_tasks import PeriodicJobs
from proxy.constants import TRANSPORT_NAMES
from proxy.core.context import WorkerContext
from proxy.features.media.bencode import BencodeValue, bencode_dumps, bencode_loads
from proxy.features.media.relays import MediaRelayClient
from proxy.limits.bounds import MAX_PERIODIC_JOBS
from proxy.script_tables.table import ScriptTable
from proxy.shm.gateway_table import GatewayTable
from proxy.shm.named_integers import NamedSharedIntegers
from proxy.shm.periodic_task_runs import PeriodicTaskCoordinator
from proxy.shm.script_records import SharedKeyValueStore
from proxy.transaction.timers import TimerOwner
from sipherd.testing.fake_worker import FakeWorker
from sipherd.testing.tables import without_descriptor
from workers.runtime.features import install_media_features
from workers.runtime.media_relays import build_media_relay_sets, wrap_media_relays_as_gateways
from workers.settings.media import MediaSettings
from workers.settings.registrar_rules import registrar_options
from workers.settings.routing_rules import build_script_tables
from workers.settings.script_tables import TableSettings
from workers.settings.sections import Config

_MAX_TABLE_ENTRIES: Final = 1_000  # maximum entries per script table
_PACKETS_PER_SECOND: Final = 50
_SDP_CONNECTION_PATTERN: Final = re.compile(rb"c=IN IP[46] [^\r\n ]+")
# substitute for media relays defined in a database
_DEFAULT_MEDIA_SETTINGS: Final = MediaSettings(rtpengine=("192.0.2.200:2223",))


def fake_worker_options(config: Config) -> dict[str, Any]:
    """Return the `FakeWorker` keyword arguments that correspond to a configuration."""
    streams = [
        f"{transport}:{item}={item.advertised or item}"
        for transport, endpoints in config.listen.by_transport.items()
        for item in endpoints
        if transport != TRANSPORT_NAMES[0].decode()
    ]
    return {
        "listeners": tuple(f"{item}={item.advertised or item}" for item in config.listen.udp),
        "streams": tuple(streams),
        "domains": tuple(item.lower().encode() for item in config.node.domains),
        "gateway_sets": config.gateways,
        "transaction_capacity": config.limits.transactions,
        **registrar_options(config),
        "expires_jitter": 0.0,  # keep tests deterministic
    }


def create_script_tables(config: Config, directory: Path) -> dict[str, SharedKeyValueStore]:
    """Create small tables for the `[tables]` sections, with their files in `directory`."""
    return {
        name: without_descriptor(
            SharedKeyValueStore.create(
                str(directory / f"table-{name}.table"),
                min(table_settings.compute_capacity(config.location.capacity), _MAX_TABLE_ENTRIES),
            )
        )
        for name, table_settings in config.tables.items()
    }


def start_periodic_tasks(fake_worker: FakeWorker) -> None:
    """Make a policy's periodic tasks run as the simulated clock advances."""
    coordinator = PeriodicTaskCoordinator(
        without_descriptor(NamedSharedIntegers.create(None, 2 * MAX_PERIODIC_JOBS)), 0
    )
    jobs = PeriodicJobs(fake_worker.worker, coordinator, lambda row: True, lambda tag: True)
    jobs.set_jobs(fake_worker.script.periodic_tasks)
    if fake_worker.script.periodic_tasks:
        _PeriodicTaskTimer(fake_worker.worker, jobs).on_timer(0, fake_worker.now)


class _PeriodicTaskTimer(TimerOwner):
    """Timer that runs a policy's due periodic tasks once per simulated second."""

    def __init__(self, worker: WorkerContext, jobs: PeriodicJobs) -> None:
        self._worker = worker
        self._jobs = jobs

    def on_timer(self, timer: int, now: float) -> None:
        """Run the policy's periodic tasks that are due, and restart the one-second timer. The
        initial call, with `timer` 0, only starts the timer.
        """
        if timer:
            self._jobs.run_due_jobs()
        self._worker.transaction_layer.timers.start(now, 1.0, self, 1)


class LazyKeyValueTables(dict[str, ScriptTable]):
    """The key-value tables of a policy that is tested without a configuration, by name. A table is
    created when the policy first uses it.
    """

    def __init__(self, worker: WorkerContext, directory: Path) -> None:
        super().__init__()
        self._worker = worker
        self._directory = directory

    def __missing__(self, name: str) -> ScriptTable:
        """Create the script table `name` on first access."""
        file = self._directory / f"table-{name}.table"
        file.unlink(missing_ok=True)  # that of a replaced worker
        records = without_descriptor(SharedKeyValueStore.create(str(file), _MAX_TABLE_ENTRIES))
        config = Config(tables={name: TableSettings()})
        self.update(build_script_tables(config, {name: records}, self._worker))
        return self[name]


class FakePolicyCounters(dict[str, int]):
    """A policy's custom counters; without a configuration, any name is accepted."""

    def __init__(self, names: Iterable[str] | None = None) -> None:
        super().__init__(dict.fromkeys(names or (), 0))
        self._accepts_any_name = names is None

    def __missing__(self, name: str) -> int:
        if not self._accepts_any_name:
            raise KeyError(name)
        return 0

    def increment(self, name: str, amount: int) -> None:
        """Add `amount` to the counter `name`."""
        self[name] += amount


class FakeBans(dict[str, float]):
    """The addresses that a policy under test has banned, with the duration in seconds."""

    def ban(self, address: str, seconds: float) -> bool:
        """Record the ban and return True."""
        self[address] = seconds
        return True

    def count_wrong_password(self, address: str) -> None:
        """Do nothing: wrong passwords cause no bans in policy tests."""


class FakeMediaRelays:
    """Fake rtpengine for policy tests: rewrites the SDP connection address to its own."""

    def __init__(self, fake_worker: FakeWorker, settings: MediaSettings) -> None:
        worker = fake_worker.worker
        sets = build_media_relay_sets(settings, {}) or build_media_relay_sets(_DEFAULT_MEDIA_SETTINGS, {})
        table = without_descriptor(GatewayTable.create(None, sum(map(len, sets.values()))))
        self._relay_client = MediaRelayClient(worker, table, self._respond_to_ng_command, "kit")
        self._relay_client.set_relays(wrap_media_relays_as_gateways(sets, table))
        install_media_features(worker, self._relay_client, settings).music_on_hold_path = settings.music

    def _respond_to_ng_command(self, relay_address: str, datagram: bytes) -> None:
        respond_as_media_relay(self._relay_client, relay_address, datagram)


def _build_subscription_offer(command: dict[bytes, bytes]) -> bytes:
    """Return the SDP with which rtpengine offers one party's audio to a recorder."""
    protocol, port = command[b"transport-protocol"], 30_000 + 2 * int(command[b"to-tag"].split()[1])
    crypto = b"a=crypto:1 AES_CM_128_HMAC_SHA1_80 inline:%040d\r\n" % port if b"SAVP" in protocol else b""
    return b"v=0\r\nc=IN IP4 0.0.0.0\r\nm=audio %d %b 8 0\r\n%b" % (port, protocol, crypto)


def _build_subscription_counts(tag: bytes, packets: int) -> dict[str, BencodeValue]:
    """Return the legs that rtpengine lists for a subscription that has sent the recorder all packets of its party."""
    counts, endpoint = {"packets": packets}, {"address": "192.0.2.1", "port": 4_000}
    stream = {"stats": counts, "stats_out": counts, "endpoint": endpoint}
    medias: list[Any] = [{"type": "audio", "flags": ["send"], "streams": [stream]}]
    return {tag.decode(): {"subscriptions": [{"tag": "party"}], "medias": medias}, "party": {"medias": medias}}


def respond_as_media_relay(client: MediaRelayClient, relay_address: str, datagram: bytes) -> None:
    """Respond immediately to an ng protocol command, as rtpengine would."""
    cookie, _, body = datagram.partition(b" ")
    command = bencode_loads(body)
    text = _build_subscription_offer(command) if command[b"command"] == b"subscribe request" else command.get(b"sdp")
    host = relay_address.rpartition(":")[0].strip("[]")
    connection_line = f"c=IN IP{6 if ':' in host else 4} {host}".encode()
    response: dict[str, BencodeValue] = {"result": "ok"}
    if text:
        response["sdp"] = _SDP_CONNECTION_PATTERN.sub(connection_line, text)
    if command[b"command"] == b"query" and b"from-tag" in command:
        response["tags"] = _build_subscription_counts(
            command[b"from-tag"], int(client.worker.now * _PACKETS_PER_SECOND)
        )
    client.on_datagram(cookie + b" " + bencode_dumps(response))
