"""Cluster messages for gateway channel quotas.

QUOTA_REPORT (13) is a node's quota report. It goes to the leader after every change, and to all
peers every second:

    u16  leader, 0 if none
    u64  the leader's epoch
    u32  session
    u16  total number of gateways
    u16  number of entries in this frame (at most 1024); each:
         u32 serial of the last assignment, u32 limit, u32 quota, u32 active calls,
         u32 rejected calls, u32 calls left by nodes that are gone, u8 name length, name

QUOTA_ASSIGNMENT (14) carries the leader's assignments to one node:

    u32  that node's session
    u16  number of entries (at most 1024); each: u32 serial, u32 quota, u8 name length, name

`QuotaCoordinator` handles both messages.
"""

from __future__ import annotations

from struct import Struct
from typing import NamedTuple

from proxy.cluster.messages import read_bytes, unpack_integers
from proxy.cluster.quota_division import NodeChannelUsage
from proxy.errors import BadClusterFrame
from proxy.limits import bounds

_QUOTA_REPORT_HEADER_STRUCT = Struct("<HQIHH")
_QUOTA_REPORT_ENTRY_STRUCT = Struct("<IIIIIIB")
_QUOTA_ASSIGNMENT_HEADER_STRUCT = Struct("<IH")
_QUOTA_ASSIGNMENT_ENTRY_STRUCT = Struct("<IIB")


class GatewayQuotaReport(NamedTuple):
    """One node's share of a gateway's concurrent call limit and its usage, as reported to the
    leader node that divides the limit.
    """

    gateway_name: bytes
    last_assignment_serial: int  # serial number of the last assignment applied
    max_calls: int  # the gateway's total call limit, as the node knows it
    channel_demand: NodeChannelUsage
    active_calls_of_down_nodes: int  # calls still active that were routed by nodes that are gone


class QuotaReportMessage(NamedTuple):
    """Cluster message (QUOTA_REPORT) in which a node reports its gateway channel quotas and usage.

    It also names the leader, the node from which the sender accepts quota assignments.
    """

    leader_node_id: int  # 0 if none
    leader_process_start_epoch: int
    leader_choice_serial: int  # incremented each time the sender chooses a leader
    gateway_count: int  # number of gateways for which the sender has a quota
    gateway_reports: tuple[GatewayQuotaReport, ...]

    def encode(self) -> bytes:
        """Serialize this report of gateway quotas and usage into the body of a cluster frame."""
        pieces = [_QUOTA_REPORT_HEADER_STRUCT.pack(*self[:4], len(self.gateway_reports))]
        for name, serial, limit, channel_demand, orphaned in self.gateway_reports:
            pieces += [_QUOTA_REPORT_ENTRY_STRUCT.pack(serial, limit, *channel_demand, orphaned, len(name)), name]
        return b"".join(pieces)

    @classmethod
    def decode(cls, body: bytes) -> QuotaReportMessage:
        """Parse the body of a gateway quota report (a QUOTA_REPORT frame)."""
        leader, leader_epoch, session, total, number = unpack_integers(_QUOTA_REPORT_HEADER_STRUCT, body, 0)
        if number > bounds.MAX_CLUSTER_COUNTERS_PER_FRAME:
            raise BadClusterFrame(f"invalid number of gateway quotas: {number}")
        offset = _QUOTA_REPORT_HEADER_STRUCT.size
        reports = []
        for _ in range(number):
            serial, limit, quota, calls, rejected, orphaned, size = unpack_integers(
                _QUOTA_REPORT_ENTRY_STRUCT, body, offset
            )
            offset += _QUOTA_REPORT_ENTRY_STRUCT.size
            channel_demand = NodeChannelUsage(quota, calls, rejected)
            reports.append(GatewayQuotaReport(read_bytes(body, offset, size), serial, limit, channel_demand, orphaned))
            offset += size
        return cls(leader, leader_epoch, session, total, tuple(reports))


class QuotaAssignment(NamedTuple):
    """The number of a gateway's concurrent calls (channels) that the leader node allows one cluster node to use."""

    gateway_name: bytes
    serial_number: int
    quota: int


class QuotaAssignmentMessage(NamedTuple):
    """Cluster message (QUOTA_ASSIGNMENT) in which the leader node assigns gateway channel quotas to a peer.

    The assignments are valid only for the peer's current session, which began when it chose this
    leader.
    """

    leader_choice_serial: int
    assignments: tuple[QuotaAssignment, ...]

    def encode(self) -> bytes:
        """Serialize these gateway quota assignments into the body of a cluster frame."""
        pieces = [_QUOTA_ASSIGNMENT_HEADER_STRUCT.pack(self.leader_choice_serial, len(self.assignments))]
        for name, serial, quota in self.assignments:
            pieces += [_QUOTA_ASSIGNMENT_ENTRY_STRUCT.pack(serial, quota, len(name)), name]
        return b"".join(pieces)

    @classmethod
    def decode(cls, body: bytes) -> QuotaAssignmentMessage:
        """Parse the body of a gateway quota assignment (a QUOTA_ASSIGNMENT frame)."""
        session, entry_count = unpack_integers(_QUOTA_ASSIGNMENT_HEADER_STRUCT, body, 0)
        if entry_count > bounds.MAX_CLUSTER_COUNTERS_PER_FRAME:
            raise BadClusterFrame(f"invalid number of quota assignments: {entry_count}")
        offset = _QUOTA_ASSIGNMENT_HEADER_STRUCT.size
        assignments = []
        for _ in range(entry_count):
            serial, quota, size = unpack_integers(_QUOTA_ASSIGNMENT_ENTRY_STRUCT, body, offset)
            offset += _QUOTA_ASSIGNMENT_ENTRY_STRUCT.size
            assignments.append(QuotaAssignment(read_bytes(body, offset, size), serial, quota))
            offset += size
        return cls(session, tuple(assignments))
