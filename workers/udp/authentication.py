"""A worker's access to users, domains, addresses and the dialplan in the database.

Users and aliases are queried one at a time. The domain, address and dialplan lists are loaded by
the first worker and published to all; each checks for changes once a second. A worker starts
serving once it has the lists and the stored bindings are loaded. After that, it processes long
lists in small steps and handles messages in between.
"""

from __future__ import annotations

from collections.abc import Callable, Iterator
from functools import partial
from typing import Any, Final

import orjson

from proxy.api.password_source import PolicyPasswords
from proxy.core.context import WorkerContext
from proxy.core.pending import Late, Pending
from proxy.errors import ShmError
from proxy.features.auth.address_groups import AddressGroups
from proxy.features.auth.authentication import Authentication, AuthenticationRules
from proxy.features.auth.nonce import Nonces
from proxy.features.auth.user_lookup import UserLookup
from proxy.features.auth.user_queries import ALIAS, SUBSCRIBER, URIS, Field
from proxy.features.policy_tools.dialplan import Dialplan
from proxy.features.policy_tools.toolbox import Toolbox
from proxy.shm.row_page import Row, packed, unpacked
from proxy.storage.queries import Kind, Status
from proxy.transaction.timers import Timed
from workers.runtime.child import Child
from workers.runtime.internal_messages import InternalMessage, send_internal
from workers.settings.phones import AuthSettings
from workers.settings.routing_rules import authentication_rules_of
from workers.tables.users import ADDRESSES, DIALPLAN, DOMAINS, AccessTables, answers_of

WORKERS_PER_NODE: Final = 1_024  # spacing of worker IDs, so that two nodes' nonces never collide
LIST_KINDS: Final = {
    DOMAINS: Kind.DOMAINS,
    ADDRESSES: Kind.ADDRESSES,
    DIALPLAN: Kind.DIALPLAN,
}
KINDS: Final = {SUBSCRIBER: Kind.SUBSCRIBER, ALIAS: Kind.ALIASES, URIS: Kind.URIS}
NAMES: Final = {ADDRESSES: "address", DIALPLAN: "dialplan"}
RETRY_SECONDS: Final = 5.0
LATE_SECONDS: Final = 60.0  # retry delay after a timeout; the late result is still accepted
STEP_SECONDS: Final = 0.01
ROWS_OF_A_STEP: Final = 500
REFUSED_SECONDS: Final = 300.0  # a missing table will not appear within five seconds
HASHES_SECONDS: Final = 300.0  # interval between checks of which digest hashes the users have

AskStorage = Callable[[int, list[Field], Pending], None]


