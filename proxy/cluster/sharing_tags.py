"""Sharing tags, as in OpenSIPS: cluster-wide names that each select one active node (rule R13 in ARCHITECTURE.md).

The other nodes are backups for the tag. The active node sends pings, ends calls that exceed their
lifetime, and sends everything else that must be sent only once. Every node starts as a backup. Only
an operator or the virtual IP hook makes a node active.

Each activation has a new epoch, `milliseconds << 16 | node`. It is higher than all epochs seen for
the tag, and no two nodes ever use the same epoch. The node announces it at once in its heartbeats,
and the higher epoch wins everywhere. Epochs too far in the future are rejected, like record
versions.

A node steps down when it loses the virtual IP. That creates a new epoch in which no node is active
(node 0). A node also steps down if a peer names it as active in an epoch that it does not know,
because that activation dates from before the node restarted.
"""

from __future__ import annotations

from dataclasses import dataclass

NODE_ID_BITS_IN_TAG_EPOCH = 16
NODE_ID_MASK_IN_TAG_EPOCH = 0xFFFF
_SHARING_TAG_ACTIVE = "active"
_SHARING_TAG_BACKUP = "backup"


@dataclass(frozen=True, slots=True)
class SharingTagState:
    """The cluster-wide state of one sharing tag: which node is active for it (0 if none).

    The epoch is a number that increases with every change of state, so the higher epoch wins.
    """

    activation_epoch: int = 0
    active_node: int = 0


class SharingTags:
    """This node's knowledge of which node is active for each sharing tag of one cluster. As in
    OpenSIPS, a sharing tag names an active/backup group.
    """

    def __init__(self, local_node_id: int, names: tuple[str, ...], max_clock_lead_ms: int) -> None:
        self.local_node_id = local_node_id
        self.max_clock_lead_ms = max_clock_lead_ms
        self._tags = {name: SharingTagState() for name in names}

    @property
    def names(self) -> tuple[str, ...]:
        """The names of the configured sharing tags."""
        return tuple(self._tags)

    def get(self, name: str) -> SharingTagState:
        """Return a sharing tag's state; raise `KeyError` if the tag is not configured."""
        return self._tags[name]

    def is_active(self, name: str) -> bool:
        """Return True if this node is active for a sharing tag; False for an unknown tag."""
        tag = self._tags.get(name)
        return tag is not None and tag.active_node == self.local_node_id

    def state(self, name: str) -> str:
        """Return this node's state for a sharing tag as in OpenSIPS: "active" or "backup"."""
        return _SHARING_TAG_ACTIVE if self.is_active(name) else _SHARING_TAG_BACKUP

    def activate(self, name: str, wall_ms: int) -> int:
        """Make this node active for a sharing tag.

        Return the tag's new epoch, a number that increases with every change so that the latest
        activation wins on all nodes.
        """
        return self._set_active_node(name, wall_ms, self.local_node_id)

    def restore_saved_state(self, name: str, epoch: int, active_node: int) -> None:
        """Restore a sharing tag's saved state after the clusterer process restarts.

        The restored state does not count as a new activation, so a peer that was activated in the
        meantime keeps the tag.
        """
        if name in self._tags and self.is_newer_epoch(epoch, self._tags[name].activation_epoch):
            self._tags[name] = SharingTagState(epoch, active_node)

    def deactivate(self, name: str, wall_ms: int) -> int:
        """Release a sharing tag after losing the virtual IP, and return the tag's epoch.

        No node is active until one is activated. Nothing changes if this node was not active.
        """
        return self._set_active_node(name, wall_ms, 0) if self.is_active(name) else self._tags[name].activation_epoch

    def _set_active_node(self, name: str, wall_ms: int, active_node: int) -> int:
        epoch_ms = max(wall_ms, (self._tags[name].activation_epoch >> NODE_ID_BITS_IN_TAG_EPOCH) + 1)
        self._tags[name] = SharingTagState(epoch_ms << NODE_ID_BITS_IN_TAG_EPOCH | self.local_node_id, active_node)
        return self._tags[name].activation_epoch

    def on_peer_tag_state(
        self, name: str, epoch: int, active_node: int, wall_ms: int, max_clock_skew_ms: int = 0
    ) -> bool:
        """Adopt a sharing tag's state from a peer's heartbeat if it is newer than the local state.

        Return True if the local state changed.

        `epoch` is the version of the peer's state and contains a timestamp. The state is ignored if
        that timestamp is too far ahead of the wall clock time `wall_ms`. The allowed lead is the
        larger of the setting `max_clock_lead_ms` and `max_clock_skew_ms`, the limit for this
        particular peer.
        """
        tag = self._tags.get(name)
        if tag is None or not self.is_newer_epoch(epoch, tag.activation_epoch):
            return False
        max_epoch_ms = wall_ms + max(self.max_clock_lead_ms, max_clock_skew_ms)
        if epoch >> NODE_ID_BITS_IN_TAG_EPOCH > max_epoch_ms or active_node not in (
            0,
            epoch & NODE_ID_MASK_IN_TAG_EPOCH,
        ):
            return False
        self._tags[name] = SharingTagState(epoch, active_node)
        if active_node == self.local_node_id:
            # This node held the tag before it restarted and has not been activated since.
            self._set_active_node(name, wall_ms, 0)
        return True

    def is_newer_epoch(self, epoch: int, known_epoch: int) -> bool:
        """Return True if `epoch`, the version of a sharing tag's state, is newer than `known_epoch`."""
        return epoch > known_epoch

    def tag_states_for_heartbeat(self) -> list[tuple[str, int, int]]:
        """Return the sharing tag states to announce in this node's heartbeats.

        Each entry is (name, epoch, active node). Tags that were never activated are omitted.
        """
        return [
            (name, tag.activation_epoch, tag.active_node) for name, tag in self._tags.items() if tag.activation_epoch
        ]
