"""The UDP worker: assembles the proxy core and its components and runs the main loop.

event_loop.py describes one iteration. The worker only ever waits for datagrams, its inbox, timers
and the resolver.
"""

from __future__ import annotations

import gc
import os
import select
import time
from contextlib import suppress
from functools import partial

from proxy.api.periodic_tasks import TimedWork
from proxy.api.worker import create_worker_context
from proxy.constants import TCP, TRANSPORTS, UDP
from proxy.core.context import WorkerContext
from proxy.core.next_hop.large_requests import LargeRequests
from proxy.core.proxy_core import ProxyCore
from proxy.core.signing.signer import Signer
from proxy.features.dialog_tracking.call_tracker import CallTracker
from proxy.features.home_nodes.forwarding import Homes
from proxy.features.lookups.http_lookup import Lookups
from proxy.features.lookups.sql_query import SqlQueries
from proxy.features.media.anchoring import Anchoring
from proxy.features.push.wake_up import Waker
from proxy.features.sql_location.delayed_responses import DelayedAnswers
from proxy.features.sql_location.sql_only import SqlOnlyClient
from proxy.features.stored_requests.request_store import KeptRequests
from proxy.limits.counters import INBOX_FULL
from proxy.shm.location_table import LocationTable
from proxy.shm.process_table import Counters
from proxy.shm.table_ids import READER_STORAGE
from proxy.shm.timed_runs import TimedRuns
from proxy.shm.worker_table import WorkerCommand
from proxy.storage.modes import PROMPT, SQL_ONLY
from proxy.storage.rejected_writes import Refusals
from proxy.transaction.layer import TransactionLayer
from proxy.transaction.timers import TimerConfig
from workers.runtime.child import Child, Commit
from workers.runtime.dialogs import track_calls
from workers.runtime.internal_messages import InternalMessage
from workers.runtime.mailbox import Mailbox
from workers.runtime.storage_client import StorageClient, await_storage
from workers.settings.policy_script import Script, run_script
from workers.system import memory, priority
from workers.system.memory import MemoryTrimmer
from workers.tables.location import private_location
from workers.udp.authentication import access_of
from workers.udp.datagrams import DatagramSocket
from workers.udp.dispatch import Dispatch, Predecessor
from workers.udp.event_loop import IDLE_SECONDS, EventLoop
from workers.udp.gateways import GatewayFollower
from workers.udp.lifecycle import Lifecycle
from workers.udp.media import EngineFollower, EngineSockets
from workers.udp.nat_pinger import NatPinger
from workers.udp.neighbours import Neighbours
from workers.udp.overload import OverloadWatch, salt
from workers.udp.request_recovery import Inheritance
from workers.udp.resolver import Resolver, SocketWatcher
from workers.udp.revision import Revision
from workers.udp.socket_filter import SocketFilter
from workers.udp.stream_sender import StreamSender, request_unsent
from workers.udp.tallies import Tallies
from workers.udp.tracing import TraceFollower

LAST_TURNS = 1_000
CALM_SECONDS = 1.0  # idle time after which the worker sleeps longer
REST_SECONDS = 0.5  # that longer sleep; one second without a heartbeat counts as frozen (health.py)
LEARN_SECONDS = 20.0  # database wait at start-up; less than the supervisor's boot deadline
TAKE_OVER_SECONDS = 1.0  # the same wait for a restarted worker, whose calls are waiting
GLANCE_SECONDS = 0.005  # poll interval for DNS and media relay sockets under constant load
LOOK_MS = 5
MOST_WAITING = 1_000  # datagrams from other workers buffered during start-up


