"""A UDP worker: one loop around the proxy core, and all that it is made of.

event_loop.py says what the loop does in one turn. Nothing in here waits for anything but datagrams,
inbox, timers and the resolver.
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
CALM_SECONDS = 1.0  # without a message, before it sleeps for longer
REST_SECONDS = 0.5  # then; a second without a sign of life is a frozen server (health.py)
LEARN_SECONDS = 20.0  # within the time that the supervisor gives a child to come up
TAKE_OVER_SECONDS = 1.0  # the same for who takes a dead one's place, whose calls wait
GLANCE_SECONDS = 0.005  # between two looks at name servers and engines, for who never sleeps
LOOK_MS = 5
MOST_WAITING = 1_000  # datagrams that other workers have handed over meanwhile


class UdpWorker:
    """The sockets, the inbox, the timers and the core of one worker."""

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
        """Know which gateways there are, and which of them are up."""
        self.gateways = GatewayFollower(self.child, self.worker, self.engines)
        self.loop.each_second.append(self.gateways.look)

    def control_overload(self) -> None:
        """Turn new work away when there is too much of it."""
        child, loop, shedder = self.child, self.loop, self.worker.shedder
        shedder.salt = salt()
        loop.each_second.append(OverloadWatch(shedder, loop.counters, child.log).look)
        early = SocketFilter(shedder, lambda: loop.reading, loop.counters, child.log)
        loop.waits.append(early.follow)

    def reach_engines(self) -> None:
        """What has media engines carry the media of calls."""
        self.engine_sockets = EngineSockets(self.watch)
        self.engines: EngineFollower | None = None
        if CallTracker in self.worker.features:
            self.engines = EngineFollower(self.child, self.worker, self.engine_sockets)
            self.loop.each_second.append(self.engines.look)

    def reach_phones(self) -> None:
        """What keeps phones reachable: pings through NATs, and connections if there are any."""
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
        """What asks the database, or waits for it, if the configuration wants that."""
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
        """Make everything that another revision changes; the Commit puts it in its place.

        Whatever is under way goes on by what it began with, and its policy with it.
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
        """Serve by these settings and this policy from now on."""
        self.script = revision.script
        self.works.use(self.script.works)
        revision.hold(self.worker, self.loop)
        self.use_policy()

    def use_policy(self) -> None:
        """Decide by the script, within the worker's orders."""
        self.loop.core.policy = self.lifecycle.refuses(self.script.on_request)
        self.loop.core.renames = self.script.renames

    def run_works(self) -> None:
        """Begin what the policy wants to be run by now; not while others take over."""
        if self.lifecycle.order is WorkerCommand.SERVE:
            self.works.look()

    def let_scripts_go(self) -> None:
        """Free the policies that were replaced and that no call runs by any more."""
        if self.old_scripts:
            self.old_scripts = [each for each in self.old_scripts if not each.let_go()]

    def serve(self) -> int:
        """Turn after turn until told to leave; 0."""
        child, loop, lifecycle = self.child, self.loop, self.lifecycle
        # Edge by edge: what others have added to it need not be read.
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
                # Under overload a queue stands for good, and nobody would ever ask epoll.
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
        """How long it may sleep when nothing comes: longer while nobody waits for its clock."""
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
        """A name server or a media engine has something for us."""
        self.worker.set_time(time.monotonic(), time.time_ns() // 1_000_000)
        media = self.worker.features.get(Anchoring)
        if media is not None and fd in self.engine_sockets.by_descriptor:
            self.engine_sockets.receive(fd, media, self.loop.core)
        else:
            # An error, such as "nobody there", is taken by reading.
            readable, writable = bool(events & ~select.EPOLLOUT), bool(events & select.EPOLLOUT)
            try:
                self.resolver.process(fd, readable, writable)
            except Exception as error:  # noqa: BLE001 - one request must not end a worker
                self.loop.core.survive(error)

    def learn(self) -> None:
        """Before it is up: let what the database says come in. What is sent to us has to wait."""
        longest = TAKE_OVER_SECONDS if self.child.beaten_at else LEARN_SECONDS
        until = time.monotonic() + longest
        waiting: list[tuple[int, bytes, int, bytes]] = []
        sources = () if self.access is None else (self.access, self.gateways)
        while not all(source.is_complete for source in sources):
            waiting += self.loop.listen()
            for source in sources:
                source.refresh()  # at once, not a second later
            if len(waiting) > MOST_WAITING:
                self.loop.counters.add(INBOX_FULL, len(waiting) - MOST_WAITING)
                del waiting[MOST_WAITING:]
            if not self.lifecycle.wait(LOOK_MS):
                return
            if self.lifecycle.places.ordered(self.lifecycle.place) is WorkerCommand.LEAVE:
                return
            if time.monotonic() > until:
                self.child.log.warning("serving without all that the database has")
                break
        self.gateways.refresh()  # what was published between the last look and the answer
        self.loop.core.receive_batch(waiting)

    def leave(self) -> int:
        """See to what has come by now, and end."""
        for _ in range(LAST_TURNS):
            if not self.loop.take() and self.loop.inbox.empty:
                break
        self.tallies.take()
        return 0

    def watch_memory(self) -> None:
        """Give memory back after a flood."""
        self.trimmer.watch(self.layer.taken)

    def follow_calls(self) -> None:
        """What has to be seen to again and again while calls are tracked."""
        tracker = self.worker.dialogs
        if tracker is not None:
            self.loop.waits.append(tracker.store.pay)
            self.loop.each_second.append(partial(self.state_log.attend, tracker))

    def watch(self, fd: int, readable: bool, writable: bool) -> None:
        """The resolver, or who speaks to engines, opened, changed or closes a socket."""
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
    """The policy to begin with. ConfigError for one that forgets an `await`."""
    file = child.config.routing.script
    script = run_script(child.script, file)
    if child.first and not child.beaten_at:  # no time for it when a worker is replaced
        from workers.settings.script_lint import refuse_forgotten

        refuse_forgotten(child.script, script, file)
    return script


def timed_work_of(child: Child, worker: WorkerContext) -> TimedWork:
    """What runs the policy's work by the clock."""
    slots, page = child.tables.slots, child.tables.cluster

    def acts(tag: str) -> bool:
        return page is None or page.acts(tag.encode())

    runs = TimedRuns(child.tables.runs, child.slot)
    return TimedWork(worker, runs, lambda row: slots.row(row).pid > 0, acts)


def datagram_sockets(listeners: list[list[int]]) -> list[DatagramSocket]:
    """Sockets over the descriptors of each listener."""
    return [DatagramSocket(fd, number) for number, fds in enumerate(listeners) for fd in fds]


def dispatch_of(child: Child, counters: Counters) -> Dispatch:
    """The ways to the workers that own other calls."""
    shards, inboxes = child.tables.shards, child.tables.inboxes
    return Dispatch(child.index, shards, inboxes, child.inbox_eventfds, counters)


def location_of(child: Child) -> LocationTable:
    """The table of phones; with sql-only a private one, for what has been fetched."""
    if child.config.storage.mode == SQL_ONLY:
        return private_location(child.config, f"worker-{child.index + 1}")
    return child.tables.location


def homes_of(child: Child, signer: Signer) -> Homes | None:
    """None: every node reaches every phone."""
    own, others = b"", {}
    for cluster in child.config.cluster.clusters:
        for address, nodes in cluster.homes.items():
            if child.config.node.id in nodes:
                own = address.encode()
            else:
                others.update(dict.fromkeys(nodes, address.encode()))
    return Homes(signer, own, others) if others else None


def predecessors_of(child: Child) -> list[Predecessor]:
    """The workers that may have handed over calls before this one began, and the ways to them."""
    inboxes, kept = child.tables.inboxes, child.tables.kept
    return [
        Predecessor(place, calls, inbox, listeners)
        for place, listeners in child.predecessors.items()
        if (calls := kept[place]) is not None and (inbox := inboxes[place]) is not None
    ]


def retry_after(child: Child) -> bytes:
    """What is said to a phone that the database keeps waiting."""
    return b"Retry-After: %d\r\n" % max(1, child.config.registrar.retry_after)


def remote_of(
    child: Child, worker: WorkerContext, questions: StorageClient
) -> SqlOnlyClient | None:
    """Who asks the database instead of the table, when the mode asks for it."""
    if child.config.storage.mode != SQL_ONLY:
        return None
    remote = SqlOnlyClient(worker, questions.ask, retry_after(child))
    worker.features[SqlOnlyClient] = remote
    return remote


def parking_of(child: Child, worker: WorkerContext) -> DelayedAnswers | None:
    """Where answers wait for the database, when the mode asks for it."""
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
    """The way to the process that asks web servers, and back."""
    first = os.getpid() << 32
    lookups = Lookups(child.index, first, mailbox.put, worker.pendings, worker.counters)
    worker.internal_messages[int(InternalMessage.HTTP_ANSWER)] = lookups.answered
    return lookups


def resolver_of(child: Child, watch: SocketWatcher) -> Resolver:
    """The resolver as configured; it asks for addresses that some listener can send to."""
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
    """The entry point of a UDP worker."""
    memory.bound(child.config.workers.memory_mb)
    worker = UdpWorker(child)
    gc.freeze()
    gc.disable()  # the core's objects hang together only while a transaction lives
    priority.use_batch_scheduling()
    await_storage(child)
    return worker.serve()
