"""`sipherd cluster apply`: takes this node's configuration, policy and certificates to all nodes.

A run keeps no state but each node's files and its record for `--undo`, which is stored before any file changes. So a
second run finds what an interrupted one has left undone. It reloads every node, because a node may have the files and
not use them yet.
"""

from __future__ import annotations

import secrets
from collections.abc import Callable
from contextlib import ExitStack, closing
from dataclasses import dataclass, field
from pathlib import Path
from typing import Final, Protocol

from proxy.errors import ConfigError, SipherdError
from workers.cluster_admin.agent import NodeAgent
from workers.cluster_admin.file_sets import (
    describe_difference,
    list_changed,
    list_shared_files,
    read_files,
    select_needed,
)
from workers.cluster_admin.messages import ApplyRecord, Request, Response
from workers.cluster_admin.ssh_agent import SshAgent
from workers.cluster_admin.switchover import ServiceMover
from workers.settings.file import load_config
from workers.settings.secret_values import NeededSecrets

_REJOIN_TIMEOUT_S: Final = 60.0  # for a restarted node to be ready to take over


@dataclass(frozen=True)
class ApplyOptions:
    """The arguments of the command."""

    config: Path
    undo: bool = False
    dry_run: bool = False
    restart: bool = False
    skip_unreachable: bool = False
    force: bool = False
    ssh: str = "ssh"
    sudo: bool = False


class Agent(Protocol):
    """Runs steps on one node."""

    def run_step(self, request: Request) -> Response:
        """Run a step, and return a failure as `errors`."""


@dataclass
class Node:
    """A node and its state before the run."""

    number: int
    agent: Agent
    state: Response = field(default_factory=Response)
    needs_restart: bool = False
    is_restarted: bool = False
    has_rejected: bool = False


class StepFailed(SipherdError):
    """A node has failed a step."""

    def __init__(self, node: Node, response: Response) -> None:
        super().__init__("\n".join(f"node {node.number}: {error}" for error in response.errors))
        self.is_superseded = response.is_superseded


