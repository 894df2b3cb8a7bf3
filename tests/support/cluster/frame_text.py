"""Describes cluster frames as short text."""

from __future__ import annotations

from proxy.cluster.frames import Frame, decode_records
from proxy.cluster.messages import (
    CHANGE_BATCH_HEADER_STRUCT,
    CountsReport,
    FrameKind,
    Hello,
    ReplicationAck,
    SnapshotAck,
    Welcome,
)
from proxy.cluster.quota_messages import QuotaAssignmentMessage, QuotaReportMessage


def listed(numbers: dict[bytes, int]) -> str:
    return " ".join(f"{name.decode()} {number}" for name, number in numbers.items())


def describe_frame(frame: Frame) -> str:
    """Return a short text description of a frame."""
    name = FrameKind(frame.kind).name
    match frame.kind:
        case FrameKind.HELLO:
            hello = Hello.decode(frame.body)
            return (
                f"{name} {hello.recipient_start_epoch}.{hello.received_change_position}"
                + " with places" * hello.supports_gateway_quotas
            )
        case FrameKind.WELCOME:
            welcome = Welcome.decode(frame.body)
            return (
                f"{name} {welcome.first_change_position}"
                + " resumed" * welcome.is_replication_resumed
            )
        case FrameKind.DATA | FrameKind.SNAPSHOT:
            return f"{name} {len(decode_records(frame.body, CHANGE_BATCH_HEADER_STRUCT.size))}"
        case FrameKind.ACK:
            ack = ReplicationAck.decode(frame.body)
            return (
                f"{name} {frame.sequence}"
                + " gap" * ack.has_missing_changes
                + " whole" * ack.has_all_older_changes
            )
        case FrameKind.SNAPSHOT_ACK:
            return name + " gap" * SnapshotAck.decode(frame.body).has_missing_frames
        case FrameKind.COUNTS:
            counts = CountsReport.decode(frame.body).counts
            return f"{name} {' '.join(str(count) for _, _, count in counts)}"
        case FrameKind.QUOTA_REPORT:
            told = QuotaReportMessage.decode(frame.body)
            shares = {each.gateway_name: each.channel_demand.quota for each in told.gateway_reports}
            of_all = f" among {told.gateway_count}" if told.gateway_count else ""
            return f"{name} of {told.leader_node_id} {listed(shares)}".strip() + of_all
        case FrameKind.BYE:
            return name + " idle" * (frame.body == b"\1")
        case FrameKind.QUOTA_ASSIGNMENT:
            orders = QuotaAssignmentMessage.decode(frame.body).assignments
            return f"{name} {listed({each.gateway_name: each.quota for each in orders})}"
    return name
