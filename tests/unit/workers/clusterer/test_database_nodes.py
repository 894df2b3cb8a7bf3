"""Tests that cluster membership automatically follows a database table."""

from __future__ import annotations

import os
from types import SimpleNamespace
from typing import Any

import pytest

from proxy.shm.table_ids import CHANGE_LOG_READER_ID_FOR_STORAGE
from proxy.storage.queries import (
    FieldValues,
    QueryResultPart,
    QueryStatus,
    decode_storage_query,
    encode_query_result_chunk,
)
from tests.support.cluster.node_rows import row
from workers.clusterer.database_nodes import NODE_LIST_POLL_INTERVAL_MS, QUERY_TIMEOUT_MS, NodeListLoader
from workers.clusterer.nodes import DB_ID_OF_NODE_NOT_IN_TABLE, ClusterNode, node_failure_timeout_ms, parse_node_rows
from workers.runtime.internal_messages import InternalMessage
from workers.runtime.mailbox import IpcMailbox
from workers.settings.value_types import Endpoint


class Table:
    """Fake `clusterer` table that records the node lists derived from it."""

    def __init__(self) -> None:
        self.queries = IpcMailbox.open(4096)
        self.logged: list[tuple[str, object]] = []
        log = SimpleNamespace(error=lambda event, **arguments: self.logged.append((event, arguments)))
        config = SimpleNamespace(cluster=SimpleNamespace(from_database=True), node=SimpleNamespace(id=1))
        tables = SimpleNamespace(storage_query_inbox=self.queries.inbox)
        fds = {CHANGE_LOG_READER_ID_FOR_STORAGE: self.queries.eventfd}
        context = SimpleNamespace(config=config, tables=tables, eventfds_of_change_readers=fds, log=log)
        self.calls: list[str] = []
        memory = SimpleNamespace(node_rows=None, write=lambda: self.calls.append("write"))
        self.node_lists: list[list[ClusterNode]] = []
        topology: Any = SimpleNamespace(
            process_context=context, saved_state=memory, clusters=[1], set_nodes=self.on_nodes
        )
        self.topology = topology
        topology.find_node = lambda _, node: next((e for e in self.node_lists[-1] if e.node_id == node), None)
        self.results: list[tuple[int, str]] = []
        commands: Any = SimpleNamespace(
            replay_saved_commands=lambda: self.calls.append("resume"),
            discard_saved_remove_node_commands=lambda: self.calls.append("clear removals"),
            publish_command_result=lambda *result: self.results.append(result),
        )
        self.nodes = NodeListLoader(topology, commands)
        self.now = 0

    def on_nodes(self, nodes: list[ClusterNode]) -> None:
        self.node_lists.append(nodes)
        self.calls.append("set nodes")

    def serve(self, *rows: FieldValues, status: int = QueryStatus.ANSWERED) -> list[int]:
        """Serve `rows` at the next poll and return the IDs of the enabled nodes."""
        self.now += NODE_LIST_POLL_INTERVAL_MS
        self.nodes.tick(self.now)
        for query in self.queries.pop_messages(9):
            number = decode_storage_query(query).query_id
            part = encode_query_result_chunk(QueryResultPart(number, status, False, list(rows)))
            assert self.nodes.on_query_result(bytes((InternalMessage.STORAGE_RESULT,)) + part)
        return [cluster_node.node_id for cluster_node in self.node_lists[-1] if cluster_node.enabled]


@pytest.fixture
def table():  # type: ignore[no-untyped-def]
    fake = Table()
    yield fake
    os.close(fake.queries.eventfd)


def test_a_node_joins_and_leaves_by_its_row_alone(table):
    assert table.serve(row(1), row(2)) == [1, 2]
    assert table.serve(row(1), row(2), row(3)) == [1, 2, 3]
    assert table.serve(row(1), row(2, state=0), row(3)) == [1, 3]
    assert table.serve(row(1), [*row(3, state=2)[:9], b"B\xfcro"]) == [1, 3]
    assert table.logged == []
    table.topology.clusters = [1, 5]
    assert table.serve(row(0), row(3), [*row(4), b"more"]) == [3]
    assert table.logged == [
        ("invalid node row", {"reason": "row 0: has invalid cluster_id 1 or node_id 0"}),
        ("invalid node row", {"reason": "row 4: does not have the columns of the clusterer table"}),
        ("this node is not in the clusterer table", {"cluster": 1, "node": 1}),
        ("this node is not in the clusterer table", {"cluster": 5, "node": 1}),
    ]


def test_node_commands_survive_table_changes(table):
    """A removed node does return when an operator reloads the table."""
    table.serve(row(1), row(2))
    assert table.calls == ["write", "set nodes", "resume"]
    table.nodes.reload(7)
    table.serve(row(1), row(2))
    assert table.calls[3:] == ["clear removals", "set nodes", "resume"]
    table.calls.clear()
    table.serve(row(1), row(2))
    assert table.calls == []
    table.nodes = NodeListLoader(table.topology, table.nodes._command_executor)
    table.nodes.tick(table.now)
    assert table.calls == ["set nodes", "resume"], "the saved node list applies until the database responds"
    assert [node.node_id for node in table.node_lists[-1]] == [1, 2]


def test_result_of_earlier_query_does_not_complete_reload(table):
    table.nodes.tick(NODE_LIST_POLL_INTERVAL_MS)
    ((*_, number, _),) = map(decode_storage_query, table.queries.pop_messages(9))
    table.nodes.reload(7)
    part = encode_query_result_chunk(QueryResultPart(number, QueryStatus.ANSWERED, False, [row(1)]))
    assert table.nodes.on_query_result(bytes((InternalMessage.STORAGE_RESULT,)) + part)
    assert table.results == []
    table.nodes.reload(8)
    assert table.serve(row(1), row(2)) == [1, 2]
    assert table.results == [(7, ""), (8, "")]


