"""The flow table, which tells any process whether a connection ID is still open."""

from __future__ import annotations

from proxy.shm.flows import NOBODY, OPEN, Flow, Flows, FlowTable

SENDER = b"203.0.113.9"


def test_connection_lifecycle():
    table, slot = FlowTable.create(1, 0xFFFF_FFFF), 1 << 16
    flows = Flows([FlowTable.create(0, 0), table])
    table.begin()
    number = table.open(slot, 2, 3, True, 1_000, SENDER)
    assert (number & 0xFFFF_FFFF, table.is_open(0)) == (1, False), "0 is none"
    assert table.flows() == [Flow(number, 1_000, False, 2, 3, True, SENDER)]
    flows.bind(number)
    assert table.flows() == [Flow(number, 1_000, True, 2, 3, True, SENDER)]
    table.end(slot)
    assert (flows.is_open(number), flows.takes_answers(number), table.flows()) == (False, True, [])
    table.close(slot)
    assert not flows.takes_answers(number)
    following = table.open(slot, 2, 3, False, 2_000, SENDER)
    first = Flow(table.open(0, 1, 2, False, 3_000, b"x"), 3_000, False, 1, 2, False, b"x")
    for is_bound in (False, True):
        flows.bind(following if is_bound else 0)
        flows.bind(number)
        assert table.is_bound(following) == is_bound
        assert table.flows() == [first, Flow(following, 2_000, is_bound, 2, 3, False, SENDER)]
    table.end(slot)
    assert [flows.takes_answers(each) for each in (number, following)] == [False, True]


def test_restarted_process_has_no_connections():
    table = FlowTable.create(0, 7)
    flows = Flows([table])
    assert table.state == NOBODY
    table.begin()
    assert table.state == OPEN
    numbers = [table.open(slot, 0, 0, False, 0, SENDER) for slot in range(3)]
    table.end(2)
    assert [flows.takes_answers(number) for number in numbers] == [True] * 3
    for made_up in (0, 1 << 17 << 32 | 8, 1 << 56 | 8):  # slot or process index out of range
        assert (flows.is_open(made_up), flows.takes_answers(made_up)) == (False, False)
    for begins in (False, True):
        table.begin() if begins else table.enter(NOBODY)
        assert [flows.is_open(number) for number in numbers] == [False] * 3
        assert [flows.takes_answers(number) for number in numbers] == [False] * 3
        assert table.flows() == []
    assert table.open(0, 0, 0, False, 0, SENDER) not in numbers


def test_missing_process_has_no_connections():
    flows = Flows([])
    flows.bind(1)
    assert not flows.is_open(1)
    assert not flows.takes_answers(1)