class ApplyRun:
    """One run. The first of `nodes` is this one, and `mover` returns an object that moves the service."""

    def __init__(
        self, options: ApplyOptions, nodes: list[Node], mover: Callable[[], ServiceMover], say: Callable[[str], None]
    ) -> None:
        self._options, self._nodes, self._mover, self._say = options, nodes, mover, say
        self._own, self._run_id = nodes[0], secrets.token_hex(8)
        self._skipped: list[int] = []
        self._changed_nodes: list[Node] = []  # their files may have been written
        self._files: dict[str, bytes] = {}
        self._previous: dict[str, bytes] = {}
        self._has_differences = False

    def _step(self, node: Node, request: Request) -> Response:
        response = node.agent.run_step(request.model_copy(update={"run_id": self._run_id}))
        node.has_rejected |= response.is_rejected
        if response.errors:
            raise StepFailed(node, response)
        return response

    def run(self, files: dict[str, bytes], key_name: str = "") -> None:
        """Put `files` into effect on all nodes, or the previous version for `--undo`. Raise SipherdError on failure.

        `key_name` is that of the cluster's key among the files.
        """
        try:
            self._prepare(files, key_name)
        except SipherdError as error:
            raise SipherdError(f"{str(error).removesuffix('.')}.\nNothing has changed") from None
        if self._options.dry_run:
            self._say("All checks have passed. Nothing has changed.")
            return
        try:
            record = ApplyRecord(run_id=self._run_id, previous=self._previous, skipped_nodes=self._skipped)
            for node in self._nodes:
                self._step(node, Request(step="begin", record=record))
            # Among the standbys, this node is last, because it is the hardest to restore.
            for node in sorted(self._nodes, key=lambda node: (node.state.is_active, node is self._own)):
                self._update(node)
        except SipherdError as error:
            if isinstance(error, StepFailed) and error.is_superseded:
                raise
            raise SipherdError(f"{str(error).removesuffix('.')}.\n{self._restore()}") from None
        for number in self._skipped:
            self._say(f"Node {number} still has its old files. Run this command here again when it is back.")

    # -- before any change -------------------------------------------------------------------------

    def _prepare(self, files: dict[str, bytes], key_name: str) -> None:
        self._own.state = self._step(self._own, Request(step="describe", names=[*files]))
        self._files = self._own.state.record.previous if self._options.undo else files
        if not self._files:
            raise SipherdError("this node has no previous version, because it has seen no `sipherd cluster apply`")
        self._describe_nodes()
        differing = [node for node in self._nodes if list_changed(node.state.files, self._files)]
        self._previous = self._own.state.record.previous
        if differing and not self._options.undo:
            self._previous = select_needed(differing[0].state.files, self._files)
        for node in differing:
            if key_name in list_changed(node.state.files, self._files) and not self._options.force:
                raise SipherdError(
                    f"{key_name} differs on node {node.number}, and nodes with different keys cannot replicate: "
                    "add --force, and then restart all nodes"
                )
            if self._own.number in node.state.record.skipped_nodes and not self._options.force:
                raise SipherdError(
                    f"this node has missed a change, which this would revert: run the command on node {node.number}, "
                    "or add --force"
                )
        self._has_differences = bool(differing)
        self._show_differences(differing)
        self._check_nodes()

    def _describe_nodes(self) -> None:
        for node in list(self._nodes):
            try:
                node.state = self._step(node, Request(step="describe", names=[*self._files]))
            except StepFailed as error:
                if node is self._own or not self._options.skip_unreachable:
                    raise SipherdError(f"{error}.\nTo go on without that node, add --skip-unreachable") from None
                self._say(f"Skipping {error}.")
                self._nodes.remove(node)
                self._skipped.append(node.number)

    def _show_differences(self, differing: list[Node]) -> None:
        numbers_by_difference: dict[tuple[str, ...], list[str]] = {}
        for node in differing:
            lines = tuple(describe_difference(node.state.files, self._files))
            numbers_by_difference.setdefault(lines, []).append(str(node.number))
        for lines, numbers in numbers_by_difference.items():
            self._say("\n".join([f"On node {' and '.join(numbers)}:", *(f"  {line}" for line in lines)]))
        if not differing:
            self._say(f"{'The other nodes' if self._skipped else 'All nodes'} already have these files.")

    def _check_nodes(self) -> None:
        for node in self._nodes:
            response = self._step(node, Request(step="check", files=self._files))
            node.needs_restart = bool(response.restart_settings)
            reason = f"node {node.number} needs a restart for {', '.join(response.restart_settings)}"
            if node.needs_restart and not self._options.restart:
                raise SipherdError(f"{reason}: add --restart, which restarts one node after the other")
            if node.needs_restart and not response.can_restart:
                raise SipherdError(f"{reason}, but its server is not systemd's unit sipherd")
        for node in self._nodes:
            if node.needs_restart and node.state.is_active and (mover := self._mover()).has_virtual_ip:
                mover.require_successor(node.number)

    # -- changing ----------------------------------------------------------------------------------

    def _update(self, node: Node) -> None:
        if node.needs_restart:
            self._vacate(node)
        self._changed_nodes.append(node)
        self._step(node, Request(step="install", files=self._files))
        node.is_restarted = node.needs_restart
        response = self._step(node, Request(step="restart" if node.needs_restart else "reload"))
        self._say(f"Node {node.number}: {response.summary}.")
        for warning in response.warnings:
            self._say(f"  warning: {warning}.")

    def _vacate(self, node: Node) -> None:
        """Move the service off a node that is about to restart."""
        if self._own.state.is_running and (mover := self._mover()).has_virtual_ip and mover.holder == node.number:
            self._say(mover.switch_over(_REJOIN_TIMEOUT_S))

    def _restore(self) -> str:
        """Return all changed nodes to their former state, and say whether that has worked."""
        if not self._has_differences:  # `_previous` is then from an earlier run, which may have succeeded long ago
            return "No file has changed. Run the command again, or with --undo"
        failures = []
        # A node that has failed to restart must serve again before another one leaves the service.
        for node in reversed(self._changed_nodes):
            try:
                self._restore_node(node)
            except SipherdError as error:
                failures.append(f"{str(error).removesuffix('.')}.")
        if failures:
            return "\n".join([*failures, "Not every node is restored. Run the command again, or with --undo"])
        return "All nodes run the previous version." + " Your files here are as you left them" * (
            not self._options.undo
        )

    def _restore_node(self, node: Node) -> None:
        # This node's files are already the operator's new ones, so those of its server are the peers'.
        is_edited = node is self._own and not self._options.undo
        if is_edited and node.has_rejected:
            return
        had_new_files = not self._options.undo and not list_changed(node.state.files, self._files)
        self._step(node, Request(step="install", files=self._previous if had_new_files else node.state.files))
        if node.has_rejected:
            return
        try:
            if node.is_restarted and node is not self._changed_nodes[-1]:
                self._vacate(node)
            self._step(node, Request(step="restart" if node.is_restarted else "reload"))
        finally:
            if is_edited:
                self._step(node, Request(step="install", files=self._files))


def apply_to_cluster(options: ApplyOptions, say: Callable[[str], None]) -> None:
    """Run the command on the nodes of `[cluster] peers`."""
    try:
        config = load_config(options.config, NeededSecrets.NONE)
    except ConfigError as error:
        raise ConfigError([*error.errors, "Nothing has changed."]) from None
    peers = config.cluster.peers  # those of `further` clusters are other sites, with their own addresses
    if not peers:
        raise SipherdError("[cluster] peers lists no other node: use `sipherd reload`")
    files = read_files(config.path.parent, list_shared_files(config))
    key_name = next((name for name in files if config.path.parent / name == config.cluster.key_file), "")
    with ExitStack() as sessions:
        nodes = [Node(config.node.id, NodeAgent(config.path))]
        for number, url in sorted(peers.items()):
            agent = sessions.enter_context(closing(SshAgent(options.ssh, url.host, config.path, options.sudo)))
            nodes.append(Node(number, agent))
        try:
            ApplyRun(options, nodes, lambda: ServiceMover(config.node.runtime_dir, True), say).run(files, key_name)
        except KeyboardInterrupt:
            say("Interrupted. Every node still serves; run the command again to finish.")
            raise
