"""Runs a changing command on the nodes of its scope, and reports where it is not in effect."""

from __future__ import annotations

from collections.abc import Callable
from typing import Any

from workers.control.commands.command import FORBIDDEN, NOT_FOUND, SERVICE_UNAVAILABLE, CommandError
from workers.control.commands.declaration import Declaration, Scope
from workers.runtime.child import ChildProcessContext
from workers.runtime.peer_commands import PeerOutcome, PeerRequest, ask_peers, describe_failures
from workers.runtime.worker_sync import refresh_caches_in_all_workers


def involves_peers(process_context: ChildProcessContext, declaration: Declaration) -> bool:
    """Return True if a change by this command may have to wait for other nodes."""
    return process_context.clusterer_mailbox is not None and declaration.scope != Scope.THIS_NODE


class ClusterWideChange:
    """One changing command. `pending` collects why it is not known to be in effect on some nodes."""

    def __init__(
        self,
        process_context: ChildProcessContext,
        declaration: Declaration,
        request: PeerRequest,
        call: Callable[[], Any],
        pending: list[str],
    ) -> None:
        self._context = process_context
        self._declaration = declaration
        self._scope = declaration.scope
        self._request = request
        self._call = call
        self._pending = pending

    def run(self) -> Any:
        """Run an operator's command and return its result, or raise CommandError."""
        if not involves_peers(self._context, self._declaration):
            return self._call()
        if self._scope == Scope.EVERY_NODE:
            return self._run_on_every_node()
        if self._scope == Scope.ACTIVE_NODE:
            for outcome in ask_peers(self._context, self._request._replace(is_for_active_node=True)):
                if outcome.response is not None or outcome.may_have_run:
                    return self._adopt_result(outcome)
        return self._run_and_replicate()

    def run_for_peer(self) -> Any:
        """Run a peer's command on this node. A peer may send only those that change nothing but running state."""
        if self._scope == Scope.ACTIVE_NODE:
            return self._run_and_replicate()
        if self._scope != Scope.EVERY_NODE:
            raise CommandError(FORBIDDEN, "This command is not accepted from another node")
        if self._request.method == "auth_drop":
            # Its DROP_CREDENTIALS frame came first, and has denied a deleted user. A second drop would undo that.
            raise CommandError(NOT_FOUND, "Already dropped")
        return self._run_here()

    def _run_here(self) -> Any:
        result = self._call()
        if message := self._declaration.worker_message:
            refresh_caches_in_all_workers(self._context, message)
        return result

    def _run_and_replicate(self) -> Any:
        result = self._call()
        self._context.waker_for_table_change_readers.wake_readers()
        self._pending += describe_failures(ask_peers(self._context, PeerRequest()))
        return result

    def _run_on_every_node(self) -> Any:
        is_removal = self._declaration.is_removal
        result = not_found = None
        try:
            result = self._run_here()
        except CommandError as error:
            if not is_removal or error.code != NOT_FOUND:
                raise
            not_found = error
        self._context.waker_for_table_change_readers.wake_readers()
        outcomes = ask_peers(self._context, self._request)
        self._pending += describe_failures([each for each in outcomes if not (is_removal and _is_not_found(each))])
        peer_results = [each.response["result"] for each in outcomes if each.response and "result" in each.response]
        if not_found is not None and not peer_results:
            raise not_found
        return result if not_found is None else peer_results[0]

    def _adopt_result(self, outcome: PeerOutcome) -> Any:
        response = outcome.response
        if response is None:
            raise CommandError(SERVICE_UNAVAILABLE, f"The outcome is unknown: {outcome.describe_failure()}")
        if error := response.get("error"):
            raise CommandError(error["code"], error["message"], str(error.get("data", "")))
        self._pending += map(str, response.get("pending", ()))
        return response["result"]


def _is_not_found(outcome: PeerOutcome) -> bool:
    return outcome.response is not None and outcome.response.get("error", {}).get("code") == NOT_FOUND
