"""What a worker needs to know of users, domains and addresses.

Users and aliases are asked for one by one. The lists of domains and addresses are read by the first
worker and published to all; each takes over what is new once a second. A worker begins to serve
when it has them, and when the phones that a database keeps are in their table. Once it serves, it
does what a long list needs in small steps, and answers between them.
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

WORKERS_PER_NODE: Final = 1_024  # of which the nonces of two nodes never meet
LIST_KINDS: Final = {
    DOMAINS: Kind.DOMAINS,
    ADDRESSES: Kind.ADDRESSES,
    DIALPLAN: Kind.DIALPLAN,
}
KINDS: Final = {SUBSCRIBER: Kind.SUBSCRIBER, ALIAS: Kind.ALIASES, URIS: Kind.URIS}
NAMES: Final = {ADDRESSES: "address", DIALPLAN: "dialplan"}
RETRY_SECONDS: Final = 5.0
LATE_SECONDS: Final = 60.0  # an answer that takes long is still listened for
STEP_SECONDS: Final = 0.01
ROWS_OF_A_STEP: Final = 500
REFUSED_SECONDS: Final = 300.0  # a database without the table will not have it in five
HASHES_SECONDS: Final = 300.0  # between two looks at which hashes the users have

AskStorage = Callable[[int, list[Field], Pending], None]


class Lists:
    """The lists of the database: loaded by one worker, taken over by all."""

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
        self.hashes: tuple[bool, bool, bool] | None = None  # which of them any user has
        self.serves = False
        self.taken: dict[int, int] = {}  # hashes of those in use
        self.being_taken: set[int] = set()
        self.readings = 0  # of lists, by this worker
        self.published: dict[int, int] = {}  # which of them was the last of each list

    def tick(self) -> None:
        """Once a second, while serving: ask for what is due, take over what is new."""
        self.serves = True
        for number in LIST_KINDS:
            if self.worker.now >= self.load_at[number]:
                self.load(number)
        if self.worker.now >= self.look_at:
            self.look()
        self.refresh()

    @property
    def is_complete(self) -> bool:
        """Whether all is there that decides answers, or a database that had it is away."""
        status = orjson.loads(self.child.tables.storage.read() or b"{}")
        if all(database["state"] == "down" for database in status.get("databases", ())):
            return bool(status)
        # That of version 0.1.0, which an upgrade replaces after the workers, tells of no hashes.
        has_looked = self.has_looked or "away" not in status
        # Nor has it a dialplan, whose question it does not know.
        known = {DOMAINS, ADDRESSES, *(LIST_KINDS if "lists" in status else ())}
        seen = [self.seen[number] for number in known]
        return has_looked and all(seen) and status["loaded"]

    def look(self) -> None:
        """Ask by which hashes users can show their passwords: no others are offered.

        Where the policy finds the passwords, the table need not exist.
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
        """The database has answered, or has not."""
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
        """Let phones be offered what the database has said last."""
        if self.hashes is not None and Authentication in self.worker.features:
            self.worker.features[Authentication].offer(self.hashes)

    def refresh(self) -> None:
        """Take over what somebody has published."""
        for number in LIST_KINDS:
            page, place = self.tables.list_in(number)
            is_new = page.generation(place) != self.seen[number]
            if is_new and number not in self.being_taken:
                self.do(self.take_over(number))

    def do(self, steps: Iterator[None]) -> None:
        """Do a long work in steps; at once as long as nobody is served."""
        if self.serves:
            Steps(self.worker, steps).fire(0, self.worker.now)
        else:
            for _ in steps:
                pass

    def begin_anew(self) -> None:
        """Take over the domains, by objects that are new, and have all lists read once more."""
        self.seen[DOMAINS] = 0
        self.offer()
        self.look_at = self.worker.now
        if self.child.first:
            self.load_at = dict.fromkeys(LIST_KINDS, self.worker.now)
        self.refresh()

    def load(self, number: int) -> None:
        """Ask the database for a list; again after a while, until it answers."""
        self.load_at[number] = self.worker.now + RETRY_SECONDS
        self.ask(LIST_KINDS[number], [], ListQuestion(partial(self.loaded, number)))

    def loaded(self, number: int, fetched: Any) -> None:
        """The database has answered, or has not; or it answers after all."""
        if isinstance(fetched, Late):
            self.load_at[number] = self.worker.now + LATE_SECONDS
        if fetched and fetched.status == Status.FAILED:
            self.load_at[number] = self.worker.now + REFUSED_SECONDS
            page, place = self.tables.list_in(number)
            if not page.generation(place):
                page.publish(place, [])  # who has no such table has no such rows
        if fetched and fetched.status == Status.ANSWERED:
            self.load_at[number] = float("inf")
            self.do(self.publish(number, fetched.rows))

    def publish(self, number: int, rows: list[Row]) -> Iterator[None]:
        """Let all workers have a list, unless a later reading of it has been quicker."""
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
        """Use the list that somebody has published."""
        page, place = self.tables.list_in(number)
        found = page.read_packed(place)
        if found is None:
            return  # being published at this moment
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
        """Say which rows of a table cannot be used."""
        log = self.child.log
        for reason in rules.mistakes:
            log.warning("row ignored", table=table, reason=reason)
        if rules.bad_rows:
            log.warning("rows ignored", table=table, rows=rules.bad_rows)


class Steps(Timed):
    """A long work of a worker, which does other things between its steps."""

    def __init__(self, worker: WorkerContext, steps: Iterator[None]) -> None:
        self.worker = worker
        self.steps = steps

    def fire(self, timer: int, now: float) -> None:
        """The next step."""
        for _ in self.steps:
            self.worker.layer.timers.start(now, STEP_SECONDS, self, timer)
            return


class ListQuestion(Pending):
    """A question for a list: an answer that comes late is used, too."""

    def __init__(self, loaded: Callable[[Any], None]) -> None:
        super().__init__()
        self.loaded = loaded

    def finish(self, result: Any) -> None:
        """The answer, or LATE; or LATE and then the answer."""
        Pending.finish(self, result)
        self.loaded(result)


class ListWaiter:
    """Who waits for an answer about all users."""

    def __init__(self, loaded: Callable[[Pending], None]) -> None:
        self.loaded = loaded

    def resume(self, pending: Pending) -> None:
        """The answer, or LATE."""
        self.loaded(pending)


def access_of(child: Child, worker: WorkerContext, ask: AskStorage) -> Lists | None:
    """Let a worker's node know what the database knows; None where no database is used."""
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
    """Let a worker's node authenticate by the settings of another revision."""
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
    """The nonces of a worker, different from those of all others."""
    return Nonces(
        child.secret,
        child.config.node.id * WORKERS_PER_NODE + child.index,
        lifetime_ms=settings.nonce_lifetime * 1_000,
        binds_source=settings.bind_source,
        node=child.config.node.id if child.config.cluster.anycast else 0,
    )


def rules_of(child: Child) -> AuthenticationRules:
    """The configured rules."""
    return authentication_rules_of(child.config, child.listeners[0].host)


def tell_others(child: Child, news: bytes) -> None:
    """Pass on to the other workers what the database has said of a key."""
    tables = child.tables
    for worker in tables.places.at_work():
        if worker != child.index and tables.inboxes[worker] is not None:
            send_internal(child, worker, InternalMessage.CREDENTIALS, news)