def test_nodes_are_applied_once_all_result_parts_have_arrived(table):
    query_batches = []
    for wait_ms in (0, QUERY_TIMEOUT_MS - 1, QUERY_TIMEOUT_MS):  # the first query is lost
        table.nodes.tick(NODE_LIST_POLL_INTERVAL_MS + wait_ms)
        query_batches.append([decode_storage_query(message).query_id for message in table.queries.pop_messages(9)])
    assert [len(query) for query in query_batches] == [1, 0, 1]
    assert query_batches[0] != query_batches[2], "a new query ID, because the first result may still arrive"
    assert table.nodes.on_query_result(bytes((InternalMessage.STORAGE_RESULT,))), "a malformed result is consumed too"
    for rows, more in (([row(1)], True), ([row(2), row(3)], False)):
        assert table.node_lists == []
        part = encode_query_result_chunk(QueryResultPart(query_batches[-1][0], QueryStatus.ANSWERED, more, rows))
        table.nodes.on_query_result(bytes((InternalMessage.STORAGE_RESULT,)) + part)
    table.nodes.on_query_result(bytes((InternalMessage.STORAGE_RESULT,)) + part)  # a duplicate
    assert [[node.node_id for node in nodes] for nodes in table.node_lists] == [[1, 2, 3]]
    for now, queries in ((2 * NODE_LIST_POLL_INTERVAL_MS - 1, 0), (2 * NODE_LIST_POLL_INTERVAL_MS, 1)):
        table.nodes.tick(now)
        assert len(table.queries.pop_messages(9)) == queries


def test_reload_command_queries_immediately(table):
    table.serve(row(1))
    table.nodes.reload(7)
    table.nodes.tick(table.now + 1)
    assert len(table.queries.pop_messages(9)) == 1


def test_database_is_not_queried_for_nodes_from_file(table):
    table.topology.process_context.config.cluster.from_database = False
    nodes = NodeListLoader(table.topology, table.nodes._command_executor)
    nodes.tick(NODE_LIST_POLL_INTERVAL_MS), nodes.reload(7)
    assert table.queries.pop_messages(9) == []
    assert [(number, result != "") for number, result in table.results] == [(7, True)]


def test_empty_table_is_ignored_until_explicit_reload(table):
    assert (table.serve(), table.logged[0][0]) == ([], "this node is not in the clusterer table"), (
        "also on the first load"
    )
    assert table.serve(row(1), row(2)) == [1, 2]
    assert table.serve() == [1, 2]
    table.nodes.reload(7)
    assert table.serve() == []
    assert table.results == [(7, "")]


def test_unreachable_database_keeps_nodes(table):
    assert table.serve(row(1), row(2)) == [1, 2]
    table.nodes.reload(7)
    assert table.serve(status=QueryStatus.UNAVAILABLE) == [1, 2]
    ((order, failure),) = table.results
    assert order == 7
    assert "the node list is unchanged" in failure
    table.nodes.tick(table.now + QUERY_TIMEOUT_MS)
    assert table.queries.pop_messages(9) == [], "the command has completed"
    table.serve(status=QueryStatus.UNAVAILABLE)
    table.nodes.tick(table.now + QUERY_TIMEOUT_MS)
    assert len(table.queries.pop_messages(9)) == 1, "a failed query is retried soon"


ROW = ["4", "2", "3", "bin:10.0.0.3:5555", "0", "6", "20", "sip:10.0.0.3", "a,seed", "office"]


def test_every_column_of_node_row_is_used():
    url = Endpoint("10.0.0.3", 5555)
    node = ClusterNode(2, 3, url, False, 6, 20, "sip:10.0.0.3", True, "office", 4)
    empty = ["5", "2", "4", "bin:10.0.0.3:5555", "1", "3", "50", None, None, None]
    other = ClusterNode(2, 4, url, db_id=5)
    assert parse_node_rows([ROW, empty]) == ([node, other], [])
    assert parse_node_rows([ROW, ["4", "1", *ROW[2:]]])[0] == [node, node._replace(cluster_id=1)]
    nulls = parse_node_rows([[*empty[:4], None, "3", None, *empty[7:]]])[0]
    assert nulls == [other._replace(enabled=False, priority=0)]
    largest = parse_node_rows([["6", "65535", "65535", *empty[3:5], "1000", *empty[6:]]])[0]
    assert [each[:2] for each in largest] == [(65_535, 65_535)]
    config: Any = SimpleNamespace(cluster=SimpleNamespace(silence_ms=1_000))
    waits = [
        node_failure_timeout_ms(config, peer) for peer in (node, other, node._replace(db_id=DB_ID_OF_NODE_NOT_IN_TABLE))
    ]
    assert waits == [2_000, 1_000, 1_000]


@pytest.mark.parametrize(
    ("column", "value"),
    [(1, "0"), (1, "65536"), (2, "0"), (2, "65536"), (3, "10.0.0.3"), (5, "0"), (5, "1001"), (9, None)],
)
def test_invalid_node_row_is_reported(column, value):
    row = [*ROW[:column], value, *ROW[column + 1 :]] if value else ROW[:column]
    nodes, wrong = parse_node_rows([row, ROW])
    assert (len(nodes), [each[:6] for each in wrong]) == (1, ["row 4:"])
