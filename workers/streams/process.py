"""The process that owns connections: it decrypts, cuts and writes, and decides nothing (R15)."""

from __future__ import annotations

import gc
import select
from itertools import chain
from pathlib import Path

from proxy.constants import WAYS
from proxy.errors import SipherdError
from proxy.limits import counters
from proxy.limits.source import Trusted
from proxy.shm.flows import NOBODY
from proxy.streams.admission import Admission, Bounds
from proxy.streams.retransmission import LAST_S
from workers.runtime.child import Child, Commit
from workers.settings.certificates import Certificates
from workers.settings.sections import Config
from workers.settings.streams import possible_connections
from workers.streams.event_loop import StreamLoop
from workers.streams.handshake import Greeter
from workers.streams.tickets import share_tickets
from workers.streams.worker_dispatch import Delivery
from workers.system import memory, priority
from workers.system.descriptors import allow_descriptors

BEAT_S = 0.1
GARBAGE = 50_000  # objects more than before, until a search: what is let go leaves no rings
KEEP_OUT_S = 1.0
LOOK_S = 60.0  # whether certificates have been renewed
AFTERWARDS_S = 60.0  # beyond the longest registration, for the phone that refreshes it late
HELD_BYTES = 8 << 20


def run(child: Child) -> int:
    """The entry point of a streams process."""
    memory.bound(child.config.streams.memory_mb)
    allow_descriptors()
    process = StreamsProcess(child)
    gc.freeze()
    gc.set_threshold(GARBAGE)
    priority.use_batch_scheduling()
    return process.serve()


class StreamsProcess:
    """One process's connections, and what it takes from the configuration."""

    def __init__(self, child: Child) -> None:
        assert child.streams is not None
        self.child = child
        self.flows = child.streams.flows.tables[child.index]
        self.delivery = Delivery(child)
        self.loop = StreamLoop(
            self.flows,
            child.streams.mailboxes[child.index],
            self.delivery,
            child.streams.listeners,
            Admission(bounds_of(child.config)),
            self.greeter(child),
            child.tables.slots.counters(child.slot),
            child.log,
        )
        self.changed = files_changed(child.config)
        self.tell_days()
        child.prepare = self.prepare

    def greeter(self, child: Child) -> Greeter:
        """What new connections are met with; raises CertificateError."""
        assert child.streams is not None
        encrypts = any(WAYS[each.transport].is_secure for each in child.streams.listeners)
        config = child.config
        if not encrypts:
            return Greeter(config.streams, None)
        certificates = Certificates(config.tls)
        share_tickets(certificates.servers, child.streams.ticket_key)
        return Greeter(config.streams, certificates)

    def renew(self) -> None:
        """Take up certificates whose files have changed, once they are whole; days pass anyway."""
        self.tell_days()
        changed = files_changed(self.child.config)
        if changed == self.changed:
            return
        self.changed = changed
        try:
            self.loop.greeter = self.greeter(self.child)
        except (SipherdError, OSError) as error:
            self.child.log.error("certificate not renewed", reason=error)
            return
        self.child.log.notice("certificate renewed", days_left=self.tell_days())

    def keep_out(self) -> None:
        """Close the connections of whom the flood guard has banned, and take no new ones."""
        sources, loop = self.child.tables.sources, self.loop
        if sources is None:
            return
        now_ms = int(1_000 * loop.now)
        banned = frozenset(source for source, _ in sources.banned(now_ms))
        before, loop.admission.banned = loop.admission.banned, banned
        if banned - before:
            for connection in list(loop.connections.values()):
                if connection.counted_as in banned:
                    loop.close(connection, "banned")

    def tell_days(self) -> int:
        """Count the days that are left, for whoever watches."""
        certificates = self.loop.greeter.certificates
        days = 0 if certificates is None else certificates.days_left
        if self.child.index == 0:
            self.loop.counters.set(counters.CERTIFICATE_DAYS_LEFT, days)
        return days

    def prepare(self, child: Child) -> Commit:
        """Another revision: open connections stay as they are."""
        greeter, bounds = self.greeter(child), bounds_of(child.config)

        def commit() -> None:
            self.loop.greeter = greeter
            self.loop.admission.bounds = bounds
            self.changed = files_changed(child.config)
            self.tell_days()

        return commit

    def serve(self) -> int:
        """Turn after turn until told to leave; 0."""
        child, loop = self.child, self.loop
        for fd in (loop.wake_fd, child.stop_fd, child.parent_fd):
            loop.poller.register(fd, select.EPOLLIN | select.EPOLLET)
        self.flows.begin()
        beaten_at = 0.0
        looked_at = kept_out_at = loop.now
        events: list[int] = []
        while True:
            others = loop.tick(events)
            if loop.now - beaten_at >= BEAT_S:
                beaten_at = loop.now
                child.beat()
                self.delivery.attend()
            if loop.now - kept_out_at >= KEEP_OUT_S:
                kept_out_at = loop.now
                self.keep_out()
            if loop.now - looked_at >= LOOK_S:
                looked_at = loop.now
                self.renew()
            if others:
                self.flows.enter(NOBODY)
                return 0
            events = loop.rest(BEAT_S)


def files_changed(config: Config) -> tuple[tuple[int, ...], ...]:
    """When each file of [tls] was last written, and who may read it; () where it cannot be had."""
    paths = [path for pair in config.tls.pairs for path in (pair.certificate, pair.key) if path]
    return tuple(map(_state_of, paths))


def _state_of(path: Path) -> tuple[int, ...]:
    try:
        found = path.stat()
    except OSError:
        return ()
    return found.st_mtime_ns, found.st_mode, found.st_uid, found.st_gid


def bounds_of(config: Config) -> Bounds:
    """How much one process takes on."""
    settings = config.streams
    exempt = Trusted(chain(settings.trusted, settings.proxies))
    return Bounds(
        connections=min(settings.connections, possible_connections()),
        per_source=settings.per_source,
        handshakes=settings.handshakes,
        is_exempt=exempt.__contains__,
        held_bytes=HELD_BYTES,
        unsent_bytes=settings.unsent_bytes,
        bound_s=config.registrar.max_expires + AFTERWARDS_S,
        ringing_s=config.limits.timer_c_seconds + LAST_S,
    )
