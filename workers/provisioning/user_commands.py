"""The `sipherd user` commands. They write through the stores of the REST API, and need neither it nor a server."""

from __future__ import annotations

from collections.abc import Callable, Iterator
from contextlib import contextmanager
from typing import Any, Final, TypeVar

from pydantic import TypeAdapter, ValidationError
from sqlalchemy import Connection, inspect

from proxy.errors import SipherdError
from workers.provisioning.commands import CommandSender, apply_on_all_nodes, warn
from workers.provisioning.confirmation import CommittedChange
from workers.provisioning.models import Alias, User, UserId
from workers.provisioning.problems import ApiProblem, problem_from_validation_error
from workers.provisioning.store import ApiWriteOperation, ChangedRecords, RecordJson
from workers.provisioning.user_stores import AliasStore, UserStore
from workers.settings.sections import Config
from workers.storage.aliases import aliases_of
from workers.storage.setup import filter_writable_database_urls, open_database, report_database_errors

_ALIAS_LOOKUP_METHODS: Final = (b"lookup_number", b"alias_lookup")

ResultT = TypeVar("ResultT")


class UserAccount:
    """An existing user. Each change returns a line to print, once it is in effect on all nodes."""

    def __init__(self, config: Config, send: CommandSender, name: str, by_number: bool = False) -> None:
        """Raise SipherdError if there is no such user. With `by_number`, `name` may be an alias."""
        self._config, self._send = config, send
        with _explaining_problems():
            self.id = UserStore.normalize_record_id(name, config)
        self._record = self._run(config.storage.sql_urls[0], lambda connection: self._find(connection, by_number))
        self.id = self._record["id"]

    def _run(self, url: str, operation: Callable[[Connection], ResultT]) -> ResultT:
        with open_database(url) as engine, report_database_errors(engine), _explaining_problems():  # noqa: SIM117
            with engine.begin() as connection:
                return operation(connection)

    def _find(self, connection: Connection, by_number: bool) -> RecordJson:
        users = UserStore(connection, self._config, ChangedRecords())
        if record := users.get(self.id):
            return record
        has_aliases = inspect(connection).has_table(AliasStore.table_name)
        alias = AliasStore(connection, self._config, ChangedRecords()).get(self.id) if has_aliases else None
        if alias and by_number and (record := users.get(alias["user"])):
            return record
        name = self.id.rpartition("@")[0]
        others = [f"{name}@{domain}" for domain in self._config.node.domains if users.get(f"{name}@{domain}")]
        hint = f": it is a number of {alias['user']}" if alias else "".join(f", but {x} does" for x in others[:1])
        raise SipherdError(f"user {self.id} does not exist{hint}")

    def describe(self) -> dict[str, Any]:
        """Return the user's record and numbers and, if the server is running, the phones and calls."""
        address = self._record["username"], self._record["domain"]
        aliases = self._run(self._config.storage.sql_urls[0], lambda connection: aliases_of(connection, address))
        report = {"user": self.id, **{name: self._record[name] for name in ("suspended", "pbx", "algorithms")}}
        report["numbers"] = sorted(map("@".join, aliases))
        if (phones := self._send(self._config, "ul_show_contact", {"table_name": "location", "aor": self.id})) is None:
            return report
        report["phones"] = [
            {
                "contact": each.get("Received") or each["Contact"],
                "expires": each["Expires"],
                "agent": each["User-agent"],
            }
            for each in phones.get("result", {}).get("Contacts", ())
        ]
        responses = [
            self._send(self._config, "dlg_find", {"about": each}) for each in (self.id, *report["numbers"][:20])
        ]
        calls = {x["callid"]: x for each in responses for x in (each or {}).get("result", {}).get("Dialogs", ())}
        report["calls"] = [
            {"from": call["from_uri"], "to": call["to_uri"], "since": call.get("datestart") or "ringing"}
            for call in calls.values()
        ]
        return report

    def suspend(self, ends_calls: bool) -> str:
        """Block the user, and optionally end the calls."""
        self._put_user(suspended=True, end_calls=ends_calls)
        return f"{self.id} is suspended" + (", and the calls are ended." if ends_calls else "; current calls continue.")

    def resume(self) -> str:
        """End a suspension."""
        self._put_user(suspended=False)
        return f"{self.id} can call again, and receives calls once a phone has registered."

    def set_password(self, password: str) -> str:
        """Replace the credentials."""
        self._put_user(password=password)
        return f"{self.id} has the new password."

    def _put_user(self, **fields: Any) -> None:
        def write(connection: Connection, changes: ChangedRecords) -> None:
            UserStore(connection, self._config, changes).put([ApiWriteOperation(self.id, User(**fields))])

        self._change(write)

    def add_number(self, number: str) -> str:
        """Add an alias, unless another user has it."""
        alias = self._parse_number(number)

        def write(connection: Connection, changes: ChangedRecords) -> None:
            store = AliasStore(connection, self._config, changes)
            store.may_move = False
            store.put([ApiWriteOperation(alias, Alias(user=self.id))])

        self._change(write)
        script = self._config.routing.script
        texts = [path.read_bytes() for path in {script, *script.parent.glob("*.py")} if path.is_file()]
        if not any(name in text for name in _ALIAS_LOOKUP_METHODS for text in texts):
            warn(f"{script} ignores further numbers: call lookup_number() in place of lookup()")
        return f"{self.id} has the number {alias}."

    def remove_number(self, number: str) -> str:
        """Remove one of the user's aliases."""
        alias = self._parse_number(number)

        def write(connection: Connection, changes: ChangedRecords) -> None:
            store = AliasStore(connection, self._config, changes)
            record = store.get(alias)
            if (record is None and not changes.changed_users_and_aliases) or (record and record["user"] != self.id):
                raise SipherdError(f"{alias} is not a further number of {self.id}")
            store.delete(alias, ())

        self._change(write)
        return f"{self.id} no longer has the number {alias}."

    def _parse_number(self, number: str) -> str:
        text = number if "@" in number else f"{number}@{self._record['domain']}"
        try:
            return AliasStore.normalize_record_id(TypeAdapter(UserId).validate_python(text), self._config)
        except ValueError:
            raise SipherdError(f"{number!r} is not a number: write it as it is dialled, without spaces") from None

    def _change(self, write: Callable[[Connection, ChangedRecords], None]) -> None:
        """Write to every database, and have the servers use what is committed, even if a later database fails."""
        changes, committed = ChangedRecords(), None
        try:
            for url in filter_writable_database_urls(self._config.storage.sql_urls):
                self._run(url, lambda connection: write(connection, changes))
                committed = CommittedChange.from_changes(changes)
        finally:
            if committed is not None:
                apply_on_all_nodes(self._config, self._send, committed)


@contextmanager
def _explaining_problems() -> Iterator[None]:
    """Turn the API's errors into those of the command line. Neither quotes a password."""
    try:
        yield
    except ValidationError as error:
        raise SipherdError(str(problem_from_validation_error(error))) from None
    except ApiProblem as problem:
        raise SipherdError(str(problem).removeprefix("id: ")) from None
    except ValueError as error:
        raise SipherdError(str(error)) from None
