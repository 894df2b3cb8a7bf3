"""Converts the supervisor's resources to and from `UpgradeState`, reopening nothing."""

from __future__ import annotations

import base64
import os
from collections import deque
from collections.abc import Sequence
from pathlib import Path
from typing import Final

from proxy.errors import SipherdError
from workers.runtime.child import ChildSpec
from workers.runtime.log_levels import LogLevels
from workers.runtime.logs import LogPipe, LogSink
from workers.runtime.mailbox import Mailbox
from workers.runtime.revision import ConfigRevision, RevisionBoard
from workers.settings.policy_script import compile_script
from workers.settings.reloadable import fixed, moved
from workers.settings.sections import Config
from workers.settings.value_types import Endpoint, parse_endpoint
from workers.supervisor.resources import LogOutput, Resources
from workers.supervisor.slots import Children, Generation, Slot
from workers.supervisor.sockets import SocketGroup, adopt_group
from workers.supervisor.systemd import ServiceManager
from workers.supervisor.upgrade_state import (
    COUNTERS_OF_ALL,
    FORM,
    IPC_VERSION,
    PreviousProgram,
    ProgramHistory,
    SavedChild,
    SavedGeneration,
    UpgradeState,
)
from workers.tables.inherited import files_of, inherit_tables
from workers.tables.opening import Opening
from workers.tables.runtime_dir import node_secret
from workers.tables.streams import STREAMS, StreamTables

LEVELS: Final = "levels"
LOOKUPS: Final = "lookups"
ORDERS: Final = "orders"
INBOXES: Final = "inboxes"
READERS: Final = "readers"


def image_of(resources: Resources) -> PreviousProgram:
    """Describe the running program as the rollback target of an upgrade."""
    edition = ConfigRevision(resources.config, resources.script)
    return PreviousProgram(
        number=resources.lineage.number,
        command=resources.lineage.pinned,
        edition=base64.b64encode(edition.encoded()).decode(),
        area=resources.board.fd,
    )


def state_of(resources: Resources, family: Children, reload_asked: bool) -> UpgradeState:
    """Build the `UpgradeState` to hand over to the next program version."""
    files = {name: arena.descriptor for name, arena in files_of(resources.tables).items()}
    events = {INBOXES: tuple(resources.inbox_eventfds), READERS: tuple(resources.reader_eventfds)}
    for name, mailbox in ((LOOKUPS, resources.lookups), (ORDERS, resources.clusterer)):
        if mailbox is not None:
            files[name], eventfd = mailbox.fds
            events[name] = (eventfd,)
    streams = resources.streams
    if streams is not None:
        files.update(streams.files())
        events[STREAMS] = tuple(each.eventfd for each in streams.mailboxes)
    log_output = resources.log_output
    return UpgradeState(
        form=FORM,
        family=IPC_VERSION,
        pid=os.getpid(),
        image=resources.lineage.number + 1,
        command=resources.lineage.command,
        before=resources.lineage.before or image_of(resources),
        own=None,
        failed="",
        reload_asked=reload_asked,
        settings=fixed(resources.config),
        counters=COUNTERS_OF_ALL,
        edition=resources.board.holds,
        nice=resources.nice,
        lock=resources.lock_fd,
        files={**files, LEVELS: log_output.page.fd},
        sockets={str(each): tuple(group.fds) for each, group in resources.groups.items()},
        events=events,
        pipes={"log": log_output.pipe.ends, "life": resources.life, "ready": resources.ready},
        children=tuple(map(SavedChild.model_validate, family.slots)),
        generations=tuple(map(SavedGeneration.model_validate, family.generations)),
        backlog=log_output.sink.backlog.decode("latin-1"),
        streams={} if streams is None else streams.listening(),
    )