class UdpWorker:
    """One UDP worker: its sockets, inbox, timers, proxy core and main loop."""

    def __init__(self, child: Child) -> None:
        self.child = child
        revision = Revision(child, first_script(child))
        counters = child.tables.slots.counters(child.slot)
        self.trimmer = MemoryTrimmer()
        sockets = datagram_sockets(child.sockets)
        dispatch = dispatch_of(child, counters)
        self.poller = select.epoll()
        self.resolver = resolver_of(child, self.watch)
        self.watched_fds: set[int] = set()
        limits = child.config.limits
        timers = TimerConfig(timer_c=float(limits.timer_c_seconds))
        self.layer = TransactionLayer(timers, limits.transactions)
        self.worker = create_worker_context(
            self.layer,
            Signer(child.secret),
            revision.identity,
            location_of(child),
            revision.rules,
            counters,
            child.log,
            self.resolver.resolve,
            timers.timer_c,
        )
        self.state_log = track_calls(child, self.worker)
        self.worker.hand_over = dispatch.hand_over
        if child.lookups is not None:
            self.worker.features[Lookups] = lookups_of(child, child.lookups, self.worker)
        self.script = revision.script
        self.old_scripts: list[Script] = []
        self.loop = EventLoop(
            ProxyCore(self.worker, self.script.on_request),
            sockets,
            dispatch,
            child.tables.inbox(child.index),
            child.inbox_eventfds[child.index],
            child.readers,
            self.resolver,
        )
        faults = self.worker.registrar.faults
        self.tallies = Tallies(counters, self.layer, self.resolver, faults, sockets)
        self.lifecycle = Lifecycle(
            child, self.loop, self.poller, self.tallies, predecessors_of(child), self.use_policy
        )
        self.neighbours = Neighbours(datagram_sockets(child.neighbours), self.loop, self.poller)
        tracing = TraceFollower(child, self.worker, self.loop.traffic)
        self.loop.each_second.extend(
            [self.tallies.take, self.watch_memory, self.let_scripts_go, tracing.look]
        )
        self.control_overload()
        self.follow_calls()
        self.reach_engines()
        self.reach_phones()
        self.use_storage()
        self.works = timed_work_of(child, self.worker)
        self.loop.each_second.append(self.run_works)
        self.use(revision)
        self.follow_gateways()
        child.prepare = self.prepare

    def follow_gateways(self) -> None:
        """Set up the once-per-second update of the gateways and their state."""
        self.gateways = GatewayFollower(self.child, self.worker, self.engines)
        self.loop.each_second.append(self.gateways.look)

    def control_overload(self) -> None:
        """Set up overload control: load shedding, its logging and the socket filter."""
        child, loop, shedder = self.child, self.loop, self.worker.shedder
        shedder.salt = salt()
        loop.each_second.append(OverloadWatch(shedder, loop.counters, child.log).look)
        early = SocketFilter(shedder, lambda: loop.reading, loop.counters, child.log)
        loop.waits.append(early.follow)

    def reach_engines(self) -> None:
        """Set up the media relay sockets and updater; requires dialog tracking."""
        self.engine_sockets = EngineSockets(self.watch)
        self.engines: EngineFollower | None = None
        if CallTracker in self.worker.features:
            self.engines = EngineFollower(self.child, self.worker, self.engine_sockets)
            self.loop.each_second.append(self.engines.look)

    def reach_phones(self) -> None:
        """Set up NAT keepalives, home nodes, push notifications and stream transports."""
        self.loop.waits.append(NatPinger(self.child, self.worker, self.loop).tick)
        self.worker.features[Homes] = homes_of(self.child, self.worker.signer)
        self.kept = self.worker.features[KeptRequests] = KeptRequests(
            self.worker, self.child.tables.waking, os.getpid()
        )
        if self.child.config.push.reached:
            self.worker.features[Waker] = Waker(self.worker, self.kept)
        streams = self.child.streams
        if streams is not None:
            self.worker.flows = streams.flows
            limit = self.child.config.streams.udp_bytes
            if limit and TRANSPORTS[TCP] in self.worker.identity.transports:
                self.worker.large_requests = LargeRequests(limit)
            self.loop.streams = StreamSender(streams)
            unsent = partial(request_unsent, self.worker)
            self.worker.internal_messages[int(InternalMessage.UNSENT)] = unsent

    def use_storage(self) -> None:
        """Set up the storage client and the configured features that depend on the database."""
        child, worker, loop = self.child, self.worker, self.loop
        self.questions = StorageClient(child, worker, os.getpid() << 16)
        worker.features[SqlQueries] = SqlQueries(self.questions.ask, worker.counters)
        remote = remote_of(child, worker, self.questions)
        if remote is not None:
            loop.waits.append(remote.expire)
        self.access = access_of(child, worker, self.questions.ask)
        if self.access is not None:
            loop.each_second.append(self.access.tick)
        delayed_answers = parking_of(child, worker)
        if delayed_answers is not None:
            loop.waits.append(delayed_answers.expire)

    def prepare(self, child: Child) -> Commit:
        """Prepare a new configuration revision; return the function that applies it.

        Requests in progress continue with the settings and the policy they started with.
        """
        revision = Revision(child, run_script(child.script, child.config.routing.script))

        def commit() -> None:
            self.old_scripts.append(self.script)
            self.use(revision)
            self.gateways.look()
            if self.access is not None:
                self.access.begin_anew()

        return commit

    def use(self, revision: Revision) -> None:
        """Switch the worker to a revision's settings and policy."""
        self.script = revision.script
        self.works.use(self.script.works)
        revision.hold(self.worker, self.loop)
        self.use_policy()

    def use_policy(self) -> None:
        """Install the policy in the core, wrapped to reject new requests if the worker is
        stopping.
        """
        self.loop.core.policy = self.lifecycle.refuses(self.script.on_request)
        self.loop.core.renames = self.script.renames

    def run_works(self) -> None:
        """Start the policy's due periodic tasks, unless the worker is draining."""
        if self.lifecycle.order is WorkerCommand.SERVE:
            self.works.look()

    def let_scripts_go(self) -> None:
        """Free replaced policies that no request is using any more."""
        if self.old_scripts:
            self.old_scripts = [each for each in self.old_scripts if not each.let_go()]

    def serve(self) -> int:
        """Run the main loop until told to exit; return the exit code 0."""
        child, loop, lifecycle = self.child, self.loop, self.lifecycle
        # Edge-triggered, so the eventfd's counter never needs to be read.
        self.poller.register(loop.wake_fd, select.EPOLLIN | select.EPOLLET)
        for fd in (child.stop_fd, child.parent_fd):
            self.poller.register(fd, select.EPOLLIN)
        self.tallies.take()
        looked, glance_at = -IDLE_SECONDS, 0.0
        self.learn()
        if not lifecycle.stand_by():
            return 0
        waiting = Inheritance(child, loop.core, self.kept)
        waiting.take()
        loop.each_second.append(waiting.tick)
        while True:
            more = loop.take()
            if self.worker.now - looked >= IDLE_SECONDS:
                looked = self.worker.now
                child.beat()
                stays = lifecycle.look()
                self.neighbours.attend(lifecycle.order is WorkerCommand.SERVE)
                if not stays:
                    return self.leave()
                loop.longest = self.rest_s()
            ready = [] if more else loop.rest(self.poller.poll)
            if self.worker.now >= glance_at and not ready and (more or not loop.inbox.empty):
                # Under overload the queues never empty, so epoll would never be polled.
                glance_at = self.worker.now + GLANCE_SECONDS
                ready = self.poller.poll(0)
            for fd, events in ready:
                if fd == child.parent_fd:
                    return 0
                if fd == child.stop_fd:
                    lifecycle.hear()
                    looked = -IDLE_SECONDS
                elif fd in self.watched_fds:
                    self.hear(fd, events)

    def rest_s(self) -> float:
        """Return the maximum idle sleep in seconds; it is longer when no timeouts are pending."""
        worker, config = self.worker, self.child.config
        table, delayed = worker.registrar.table, worker.features.get(DelayedAnswers)
        is_busy = (
            worker.now - self.loop.heard_at < CALM_SECONDS
            or self.lifecycle.order is not WorkerCommand.SERVE
            or worker.pendings.open
            or self.resolver.running
            or SqlOnlyClient in worker.features
            or (delayed is not None and delayed.queue)
            or (worker.dialogs is not None and worker.dialogs.store.owed)
            or (config.nat.ping and table.count)
        )
        if is_busy:
            return IDLE_SECONDS
        return min(REST_SECONDS, config.workers.slow_seconds / 4)

    def hear(self, fd: int, events: int) -> None:
        """Handle an epoll event on a DNS or media relay socket."""
        self.worker.set_time(time.monotonic(), time.time_ns() // 1_000_000)
        media = self.worker.features.get(Anchoring)
        if media is not None and fd in self.engine_sockets.by_descriptor:
            self.engine_sockets.receive(fd, media, self.loop.core)
        else:
            # Socket errors, such as ECONNREFUSED, are consumed by reading.
            readable, writable = bool(events & ~select.EPOLLOUT), bool(events & select.EPOLLOUT)
            try:
                self.resolver.process(fd, readable, writable)
            except Exception as error:  # noqa: BLE001 - one request must not end a worker
                self.loop.core.survive(error)

    def learn(self) -> None:
        """Wait at start-up for the database lists and gateways, deferring SIP messages."""
        longest = TAKE_OVER_SECONDS if self.child.beaten_at else LEARN_SECONDS
        until = time.monotonic() + longest
        waiting: list[tuple[int, bytes, int, bytes]] = []
        sources = () if self.access is None else (self.access, self.gateways)
        while not all(source.is_complete for source in sources):
            waiting += self.loop.listen()
            for source in sources:
                source.refresh()  # now, rather than at the next once-per-second check
            if len(waiting) > MOST_WAITING:
                self.loop.counters.add(INBOX_FULL, len(waiting) - MOST_WAITING)
                del waiting[MOST_WAITING:]
            if not self.lifecycle.wait(LOOK_MS):
                return
            if self.lifecycle.places.ordered(self.lifecycle.place) is WorkerCommand.LEAVE:
                return
            if time.monotonic() > until:
                self.child.log.warning("serving before the database is fully loaded")
                break
        self.gateways.refresh()  # in case something was published since the last check
        self.loop.core.receive_batch(waiting)

    def leave(self) -> int:
        """Process the remaining queued messages and return the exit code 0."""
        for _ in range(LAST_TURNS):
            if not self.loop.take() and self.loop.inbox.empty:
                break
        self.tallies.take()
        return 0

    def watch_memory(self) -> None:
        """Return memory to the system after a traffic flood."""
        self.trimmer.watch(self.layer.taken)

    def follow_calls(self) -> None:
        """Register the periodic tasks of dialog tracking, if it is enabled."""
        tracker = self.worker.dialogs
        if tracker is not None:
            self.loop.waits.append(tracker.store.pay)
            self.loop.each_second.append(partial(self.state_log.attend, tracker))

    def watch(self, fd: int, readable: bool, writable: bool) -> None:
        """Add, modify or remove a DNS or media relay socket in the epoll set."""
        mask = (select.EPOLLIN if readable else 0) | (select.EPOLLOUT if writable else 0)
        if not mask:
            self.watched_fds.discard(fd)
            with suppress(OSError):
                self.poller.unregister(fd)
        elif fd in self.watched_fds:
            self.poller.modify(fd, mask)
        else:
            self.watched_fds.add(fd)
            self.poller.register(fd, mask)


def first_script(child: Child) -> Script:
    """Load the initial policy; raise `ConfigError` if it is missing an `await`."""
    file = child.config.routing.script
    script = run_script(child.script, file)
    if child.first and not child.beaten_at:  # skip the slow check when a worker is restarted
        from workers.settings.script_lint import refuse_forgotten

        refuse_forgotten(child.script, script, file)
    return script


def timed_work_of(child: Child, worker: WorkerContext) -> TimedWork:
    """Create the scheduler for the policy's periodic tasks."""
    slots, page = child.tables.slots, child.tables.cluster

    def acts(tag: str) -> bool:
        return page is None or page.acts(tag.encode())

    runs = TimedRuns(child.tables.runs, child.slot)
    return TimedWork(worker, runs, lambda row: slots.row(row).pid > 0, acts)


def datagram_sockets(listeners: list[list[int]]) -> list[DatagramSocket]:
    """Wrap each listener's descriptors in `DatagramSocket` objects."""
    return [DatagramSocket(fd, number) for number, fds in enumerate(listeners) for fd in fds]


def dispatch_of(child: Child, counters: Counters) -> Dispatch:
    """Create the dispatcher that passes datagrams to the workers that own their calls."""
    shards, inboxes = child.tables.shards, child.tables.inboxes
    return Dispatch(child.index, shards, inboxes, child.inbox_eventfds, counters)


def location_of(child: Child) -> LocationTable:
    """Return the location table: the shared one, or a private cache in sql-only mode."""
    if child.config.storage.mode == SQL_ONLY:
        return private_location(child.config, f"worker-{child.index + 1}")
    return child.tables.location


def homes_of(child: Child, signer: Signer) -> Homes | None:
    """Build the home node mapping, or return None if every node can reach every contact."""
    own, others = b"", {}
    for cluster in child.config.cluster.clusters:
        for address, nodes in cluster.homes.items():
            if child.config.node.id in nodes:
                own = address.encode()
            else:
                others.update(dict.fromkeys(nodes, address.encode()))
    return Homes(signer, own, others) if others else None


def predecessors_of(child: Child) -> list[Predecessor]:
    """Return the older workers that may still be draining calls."""
    inboxes, kept = child.tables.inboxes, child.tables.kept
    return [
        Predecessor(place, calls, inbox, listeners)
        for place, listeners in child.predecessors.items()
        if (calls := kept[place]) is not None and (inbox := inboxes[place]) is not None
    ]


def retry_after(child: Child) -> bytes:
    """Return the Retry-After header for requests rejected while waiting for the database."""
    return b"Retry-After: %d\r\n" % max(1, child.config.registrar.retry_after)


def remote_of(
    child: Child, worker: WorkerContext, questions: StorageClient
) -> SqlOnlyClient | None:
    """Set up the database client for sql-only mode; return None in other modes."""
    if child.config.storage.mode != SQL_ONLY:
        return None
    remote = SqlOnlyClient(worker, questions.ask, retry_after(child))
    worker.features[SqlOnlyClient] = remote
    return remote


def parking_of(child: Child, worker: WorkerContext) -> DelayedAnswers | None:
    """Set up the queue of responses that wait for a database write; None if none need to."""
    settings = child.config.storage
    if settings.mode not in PROMPT:
        return None
    delayed_answers = DelayedAnswers(
        child.tables.changes,
        READER_STORAGE,
        settings.wait_seconds,
        settings.parked,
        retry_after(child),
        child.tables.slots.counters(child.slot),
        worker.clock,
        Refusals(child.tables.refusals),
    )
    worker.features[DelayedAnswers] = delayed_answers
    worker.internal_messages[int(InternalMessage.DURABLE)] = delayed_answers.release
    return delayed_answers


def lookups_of(child: Child, mailbox: Mailbox, worker: WorkerContext) -> Lookups:
    """Create the client for HTTP lookups through the lookups process."""
    first = os.getpid() << 32
    lookups = Lookups(child.index, first, mailbox.put, worker.pendings, worker.counters)
    worker.internal_messages[int(InternalMessage.HTTP_ANSWER)] = lookups.answered
    return lookups


def resolver_of(child: Child, watch: SocketWatcher) -> Resolver:
    """Create the DNS resolver for the address families and transports of the listeners."""
    settings = child.config.resolver
    streams = () if child.streams is None else child.streams.addresses
    return Resolver(
        map(str, settings.nameservers),
        timeout=settings.timeout_seconds,
        families=sorted({6 if listener.is_v6 else 4 for listener in child.listeners}),
        transports=sorted({UDP, *(each.transport for each in streams)}),
        on_socket=watch,
    )


def run(child: Child) -> int:
    """Run a UDP worker process and return its exit code."""
    memory.bound(child.config.workers.memory_mb)
    worker = UdpWorker(child)
    gc.freeze()
    gc.disable()  # the core's objects form reference cycles only while a transaction exists
    priority.use_batch_scheduling()
    await_storage(child)
    return worker.serve()
