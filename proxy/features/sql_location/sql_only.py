"""sql-only: registrations live in one database for several servers, and nowhere else.

A REGISTER goes to the storage process whole and comes back as an answer. Before a policy runs, the
record of the Request-URI is fetched into a table of this worker's own, where `lookup` finds it; it
is good for that request, so it is fetched anew for the next one and forgotten soon after.
"""

from __future__ import annotations

from collections import OrderedDict
from collections.abc import Callable
from typing import TYPE_CHECKING, Any

from proxy.constants import reason_phrase
from proxy.core.context import WorkerContext
from proxy.core.hooks import Feature, Handler
from proxy.core.pending import Pending
from proxy.errors import BadMessage, ShmError
from proxy.limits.counters import STORAGE_PARKED_LATE
from proxy.registrar.commit import commit_record
from proxy.registrar.record import binding_count
from proxy.sip.uri import parse_uri
from proxy.storage.queries import Fields, Kind

if TYPE_CHECKING:
    from proxy.core.request import ServerRequest

Ask = Callable[[int, Fields, Pending], None]
KEPT_SECONDS = 5.0  # an awaiting policy may look its record up as late as that


class SavingByStorage:
    """A REGISTER on its way to the database and back."""

    def __init__(self, remote: SqlOnlyClient, request: ServerRequest) -> None:
        self.remote = remote
        self.request = request

    def resume(self, pending: Pending) -> None:
        """The storage process has decided, or could not."""
        request, answer = self.request, pending.result
        if answer and answer.status == 0 and answer.rows:
            status, reason, headers = answer.rows[0]
            request.answer(int(status), reason, headers, b"")
        else:
            self.remote.refuse(request)


class Fetching:
    """A request whose record is being fetched."""

    def __init__(
        self, remote: SqlOnlyClient, request: ServerRequest, policy: Any, key: bytes
    ) -> None:
        self.remote = remote
        self.request = request
        self.policy = policy
        self.key = key

    def resume(self, pending: Pending) -> None:
        """Go on with the policy; without an answer nobody can say who is registered: 503."""
        answer = pending.result
        if not answer or answer.status != 0:
            self.remote.refuse(self.request)
            return
        self.remote.keep(self.key, answer.rows[0][0] if answer.rows else None)
        self.request.start(self.policy)


class SqlOnlyClient(Feature):
    """The worker's end of sql-only."""

    def __init__(self, worker: WorkerContext, ask: Ask, retry_after: bytes) -> None:
        self.worker = worker
        self.ask = ask
        self.retry_after = retry_after
        self.kept: OrderedDict[bytes, float] = OrderedDict()  # until when, the earliest first

    def on_request(self, request: Any, policy: Handler) -> Handler | None:
        """Delay the policy until the bindings of the Request-URI have been fetched."""
        return None if self.fetch(request, policy) else policy

    def save_registration(self, request: Any) -> bool:
        """Pass every REGISTER to the storage process."""
        self.register(request)
        return True

    def register(self, request: ServerRequest) -> None:
        """Let the storage process save; the answer comes without the policy."""
        if not request.hold():
            return
        request.waiting = True
        pending = Pending()
        pending.waiter = SavingByStorage(self, request)
        message, source = request.message, request.source
        listener = self.worker.identity.listeners[request.listener].reach
        fields: Fields = [message.data, source.sockaddr, listener]
        self.ask(int(Kind.REGISTER), fields, pending)

    def fetch(self, request: ServerRequest, policy: Any) -> bool:
        """Whether the policy has to wait for the record of the Request-URI."""
        if request.method == "REGISTER" or request.in_dialog:
            return False
        try:
            uri = parse_uri(request.message.request_uri)
            if not self.worker.identity.is_ours(uri):
                return False
            key = self.worker.registrar.rules.domains.aor(uri)
        except BadMessage:
            return False
        if not uri.user:
            return False
        if not request.hold():
            return True  # it has been refused
        pending = Pending()
        pending.waiter = Fetching(self, request, policy, key)
        self.ask(int(Kind.LOOKUP), [key], pending)
        return True

    def keep(self, key: bytes, payload: bytes | None) -> None:
        """Have the record where lookup finds it, or have none there."""
        table = self.worker.registrar.table
        count = binding_count(payload) if payload is not None else 0
        if count <= 0:
            payload = None
        else:
            self.kept[key] = self.worker.now + KEPT_SECONDS
            self.kept.move_to_end(key)
        try:
            commit_record(table, key, table.snapshot(key)[1], payload)
        except ShmError:
            self.worker.registrar.faults.full += 1

    def expire(self, now: float) -> None:
        """Forget what has been fetched a while ago."""
        table = self.worker.registrar.table
        while self.kept and next(iter(self.kept.values())) <= now:
            key, _ = self.kept.popitem(last=False)
            table.commit(key, table.snapshot(key)[1], None, 0, 0)

    def refuse(self, request: ServerRequest) -> None:
        """The database is late or away."""
        self.worker.counters.add(STORAGE_PARKED_LATE, 1)
        request.answer(503, reason_phrase(503), self.retry_after, b"")
