"""Arithmetic for dividing a gateway's concurrent call limit (its channels) among the cluster nodes
that route calls to it.
"""

from __future__ import annotations

from collections.abc import Sequence
from typing import NamedTuple


class NodeChannelUsage(NamedTuple):
    """One node's share of a gateway's concurrent call limit, with its active calls and recently rejected calls."""

    quota: int  # channels that the node may use
    active_calls: int  # channels in use
    recently_rejected_calls: int = 0  # recent calls that found no free channel

    @property
    def free_channels(self) -> int:
        """The number of additional calls that the node may send to the gateway within its quota."""
        return max(0, self.quota - self.active_calls)

    @property
    def reserved_channels(self) -> int:
        """The number of gateway channels that this node holds: the larger of its quota and its active calls.

        These channels cannot be assigned to other nodes.
        """
        return max(self.quota, self.active_calls)


def compute_desired_quotas(channels: int, demands: Sequence[NodeChannelUsage]) -> list[int]:
    """Divide a gateway's `channels` among the nodes and return each node's target quota.

    Changes cause cluster traffic, so the quotas are kept until a node runs short or a channel
    is unassigned.
    """
    quotas = _split_evenly(channels, demands)
    if sum(demand.reserved_channels for demand in demands) == channels and not any(
        map(_needs_more_quota, demands, quotas)
    ):
        return [demand.quota for demand in demands]
    return quotas


def divide_available_channels_among_nodes(channel_limit: int, demands: Sequence[NodeChannelUsage]) -> list[int]:
    """Return the share of a gateway's channels that each node can be given right now.

    A node may get less than its target quota until other nodes have released channels. The total
    never grows beyond the gateway's limit.
    """
    free = max(0, channel_limit - sum(channel_demand.reserved_channels for channel_demand in demands))
    quotas = []
    for channel_demand, desired in zip(demands, compute_desired_quotas(channel_limit, demands), strict=True):
        quotas.append(min(desired, channel_demand.reserved_channels + free))
        free -= max(0, quotas[-1] - channel_demand.reserved_channels)
    return quotas


def _needs_more_quota(demand: NodeChannelUsage, quota: int) -> bool:
    """Return True if a node's share of a gateway's call limit should be raised to `quota`.

    `demand` holds the node's current share and usage. The raise is worthwhile if it more than
    doubles the number of further calls that the node may send (its free channels). Any raise is
    worthwhile if the node has recently rejected more calls than it has free channels.
    """
    free = quota - demand.active_calls
    return free > demand.free_channels and (
        demand.recently_rejected_calls > demand.free_channels or free > 2 * demand.free_channels
    )


def _split_evenly(channels: int, demands: Sequence[NodeChannelUsage]) -> list[int]:
    """Give each node the channels of its active calls and split the remainder evenly.

    Nodes that recently had to reject calls get their share of the remainder first. If the remainder
    does not divide evenly, the extra channels go to the nodes with the most unused quota.
    """
    calls = sum(demand.active_calls for demand in demands)
    if calls > channels:  # over the limit: scale down, so that not every ended call is replaced
        return [demand.active_calls * channels // calls for demand in demands]
    quotas = [demand.active_calls for demand in demands]
    for limits in ([demand.recently_rejected_calls for demand in demands], [channels] * len(demands)):
        spare = channels - sum(quotas)
        eligible = [item for item, limit in enumerate(limits) if limit]
        eligible.sort(key=lambda item: quotas[item] - demands[item].quota)
        for rank, item in enumerate(eligible):
            part = spare // len(eligible) + (rank < spare % len(eligible))
            quotas[item] += min(part, limits[item])
    return quotas
