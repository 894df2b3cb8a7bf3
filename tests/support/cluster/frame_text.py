"""Describes cluster frames as short text."""

from __future__ import annotations

from proxy.cluster.frames import ClusterFrame, decode_records
from proxy.cluster.messages import (
    CHANGE_BATCH_HEADER_STRUCT,
    CallAndRateCountsMessage,
    FrameKind,
    HelloMessage,
    ReplicationAck,
    SnapshotAck,
    WelcomeMessage,
)
from proxy.cluster.quota_messages import QuotaAssignmentMessage, QuotaReportMessage


def format_quotas(numbers: dict[bytes, int]) -> str:
    return " ".join(f"{name.decode()} {number}" for name, number in numbers.items())


def describe_frame(frame: ClusterFrame) -> str:
    """Return a short text description of a frame."""
    name = FrameKind(frame.kind).name
    match frame.kind:
        case FrameKind.HELLO:
            hello = HelloMessage.decode(frame.body)
            return (
                f"{name} {hello.epoch_of_received_changes}.{hello.received_change_position}"
                + " with places" * hello.supports_gateway_quotas
            )
        case FrameKind.WELCOME:
            welcome = WelcomeMessage.decode(frame.body)
            return f"{name} {welcome.change_stream_start_position}" + " resumed" * welcome.is_replication_resumed
        case FrameKind.DATA | FrameKind.SNAPSHOT:
            return f"{name} {len(decode_records(frame.body, CHANGE_BATCH_HEADER_STRUCT.size))}"
        case FrameKind.ACK:
            ack = ReplicationAck.decode(frame.body)
            return (
                f"{name} {frame.sequence}" + " gap" * ack.has_missing_changes + " whole" * ack.has_all_changes_up_to_ack
            )
        case FrameKind.SNAPSHOT_ACK:
            return name + " gap" * SnapshotAck.decode(frame.body).has_missing_frames
        case FrameKind.COUNTS:
            counts = CallAndRateCountsMessage.decode(frame.body).profile_and_rate_counts
            return f"{name} {' '.join(str(count) for _, _, count in counts)}"
        case FrameKind.QUOTA_REPORT:
            report = QuotaReportMessage.decode(frame.body)
            quotas = {each.gateway_name: each.channel_demand.quota for each in report.gateway_reports}
            total = f" among {report.gateway_count}" if report.gateway_count else ""
            return f"{name} of {report.leader_node_id} {format_quotas(quotas)}".strip() + total
        case FrameKind.BYE:
            return name + " idle" * (frame.body == b"\1")
        case FrameKind.QUOTA_ASSIGNMENT:
            assignments = QuotaAssignmentMessage.decode(frame.body).assignments
            return f"{name} {format_quotas({item.gateway_name: item.quota for item in assignments})}"
    return name