def adopt(
    config: Config, handover: UpgradeState, manager: ServiceManager, folder: Path
) -> Resources:
    """Rebuild the supervisor's resources from an `UpgradeState`; may raise `SipherdError`.

    Shared files that the previous version did not have are created in `folder`.
    """
    handover.check()
    if differences := moved(handover.settings, config):
        raise SipherdError(f"{config.path}: {'; '.join(differences)}")
    log_output = _log_output(config, handover)
    log = log_output.supervisor_log()
    board, script = _serves_by(config, handover)
    return Resources(
        config=config,
        log_output=log_output,
        log=log,
        lock_fd=handover.lock,
        groups=_groups(handover),
        inbox_eventfds=list(handover.events[INBOXES]),
        lookups=_mailbox(handover, LOOKUPS),
        clusterer=_mailbox(handover, ORDERS),
        streams=_streams(config, handover),
        reader_eventfds=list(handover.events[READERS]),
        tables=inherit_tables(handover.files, Opening(folder, config, log)),
        secret=node_secret(config),
        life=handover.pipes["life"],
        nice=handover.nice,
        ready=handover.pipes["ready"],
        script=script,
        board=board,
        manager=manager,
        lineage=ProgramHistory.of(handover),
    )


def _serves_by(config: Config, handover: UpgradeState) -> tuple[RevisionBoard, bytes]:
    """Return this program's revision board and compiled policy.

    The board used by another version's children is left unchanged.
    """
    if handover.own is not None:
        return RevisionBoard(fd=handover.own.area), revision_of(handover.own).script
    board = RevisionBoard(first=handover.edition + 1)
    if handover.before is not None:
        looked_at = RevisionBoard(fd=handover.before.area)
        # some old children run on for long, with their current revision
        for child in handover.children:
            board.set_active(child.row, looked_at.active(child.row))
    return board, compile_script(config.routing.script)


def revision_of(image: PreviousProgram) -> ConfigRevision:
    """Return the configuration revision a program saved; only that version can decode it."""
    return ConfigRevision.decoded(base64.b64decode(image.edition))


def _log_output(config: Config, handover: UpgradeState) -> LogOutput:
    page = LogLevels(fd=handover.files[LEVELS])
    sink = LogSink(config.log.file, handover.backlog.encode("latin-1"))
    return LogOutput(page, LogPipe(handover.pipes["log"]), sink, config.log.format == "json")


def _mailbox(handover: UpgradeState, name: str) -> Mailbox | None:
    if name not in handover.files:
        return None
    return Mailbox.over((handover.files[name], *handover.events[name]), name)


def _streams(config: Config, handover: UpgradeState) -> StreamTables | None:
    """Adopt the stream tables, or create them if the previous version had none."""
    if not handover.streams:
        return StreamTables.open(config)
    return StreamTables.over(config, handover.streams, handover.files, handover.events[STREAMS])


def _groups(handover: UpgradeState) -> dict[Endpoint, SocketGroup]:
    named = {parse_endpoint(name): fds for name, fds in handover.sockets.items()}
    return {endpoint: adopt_group(endpoint, fds) for endpoint, fds in named.items()}


def adopt_family(handover: UpgradeState, specs: Sequence[ChildSpec]) -> Children:
    """Rebuild the slots of the inherited children, and add slots for this version's new roles."""
    kinds = {spec.role: spec for spec in specs}
    if unknown := {place.role for place in handover.children} - kinds.keys():
        raise SipherdError(
            f"this version has no {unknown.pop()} process: restart the server instead"
        )
    slots = [_slot(place, kinds[place.role]) for place in handover.children]
    row = max(slot.row for slot in slots if not slot.generation)
    known = {slot.spec.role for slot in slots}
    added = [
        (spec, index) for spec in specs if spec.role not in known for index in range(spec.count)
    ]
    for further, (spec, index) in enumerate(added, row + 1):
        # A failure here rolls back the upgrade (upgrade.py) instead of stopping the server.
        slots.append(Slot(spec, index, further, ever_up=True, respawn_at=0.0))
    return Children(slots, [_generation(crew, slots) for crew in handover.generations])


def _generation(crew: SavedGeneration, slots: Sequence[Slot]) -> Generation:
    own = [slot for slot in slots if slot.generation == crew.number]
    endpoints = tuple(map(parse_endpoint, crew.endpoints))
    return Generation(**{**dict(crew), "endpoints": endpoints}, slots=own)


def _slot(place: SavedChild, spec: ChildSpec) -> Slot:
    known = {**dict(place), "failures": deque(place.failures, maxlen=64)}
    del known["role"]
    return Slot(spec, **known)
