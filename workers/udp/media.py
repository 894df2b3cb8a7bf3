"""The sockets by which a worker speaks to media engines: one for each, opened when first needed."""

from __future__ import annotations

import os
import socket
import time
from contextlib import suppress
from typing import Final

from proxy.cluster.destinations import Destinations
from proxy.core.context import WorkerContext
from proxy.core.proxy_core import ProxyCore
from proxy.features.media.anchoring import Anchoring
from proxy.features.media.hooks import install_media
from proxy.features.media.relays import MediaEngines
from proxy.limits.bounds import DATAGRAM_BYTES
from proxy.shm.gateway_table import DISABLED
from workers.runtime.child import Child
from workers.runtime.media_relays import (
    EngineSets,
    engines_in,
    gateways_in,
    is_used,
    is_used_anywhere,
)
from workers.settings.media import NG_PORT
from workers.settings.value_types import parse_endpoint
from workers.udp.resolver import SocketWatcher

AT_ONCE: Final = 64  # answers that are read before anything else happens


class EngineSockets:
    """Connected sockets, so that nobody but an engine is heard."""

    def __init__(self, watch: SocketWatcher) -> None:
        self._watch = watch
        self._by_engine: dict[str, socket.socket] = {}
        self.by_descriptor: dict[int, socket.socket] = {}

    def send(self, engine: str, datagram: bytes) -> None:
        """Send to an engine by its address; what is lost is sent again."""
        with suppress(OSError, ValueError):  # another node's record may name anything
            opened = self._by_engine.get(engine) or self._open(engine)
            opened.send(datagram)

    def _open(self, engine: str) -> socket.socket:
        where = parse_endpoint(engine, NG_PORT)
        family = socket.AF_INET6 if ":" in where.host else socket.AF_INET
        opened = socket.socket(family, socket.SOCK_DGRAM | socket.SOCK_NONBLOCK)
        try:
            opened.connect((where.host, where.port))
        except OSError:
            opened.close()
            raise
        self._by_engine[engine] = self.by_descriptor[opened.fileno()] = opened
        self._watch(opened.fileno(), True, False)
        return opened

    def receive(self, fd: int, media: Anchoring, core: ProxyCore) -> None:
        """Act on what an engine has sent; a mistake of ours costs nobody else."""
        for _ in range(AT_ONCE):
            try:
                datagram = self.by_descriptor[fd].recv(DATAGRAM_BYTES)
            except OSError:  # nothing more, or nobody there
                return
            try:
                media.engines.received(datagram)
            except Exception as error:  # noqa: BLE001 - as for any datagram
                core.survive(error)


class EngineFollower:
    """What a worker knows of the engines that there are, and whom their operator wants."""

    def __init__(self, child: Child, worker: WorkerContext, sockets: EngineSockets) -> None:
        self._table = child.tables.gateways
        self._sets: EngineSets = {}
        self._unused: set[tuple[int, str]] | None = (
            None  # in which set who gets none, though it does in others
        )
        self._known = Destinations(child.tables.destinations, child.config.node.id, worker.clock)
        name = f"{child.config.node.id:x}.{os.getpid():x}.{time.time_ns():x}"
        self._engines = MediaEngines(worker, self._table, sockets.send, name)
        self._media = Anchoring(worker, self._engines)
        install_media(worker, self._media)

    def use(self, sets: EngineSets, music: str) -> None:
        """Bring new calls to these from now on, and play this file to who waits."""
        self._media.music = music
        self._media.silent.clear()
        self._sets = sets
        self._unused = None
        self.look()

    def look(self) -> None:
        """Once a second, and when there are others."""
        sets, known = self._sets, self._known
        unused = {
            (number, entry.uri)
            for number, entries in sets.items()
            for entry in entries
            if not is_used(number, entry, known) and is_used_anywhere(sets, entry, known)
        }
        if unused != self._unused:
            self._unused = unused
            self._engines.use(gateways_in(sets, self._table), unused)
        for entry in engines_in(sets):
            row = self._table.find(entry.name.encode())
            if row >= 0:
                self._table.put(row, DISABLED, not is_used_anywhere(sets, entry, known))
        self._engines.tick()