class Lists:
    """The domain, address and dialplan lists: loaded by one worker and applied by all."""

    def __init__(
        self, child: Child, tables: AccessTables, worker: WorkerContext, ask: AskStorage
    ) -> None:
        self.child = child
        self.tables = tables
        self.worker = worker
        self.ask = ask
        self.seen = dict.fromkeys(LIST_KINDS, 0)
        self.load_at = dict.fromkeys(LIST_KINDS, 0.0 if child.first else float("inf"))
        self.look_at = 0.0
        self.has_looked = False
        # available hashes: MD5, SHA-256, SHA-512-256
        self.hashes: tuple[bool, bool, bool] | None = None
        self.serves = False
        self.taken: dict[int, int] = {}  # content hashes of the lists in use
        self.being_taken: set[int] = set()
        self.readings = 0  # number of list loads by this worker
        self.published: dict[int, int] = {}  # per list: the last load that was published

    def tick(self) -> None:
        """Query the lists that are due and apply newly published ones; called once a second."""
        self.serves = True
        for number in LIST_KINDS:
            if self.worker.now >= self.load_at[number]:
                self.load(number)
        if self.worker.now >= self.look_at:
            self.look()
        self.refresh()

    @property
    def is_complete(self) -> bool:
        """True once all data needed to handle requests is loaded, or all databases are down."""
        status = orjson.loads(self.child.tables.storage.read() or b"{}")
        if all(database["state"] == "down" for database in status.get("databases", ())):
            return bool(status)
        # The storage process of version 0.1.0, replaced after the workers in an upgrade, does not
        # report hashes.
        has_looked = self.has_looked or "away" not in status
        # It does not support the dialplan query either.
        known = {DOMAINS, ADDRESSES, *(LIST_KINDS if "lists" in status else ())}
        seen = [self.seen[number] for number in known]
        return has_looked and all(seen) and status["loaded"]

    def look(self) -> None:
        """Query which digest algorithms the stored hashes support; only those are offered.

        The query is skipped if the policy supplies the passwords, because the table need not exist
        then.
        """
        self.look_at = self.worker.now + HASHES_SECONDS
        auth = self.worker.features.get(Authentication)
        if auth is not None and auth.asks_policy:
            self.has_looked = True
            return
        pending = Pending()
        pending.waiter = ListWaiter(self.looked)
        self.ask(Kind.HASHES, [], pending)

    def looked(self, pending: Pending) -> None:
        """Handle the result of the digest algorithm query; retry later if it failed."""
        found = pending.result
        if not found or found.status == Status.UNAVAILABLE:
            self.look_at = self.worker.now + RETRY_SECONDS
            return
        self.has_looked = True
        if found.rows:
            sha256, sha512_256 = (field in (b"1", b"True") for field in found.rows[0])
            self.hashes = True, sha256, sha512_256
            self.offer()

    def offer(self) -> None:
        """Set the digest algorithms offered in challenges from the last database result."""
        if self.hashes is not None and Authentication in self.worker.features:
            self.worker.features[Authentication].offer(self.hashes)

    def refresh(self) -> None:
        """Apply any lists that have been published since the last check."""
        for number in LIST_KINDS:
            page, place = self.tables.list_in(number)
            is_new = page.generation(place) != self.seen[number]
            if is_new and number not in self.being_taken:
                self.do(self.take_over(number))

    def do(self, steps: Iterator[None]) -> None:
        """Run a long task in timed steps while serving, or to completion before that."""
        if self.serves:
            Steps(self.worker, steps).fire(0, self.worker.now)
        else:
            for _ in steps:
                pass

    def begin_anew(self) -> None:
        """Reapply the domain list to newly created objects, and reload all lists."""
        self.seen[DOMAINS] = 0
        self.offer()
        self.look_at = self.worker.now
        if self.child.first:
            self.load_at = dict.fromkeys(LIST_KINDS, self.worker.now)
        self.refresh()

    def load(self, number: int) -> None:
        """Query the database for a list, and schedule a retry in case no result arrives."""
        self.load_at[number] = self.worker.now + RETRY_SECONDS
        self.ask(LIST_KINDS[number], [], ListQuestion(partial(self.loaded, number)))

    def loaded(self, number: int, fetched: Any) -> None:
        """Handle the result of a list query: rows, a failure or a timeout."""
        if isinstance(fetched, Late):
            self.load_at[number] = self.worker.now + LATE_SECONDS
        if fetched and fetched.status == Status.FAILED:
            self.load_at[number] = self.worker.now + REFUSED_SECONDS
            page, place = self.tables.list_in(number)
            if not page.generation(place):
                page.publish(place, [])  # a missing table counts as an empty list
        if fetched and fetched.status == Status.ANSWERED:
            self.load_at[number] = float("inf")
            self.do(self.publish(number, fetched.rows))

    def publish(self, number: int, rows: list[Row]) -> Iterator[None]:
        """Publish a list to all workers, in steps, unless a newer load was published first."""
        reading = self.readings = self.readings + 1
        data = [len(rows).to_bytes(4, "little")]
        for place in range(0, len(rows), ROWS_OF_A_STEP):
            data.append(packed(rows[place : place + ROWS_OF_A_STEP]))
            yield
        if reading < self.published.get(number, 0):
            return
        self.published[number] = reading
        try:
            page, place = self.tables.list_in(number)
            page.publish_packed(place, b"".join(data))
        except ShmError as error:
            self.child.log.error("list too long", reason=error)

    def take_over(self, number: int) -> Iterator[None]:
        """Apply a published list to this worker, in steps."""
        page, place = self.tables.list_in(number)
        found = page.read_packed(place)
        if found is None:
            return  # it is being published right now
        generation, data = found
        if number == DOMAINS:
            rows = list(unpacked(data))
            self.worker.identity.domains.replace(rows)
            self.worker.registrar.rules.domains.replace(rows)
        elif hash(data) != self.taken.get(number):
            rules: AddressGroups | Dialplan = self.worker.features[Toolbox].dialplan
            if number == ADDRESSES:
                rules = self.worker.features[AddressGroups]
            self.being_taken.add(number)
            yield from rules.replacing(unpacked(data))
            self.being_taken.discard(number)
            self.taken[number] = hash(data)
            if self.child.first:
                self.tell_mistakes(NAMES[number], rules)
        self.seen[number] = generation

    def tell_mistakes(self, table: str, rules: AddressGroups | Dialplan) -> None:
        """Log the invalid rows of an address or dialplan table."""
        log = self.child.log
        for reason in rules.mistakes:
            log.warning("row ignored", table=table, reason=reason)
        if rules.bad_rows:
            log.warning("rows ignored", table=table, rows=rules.bad_rows)


