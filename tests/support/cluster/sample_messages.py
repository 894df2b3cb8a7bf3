"""Sample messages of the cluster protocol."""

from __future__ import annotations

from typing import Any

from proxy.cluster.digests import CHECKSUM_BUCKET_COUNT
from proxy.cluster.messages import (
    CallAndRateCountsMessage,
    ClusterHeartbeat,
    HelloMessage,
    ReplicationAck,
    SnapshotAck,
    SnapshotEnd,
    SnapshotRequest,
    WelcomeMessage,
)
from proxy.cluster.quota_division import NodeChannelUsage
from proxy.cluster.quota_messages import GatewayQuotaReport, QuotaAssignment, QuotaAssignmentMessage, QuotaReportMessage

HEARTBEAT = ClusterHeartbeat(
    17, 11, 2**64 - 1, 5, True, False, 2, True, ((2, True), (3, False)), (("vip", 1 << 60, 3),)
)
MESSAGES: list[Any] = [
    HelloMessage(1, 2, 3, 4, (1, 2), b"mark of a secret"),
    WelcomeMessage(9, 10, True),
    ReplicationAck(7, 32, True, False),
    SnapshotRequest(4, bytes(range(256)) * (8 * CHECKSUM_BUCKET_COUNT // 256)),
    SnapshotEnd(1, 2, 2**64 - 1),
    SnapshotAck(1, True),
    HEARTBEAT,
    CallAndRateCountsMessage(((1, b"trunk", 3), (2, b"", 2**40))),
    QuotaReportMessage(1, 2**60, 3, 2, (GatewayQuotaReport(b"north", 4, 30, NodeChannelUsage(15, 14, 2), 1),)),
    QuotaAssignmentMessage(3, (QuotaAssignment(b"north", 5, 16), QuotaAssignment(b"south", 1, 0))),
]
