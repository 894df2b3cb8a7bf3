"""No phone gets 404 while the registrations are still being loaded from the database."""

from __future__ import annotations

from pathlib import Path

import orjson
import pytest

import sipherd
from loadtests.phones.scripted_phone import ScriptedPhone
from proxy.core.async_operations import AsyncOperation
from proxy.features.sql_location.on_demand import OnDemandBindingLoader
from proxy.registrar.binding import Binding
from proxy.registrar.commit import commit_bindings
from proxy.shm.table_ids import LOCATION_TABLE_ID
from proxy.shm.table_integrity import set_lacks_stored_records
from proxy.storage.queries import FieldValues, QueryStatus
from tests.support.calls.world import Sent, World, address
from workers.runtime.storage_client import StorageResult

ALICE = address("192.0.2.1:5060")


async def policy(request: sipherd.Request) -> None:
    if request.method == "REGISTER":
        request.save()
    elif phones := request.lookup("sip:bob@example.com" if request.uri.user == "sales" else None):
        await request.relay(phones)
    else:
        request.reply(404)


class Node(World):
    """A worker whose storage process has not loaded the bindings of alice and bob yet."""

    def __init__(self, directory: Path, is_incomplete: bool = True) -> None:
        super().__init__(directory, policy)
        self.status: dict[str, object] = {"loading": True}
        self.queries: list[tuple[bytes, AsyncOperation]] = []
        self.alice = ScriptedPhone("alice", ALICE)
        loader = OnDemandBindingLoader(self.worker, self.query, lambda: orjson.dumps(self.status))
        self.worker.features[OnDemandBindingLoader] = loader
        set_lacks_stored_records(self.location, is_incomplete)

    def query(self, _kind: int, fields: FieldValues, pending: AsyncOperation) -> None:
        self.worker.pending_policy_operations.try_add_with_timeout(pending, 3, self.worker.now)
        self.queries.append((fields[0], pending))

    def send(self, request: bytes, status: int = QueryStatus.ANSWERED) -> Sent:
        """Deliver a request, complete its queries with `status`, and return the last message sent."""
        sent = self.deliver(request, ALICE)
        while self.queries:
            aor, pending = self.queries.pop()
            if status == QueryStatus.ANSWERED and aor in (b"alice@example.com", b"bob@example.com"):
                commit_bindings(self.location, aor, 0, [Binding(b"sip:stored@192.0.2.2")])
            pending.finish(StorageResult(status, []))
        assert self.log.events == []
        return (sent + self.collect_sent_messages())[-1]

    def call(self, user: str, status: int = QueryStatus.ANSWERED) -> str:
        return self.send(self.alice.request("INVITE", f"sip:{user}@example.com"), status).line.split()[0]


@pytest.mark.parametrize(
    ("is_incomplete", "user", "status", "first", "retry"),
    [
        (True, "bob", QueryStatus.ANSWERED, "INVITE", "INVITE"),
        (True, "bob", QueryStatus.UNAVAILABLE, "503", "INVITE"),
        (True, "sales", QueryStatus.ANSWERED, "503", "INVITE"),
        (True, "nobody", QueryStatus.ANSWERED, "404", "404"),
        (False, "bob", QueryStatus.ANSWERED, "INVITE", "INVITE"),
        (False, "nobody", QueryStatus.UNAVAILABLE, "404", "404"),
    ],
)
def test_callee_is_loaded_on_demand(tmp_path, is_incomplete, user, status, first, retry):
    node = Node(tmp_path, is_incomplete)
    assert [node.call(user, status), node.call(user)] == [first, retry]


def test_response_to_register_lists_the_stored_bindings(tmp_path):
    node = Node(tmp_path)
    assert b"sip:stored@" in node.send(node.alice.register()).message.data


@pytest.mark.parametrize(("status", "stays"), [({"away": True}, True), ({"tables": [LOCATION_TABLE_ID]}, False)])
def test_memory_decides_during_an_outage_and_after_the_load(tmp_path, status, stays):
    node = Node(tmp_path)
    node.status = status
    assert (node.call("bob"), OnDemandBindingLoader in node.worker.features) == ("404", stays)