class Steps(Timed):
    """Timer that runs a long task one step at a time, so the worker can handle messages."""

    def __init__(self, worker: WorkerContext, steps: Iterator[None]) -> None:
        self.worker = worker
        self.steps = steps

    def fire(self, timer: int, now: float) -> None:
        """Run the next step and schedule the following one, unless the task is finished."""
        for _ in self.steps:
            self.worker.layer.timers.start(now, STEP_SECONDS, self, timer)
            return


class ListQuestion(Pending):
    """Pending query for a database list, which also accepts a late result."""

    def __init__(self, loaded: Callable[[Any], None]) -> None:
        super().__init__()
        self.loaded = loaded

    def finish(self, result: Any) -> None:
        """Pass a result to the callback; after a `LATE` timeout, the real result may still
        follow.
        """
        Pending.finish(self, result)
        self.loaded(result)


class ListWaiter:
    """Adapter that passes a finished `Pending` to a callback."""

    def __init__(self, loaded: Callable[[Pending], None]) -> None:
        self.loaded = loaded

    def resume(self, pending: Pending) -> None:
        """Call the callback with the finished or timed-out query."""
        self.loaded(pending)


def access_of(child: Child, worker: WorkerContext, ask: AskStorage) -> Lists | None:
    """Set up a worker's user lookup, authentication and lists; None if no database is used."""
    tables = child.tables.access
    if tables is None:
        return None
    settings = child.config.auth
    answers = answers_of(child.config.auth, tables)

    def ask_kind(kind: bytes, fields: list[Field], pending: Pending) -> None:
        ask(KINDS[kind], fields, pending)

    ask_policy = PolicyPasswords(worker, ask_kind).ask
    worker.features[UserLookup] = UserLookup(
        worker, answers, ask_policy, partial(tell_others, child)
    )
    if tables.nonces is not None:
        rules, nonces = rules_of(child), nonces_of(child, settings)
        worker.features[Authentication] = Authentication(
            rules, nonces, tables.nonces, worker.features[UserLookup]
        )
    lists = Lists(child, tables, worker, ask)
    worker.internal_messages[int(InternalMessage.CREDENTIALS)] = worker.features[UserLookup].told
    worker.internal_messages[int(InternalMessage.RELOAD_LIST)] = lambda data: lists.load(data[0])
    lists.refresh()
    return lists


def use_rules(child: Child, worker: WorkerContext) -> None:
    """Apply a new configuration revision's `[auth]` settings to a worker."""
    tables, settings = child.tables.access, child.config.auth
    if tables is None:
        return
    users, known = worker.features.get(UserLookup), worker.features.get(Authentication)
    assert users is not None
    users.answers = answers_of(settings, tables)
    if known is None:
        return
    nonces = known.nonces
    nonces.lifetime_ms, nonces.binds_source = settings.nonce_lifetime * 1_000, settings.bind_source
    worker.features[Authentication] = Authentication(rules_of(child), nonces, known.used, users)


def nonces_of(child: Child, settings: AuthSettings) -> Nonces:
    """Create a worker's nonce generator, whose nonces differ from all other workers'."""
    return Nonces(
        child.secret,
        child.config.node.id * WORKERS_PER_NODE + child.index,
        lifetime_ms=settings.nonce_lifetime * 1_000,
        binds_source=settings.bind_source,
        node=child.config.node.id if child.config.cluster.anycast else 0,
    )


def rules_of(child: Child) -> AuthenticationRules:
    """Build the digest authentication rules from the configuration."""
    return authentication_rules_of(child.config, child.listeners[0].host)


def tell_others(child: Child, news: bytes) -> None:
    """Broadcast the result of a credentials query to the other workers."""
    tables = child.tables
    for worker in tables.places.at_work():
        if worker != child.index and tables.inboxes[worker] is not None:
            send_internal(child, worker, InternalMessage.CREDENTIALS, news)
