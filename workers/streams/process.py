"""The streams process: it owns connections and does TLS and framing, but no routing (R15)."""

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
GARBAGE = 50_000  # net allocations between GC runs; freed objects leave no cycles
KEEP_OUT_S = 1.0
LOOK_S = 60.0  # interval between checks for renewed certificates
AFTERWARDS_S = 60.0  # grace beyond the longest registration, for late refreshes
HELD_BYTES = 8 << 20


def run(child: Child) -> int:
    """Run a streams process and return its exit status."""
    memory.bound(child.config.streams.memory_mb)
    allow_descriptors()
    process = StreamsProcess(child)
    gc.freeze()
    gc.set_threshold(GARBAGE)
    priority.use_batch_scheduling()
    return process.serve()


class StreamsProcess:
    """A streams process: its event loop, certificates and reloadable settings."""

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
        """Build the handshake driver from the configuration; may raise CertificateError."""
        assert child.streams is not None
        encrypts = any(WAYS[each.transport].is_secure for each in child.streams.listeners)
        config = child.config
        if not encrypts:
            return Greeter(config.streams, None)
        certificates = Certificates(config.tls)
        share_tickets(certificates.servers, child.streams.ticket_key)
        return Greeter(config.streams, certificates)

    def renew(self) -> None:
        """Update the certificate expiry gauge and load changed certificates if they are valid."""
        self.tell_days()
        changed = files_changed(self.child.config)
        if changed == self.changed:
            return
        self.changed = changed
        try:
            self.loop.greeter = self.greeter(self.child)
        except (SipherdError, OSError) as error:
            self.child.log.error("cannot reload certificate", reason=error)
            return
        self.child.log.notice("certificate reloaded", days_left=self.tell_days())

    def keep_out(self) -> None:
        """Close the connections of sources that the flood guard has banned, and reject new ones."""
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
        """Update the gauge of days until the first certificate expires, and return that number."""
        certificates = self.loop.greeter.certificates
        days = 0 if certificates is None else certificates.days_left
        if self.child.index == 0:
            self.loop.counters.set(counters.CERTIFICATE_DAYS_LEFT, days)
        return days

    def prepare(self, child: Child) -> Commit:
        """Prepare a configuration reload and return its commit function. Connections stay open."""
        greeter, bounds = self.greeter(child), bounds_of(child.config)

        def commit() -> None:
            self.loop.greeter = greeter
            self.loop.admission.bounds = bounds
            self.changed = files_changed(child.config)
            self.tell_days()

        return commit

    def serve(self) -> int:
        """Run the event loop until the process is told to stop; return 0."""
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
    """Return the mtime, mode and owner of each [tls] file; () for an inaccessible one."""
    paths = [path for pair in config.tls.pairs for path in (pair.certificate, pair.key) if path]
    return tuple(map(_state_of, paths))


def _state_of(path: Path) -> tuple[int, ...]:
    try:
        found = path.stat()
    except OSError:
        return ()
    return found.st_mtime_ns, found.st_mode, found.st_uid, found.st_gid


def bounds_of(config: Config) -> Bounds:
    """Build the connection limits of one streams process from the configuration."""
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
