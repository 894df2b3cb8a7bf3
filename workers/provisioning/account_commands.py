"""The shared parts of the `sipherd user` and `sipherd tenant` commands. They need neither the API nor a server."""

from __future__ import annotations

import re
from collections.abc import Callable, Iterator, Sequence
from contextlib import contextmanager
from typing import Any, ClassVar, Final, TypeVar

from pydantic import ValidationError
from sqlalchemy import Connection

from proxy.errors import ExitStatus, SipherdError
from workers.provisioning.changes import WriteRequest, write_records
from workers.provisioning.confirmation import RECORDS_PER_MESSAGE, CommandSender, CommittedChange
from workers.provisioning.edits import identify_shell_user
from workers.provisioning.models import RequestBody
from workers.provisioning.problems import ApiProblem, problem_from_validation_error
from workers.provisioning.settings_text import (
    format_setting,
    load_settings_schema,
    parse_assignments,
    require_settings_schema,
)
from workers.provisioning.store import ApiWriteOperation, ChangedRecords, ProvisioningRecordStore, RecordJson
from workers.runtime.command_report import Report
from workers.runtime.peer_commands import APPLY_PROVISIONING_METHOD
from workers.settings.sections import Config
from workers.storage.setup import (
    find_readable_database_url,
    list_writable_database_urls,
    open_database,
    read_database,
    report_database_errors,
)

_FIELD_PREFIX: Final = re.compile(r"^(?:id: |body: |number: |addresses: |settings\.|settings: )")

ResultT = TypeVar("ResultT")
# Returns the write of a command. It may read the database first, and raise SipherdError.
RequestBuilder = Callable[[Connection], WriteRequest]


class NotInEffect(SipherdError):
    """A change is stored, but needs this node's server, which is not running."""

    exit_status = ExitStatus.NOT_RUNNING


