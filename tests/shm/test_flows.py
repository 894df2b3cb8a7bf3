"""The flow table, which tells any process whether a connection ID is still open."""

from __future__ import annotations

from proxy.shm.flows import STREAMS_PROCESS_STATE_ACCEPTING, STREAMS_PROCESS_STATE_STOPPED, Flow, FlowTable, FlowTables

SENDER = b"203.0.113.9"


def test_connection_lifecycle():
    table, slot = FlowTable.create(1, 0xFFFF_FFFF), 1 << 16
    flows = FlowTables([FlowTable.create(0, 0), table])
    table.reset()
    number = table.add_connection(slot, 2, 3, True, 1_000, SENDER)
    assert (number & 0xFFFF_FFFF, table.is_open(0)) == (1, False), "0 means no connection"
    assert table.list_open_flows() == [Flow(number, 1_000, False, 2, 3, True, SENDER)]
    flows.mark_flow_as_used_by_registration(number)
    assert table.list_open_flows() == [Flow(number, 1_000, True, 2, 3, True, SENDER)]
    table.mark_half_closed(slot)
    assert (flows.is_open(number), flows.can_send_responses(number), table.list_open_flows()) == (False, True, [])
    table.mark_connection_closed(slot)
    assert not flows.can_send_responses(number)
    next_flow = table.add_connection(slot, 2, 3, False, 2_000, SENDER)
    first = Flow(table.add_connection(0, 1, 2, False, 3_000, b"x"), 3_000, False, 1, 2, False, b"x")
    for is_bound in (False, True):
        flows.mark_flow_as_used_by_registration(next_flow if is_bound else 0)
        flows.mark_flow_as_used_by_registration(number)
        assert table.has_registration(next_flow) == is_bound
        assert table.list_open_flows() == [first, Flow(next_flow, 2_000, is_bound, 2, 3, False, SENDER)]
    table.mark_half_closed(slot)
    assert [flows.can_send_responses(flow_id) for flow_id in (number, next_flow)] == [False, True]


def test_restarted_process_has_no_connections():
    table = FlowTable.create(0, 7)
    flows = FlowTables([table])
    assert table.owner_process_state == STREAMS_PROCESS_STATE_STOPPED
    table.reset()
    assert table.owner_process_state == STREAMS_PROCESS_STATE_ACCEPTING
    numbers = [table.add_connection(slot, 0, 0, False, 0, SENDER) for slot in range(3)]
    table.mark_half_closed(2)
    assert [flows.can_send_responses(number) for number in numbers] == [True] * 3
    for invalid_flow in (0, 1 << 17 << 32 | 8, 1 << 56 | 8):  # slot or process index out of range
        assert (flows.is_open(invalid_flow), flows.can_send_responses(invalid_flow)) == (False, False)
    for is_reset in (False, True):
        table.reset() if is_reset else table.set_owner_process_state(STREAMS_PROCESS_STATE_STOPPED)
        assert [flows.is_open(number) for number in numbers] == [False] * 3
        assert [flows.can_send_responses(number) for number in numbers] == [False] * 3
        assert table.list_open_flows() == []
    assert table.add_connection(0, 0, 0, False, 0, SENDER) not in numbers


def test_missing_process_has_no_connections():
    flows = FlowTables([])
    flows.mark_flow_as_used_by_registration(1)
    assert not flows.is_open(1)
    assert not flows.can_send_responses(1)
