"""Set-up of dialog tracking in a process, from the configuration."""

from __future__ import annotations

from functools import partial
from typing import Final

from proxy.core.context import WorkerContext
from proxy.dialog.decoded import decode
from proxy.dialog.profiles import Profiles
from proxy.dialog.rules import DialogRules
from proxy.dialog.store import DialogStore
from proxy.dialog.tracker import Tracker
from proxy.features.b2bua.bridges import join_calls
from proxy.features.blf.notify import Notifying
from proxy.features.dialog_tracking.call_tracker import track
from proxy.features.pickup.call_pickup import ring_too
from proxy.subscriptions.subscriptions import Subscriptions
from proxy.versions.hlc import HybridClock
from workers.runtime.child import Child
from workers.runtime.internal_messages import InternalMessage
from workers.runtime.logs import Log
from workers.settings.cluster_rules import dividing_places
from workers.settings.storage import DialogSettings
from workers.tables.dialogs import intervals_of

SETUP_MARGIN_S: Final = 120  # added to Timer C: the wait after a CANCEL, plus a margin


def tracker_of(child: Child, clock: HybridClock) -> Tracker | None:
    """Create the dialog tracker for a process, or return None if dialog tracking is off."""
    table, members = child.tables.dialogs, child.tables.profiles
    if table is None or members is None:
        return None
    settings = child.config.dialog
    rules = dialog_rules_of(child)
    divided = dividing_places(child.config) > 0
    profiles = Profiles(members, settings.profiles, settings.profiles_no_value, divided)
    counters = child.tables.slots.counters(child.slot)
    return Tracker(DialogStore(table, profiles, rules, clock, counters, child.tables.cluster))


def subscriptions_of(child: Child, clock: HybridClock) -> Subscriptions:
    """Create the store of dialog event (BLF) subscriptions; requires dialog tracking."""
    table, config = child.tables.subscriptions, child.config
    assert table is not None
    return Subscriptions(table, clock, config.node.id, config.dialog.sharing_tag.encode())


def dialog_rules_of(child: Child) -> DialogRules:
    """Build the dialog tracking rules from a child process's configuration."""
    config = child.config
    nodes = config.replicates("dialogs"), config.cluster.anycast
    return rules_from(config.dialog, config.node.id, config.limits.timer_c_seconds, *nodes)


def rules_from(
    settings: DialogSettings,
    node: int,
    timer_c: int,
    replicated: bool = False,
    anycast: bool = False,
) -> DialogRules:
    """Build `DialogRules` from the dialog settings, the node ID and Timer C."""
    return DialogRules(
        node=node,
        automatic=settings.automatic,
        refuse_when_full=settings.when_full == "refuse",
        default_timeout=settings.default_timeout,
        intervals=intervals_of(settings),
        refuse_late=settings.late_requests == "refuse",
        setup_seconds=timer_c + SETUP_MARGIN_S,
        replicated=replicated,
        anycast=anycast,
        tag=settings.sharing_tag.encode(),
    )


class StateLog:
    """Logs dialog state changes with the fields of OpenSIPS' E_DLG_STATE_CHANGED event."""

    def __init__(self, log: Log) -> None:
        self._log = log

    def attend(self, tracker: Tracker) -> None:
        """Attach to the tracker only while debug logging is enabled; called once a second."""
        tracker.store.watcher = self.tell if self._log.enabled("debug") else None

    def tell(self, key: bytes, before: int, payload: bytes) -> None:
        """Log a dialog state change at debug level."""
        record = decode(key, payload)
        self._log.debug(
            "dialog state changed",
            id=record.did,
            db_id=record.db_id,
            callid=record.call_id,
            from_tag=record.caller.tag,
            to_tag=record.callees[-1].tag if record.callees else b"",
            old_state=before,
            new_state=record.state,
        )


def track_calls(child: Child, worker: WorkerContext) -> StateLog:
    """Enable dialog tracking in a worker and register its internal message handlers."""
    tracker = tracker_of(child, worker.clock)
    track(worker, tracker)
    if tracker is not None:
        joints = join_calls(worker, tracker)
        own_requests = joints.own
        worker.internal_messages[int(InternalMessage.LOOK)] = joints.told
        worker.internal_messages[int(InternalMessage.DIALOG)] = own_requests.look
        worker.internal_messages[int(InternalMessage.ASK)] = own_requests.ask
        worker.internal_messages[int(InternalMessage.RING_TOO)] = partial(ring_too, worker)
        subscriptions = tracker.subscriptions = subscriptions_of(child, worker.clock)
        notifying = Notifying(worker, subscriptions)
        worker.internal_messages[int(InternalMessage.NOTIFY)] = notifying.send
        worker.internal_messages[int(InternalMessage.GREEDY)] = notifying.hear
    return StateLog(child.log)