class AccountCommands:
    """A user or tenant. Each change reports its result once it is in effect, and succeeds if nothing has to change."""

    store_class: ClassVar[type[ProvisioningRecordStore[Any]]]
    body_model: ClassVar[type[RequestBody]]

    def __init__(self, config: Config, send: CommandSender, name: str, report: Report) -> None:
        self._config = config
        self._send = send
        self._report = report
        self._record: RecordJson = {}
        self._written_ids: list[str] = []  # as the last change has stored them
        self._warnings: set[str] = set()
        with explaining_problems():
            self.id = self.store_class.normalize_record_id(name, config)

    def _read_settings(self, connection: Connection) -> tuple[str, str]:
        """Return the stored settings and the inherited ones, or raise SipherdError if the account is gone."""
        raise NotImplementedError

    def describe_settings(self) -> dict[str, Any]:
        """Return the stored and the inherited settings and, if the policy ignores any of them, the reasons."""
        texts = self._read(self._read_settings)
        report = {name: self._record[name] for name in ("settings", "inherited_settings") if self._record.get(name)}
        try:
            schema = load_settings_schema(self._config) if any(texts) else None
        except SipherdError as error:
            self._report.warn(f"the settings are not checked: {str(error).removesuffix('.')}")
            return report
        if schema is not None and (problems := schema.load(*texts).problems):
            report["invalid_settings"] = [*map(str, problems)]
        return report

    def change_settings(self, assignments: Sequence[str]) -> None:
        """Store settings that are given as NAME=VALUE, or none of them if any is invalid."""
        schema, changes = require_settings_schema(self._config), dict[str, Any]()

        def build_request(connection: Connection) -> WriteRequest:
            stored, inherited = self._read_settings(connection)
            changes.update(parse_assignments(schema, stored, assignments, inherited))
            write = self._build_put(settings=changes)
            write.check_settings = schema.check_changes
            return write

        self._change(build_request)
        texts = (
            f"no value of its own for {name}" if each is None else f"{name}={format_setting(each)}"
            for name, each in changes.items()
        )
        self._report.say(f"{self.id} has {', '.join(texts)}.")

    def _build_put(self, **fields: Any) -> WriteRequest:
        return WriteRequest(self.store_class, [ApiWriteOperation(self.id, self.body_model(**fields))])

    def _put(self, **fields: Any) -> bool:
        return self._change(lambda _: self._build_put(**fields))

    def _delete(self, erases: bool = False) -> None:
        has_changed = self._change(lambda _: WriteRequest(self.store_class, (), [(self.id, ())], erases=erases))
        self._report.say(f"{self.id} is removed." if has_changed else f"{self.id} does not exist.")

    def _read(self, operation: Callable[[Connection], ResultT]) -> ResultT:
        return run_query(self._config, operation)

    def _change(self, build_request: RequestBuilder, check: Callable[[ChangedRecords], None] = lambda _: None) -> bool:
        """Write to every database, and have the servers use what is committed, even if a later database fails.

        `check` runs before each commit, and may raise SipherdError. Return True if anything has changed.
        """
        changes, committed = ChangedRecords(author=identify_shell_user()), None

        def write(connection: Connection) -> None:
            request = build_request(connection)
            write_records(connection, self._config, request, changes)
            self._written_ids = [entry.id for entry in request.records_to_put]
            check(changes)

        try:
            for url in list_writable_database_urls(self._config.storage):
                run_transaction(url, write)
                committed = CommittedChange.from_changes(changes)
                self._report.fields["changed"] |= bool(changes.edits)
        finally:
            for portion in () if committed is None else committed.split(RECORDS_PER_MESSAGE):
                self._apply_on_all_nodes(portion)
        return bool(changes.edits)

    def _apply_on_all_nodes(self, change: CommittedChange) -> None:
        """Raise SipherdError unless the change is in effect on the node that serves, or no node can be serving."""
        response = self._send(self._config, APPLY_PROVISIONING_METHOD, change.model_dump())
        if response is None and self._config.cluster.is_clustering_enabled:
            raise NotInEffect(
                "the change is stored, but not in effect, because this node's server is not running and so cannot tell "
                "the others. Run the command on a node whose server runs"
            )
        if response is None and change.to_hang_up:
            raise NotInEffect(f"{self.id} is suspended, but no call is ended, because the server is not running")
        if response is None and change.erased:
            raise NotInEffect(
                f"{self.id} is removed, but the history is not erased, because the server is not running. Start it, "
                "and repeat the command"
            )
        if response is None:
            return
        if "error" in response:
            raise SipherdError(f"the change is stored, but not yet in effect: {response['error']['message']}")
        pending = response.get("pending", ())
        if pending and self._is_standby():
            raise SipherdError(f"the change is stored, but this node is the standby, and {'; '.join(pending)}")
        for warning in (f"not in effect on every node: {reason}" for reason in pending):
            if warning not in self._warnings:
                self._warnings.add(warning)
                self._report.warn(warning)

    def _is_standby(self) -> bool:
        """Return True if this node has sharing tags, and none of them is active."""
        tags = (self._send(self._config, "clusterer_list_shtags", {}) or {}).get("result", ())
        return bool(tags) and not self._config.cluster.anycast and all(tag["State"] != "active" for tag in tags)


def run_query(config: Config, query: Callable[[Connection], ResultT]) -> ResultT:
    """Run a query of a command on the first database that is up. Raise SipherdError if it fails."""
    with explaining_problems():
        return read_database(find_readable_database_url(config.storage.sql_urls), query)


def run_transaction(url: str, operation: Callable[[Connection], ResultT]) -> ResultT:
    """Run an operation of a command in one transaction. Raise SipherdError if it fails."""
    with open_database(url) as engine, report_database_errors(engine), explaining_problems():  # noqa: SIM117
        with engine.begin() as connection:
            return operation(connection)


@contextmanager
def explaining_problems() -> Iterator[None]:
    """Turn the API's errors into those of the command line. Neither quotes a password."""
    try:
        yield
    except ValidationError as error:
        raise SipherdError(str(problem_from_validation_error(error))) from None
    except ApiProblem as problem:
        raise SipherdError(_FIELD_PREFIX.sub("", str(problem))) from None
    except ValueError as error:
        raise SipherdError(str(error)) from None
