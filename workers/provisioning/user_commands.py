"""The `sipherd user` commands. They write through the stores of the REST API, and need neither it nor a server."""

from __future__ import annotations

import re
from collections.abc import Callable, Iterator, Sequence
from contextlib import contextmanager
from functools import partial
from typing import Any, Final, Self, TypeVar

from pydantic import TypeAdapter, ValidationError
from sqlalchemy import Connection, inspect

from proxy.errors import ExitStatus, SipherdError
from proxy.features.auth.trunk_values import is_number_block, parse_fixed_contact, parse_source_address
from workers.provisioning.commands import CommandSender
from workers.provisioning.confirmation import CommittedChange
from workers.provisioning.models import Alias, User, UserId
from workers.provisioning.problems import ApiProblem, problem_from_validation_error
from workers.provisioning.settings_text import (
    format_setting,
    load_settings_schema,
    parse_assignments,
    require_settings_schema,
)
from workers.provisioning.store import ApiWriteOperation, ChangedRecords, RecordJson
from workers.provisioning.trusted_overlap import find_trusted_overlap
from workers.provisioning.user_stores import AliasStore, UserStore
from workers.runtime.command_report import Report
from workers.runtime.peer_commands import APPLY_PROVISIONING_METHOD
from workers.settings.sections import Config
from workers.storage.aliases import aliases_of
from workers.storage.directory_rows import settings_text
from workers.storage.setup import filter_writable_database_urls, open_database, report_database_errors
from workers.storage.subscribers import UNSERVED_DOMAIN_REMEDY, find_user, lock_user, read_served_domains
from workers.storage.trunk_rows import TRUNK_COLUMNS

_ALIAS_LOOKUP_METHODS: Final = (b"lookup_number", b"alias_lookup", b"find_user")
_FIELD_PREFIX: Final = re.compile(r"^(?:id: |addresses: |settings\.|settings: )")

ResultT = TypeVar("ResultT")


class NotInEffect(SipherdError):
    """A change is stored, but needs this node's server, which is not running."""

    exit_status = ExitStatus.NOT_RUNNING


class UserAccount:
    """A user. Each change reports its result once it is in effect, and succeeds if there is nothing to change."""

    def __init__(self, config: Config, send: CommandSender, name: str, report: Report) -> None:
        self._config = config
        self._send = send
        self._report = report
        self._record: RecordJson = {}
        with _explaining_problems():
            self.id = UserStore.normalize_record_id(name, config)

    def load(self, by_number: bool = False) -> Self:
        """Read the user, or raise SipherdError if there is none. With `by_number`, the name may be an alias."""
        self._record = self._run(self._config.storage.sql_urls[0], lambda connection: self._find(connection, by_number))
        self.id = self._record["id"]
        return self

    def _run(self, url: str, operation: Callable[[Connection], ResultT]) -> ResultT:
        with open_database(url) as engine, report_database_errors(engine), _explaining_problems():  # noqa: SIM117
            with engine.begin() as connection:
                return operation(connection)

    def _find(self, connection: Connection, by_number: bool) -> RecordJson:
        users = UserStore(connection, self._config, ChangedRecords())
        if record := users.get(self.id):
            return record
        has_aliases = inspect(connection).has_table(AliasStore.table_name)
        aliases = AliasStore(connection, self._config, ChangedRecords())
        alias = aliases.get(self.id) if has_aliases else None
        name, _, domain = self.id.rpartition("@")
        if has_aliases and alias is None and name.removeprefix("+").isdigit():
            blocks = (f"{name[:length]}*" for length in range(len(name), 0, -1))
            alias = next(filter(None, (aliases.get(f"{x}@{domain}") for x in blocks if is_number_block(x))), None)
        if alias and by_number and (record := users.get(alias["user"])):
            return record
        others = [f"{name}@{domain}" for domain in self._config.node.domains if users.get(f"{name}@{domain}")]
        hint = f": it is a number of {alias['user']}" if alias else "".join(f", but {x} does" for x in others[:1])
        raise SipherdError(f"user {self.id} does not exist{hint}")

    def describe(self) -> dict[str, Any]:
        """Return the user's record and numbers and, if the server is running, the phones and calls."""
        address = self._record["username"], self._record["domain"]
        aliases = self._run(self._config.storage.sql_urls[0], lambda connection: aliases_of(connection, address))
        report = {"user": self.id, **{name: self._record[name] for name in ("suspended", "pbx", "algorithms")}}
        report["numbers"] = sorted(map("@".join, aliases))
        report |= {column: self._record[column] for column in TRUNK_COLUMNS if self._record[column]}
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

    def describe_settings(self) -> dict[str, Any]:
        """Return the stored settings and, if the policy ignores any of them, the reasons."""
        stored = self._run(self._config.storage.sql_urls[0], self._read_settings)
        report: dict[str, Any] = {"settings": self._record["settings"]} if stored else {}
        try:
            schema = load_settings_schema(self._config) if stored else None
        except SipherdError as error:
            self._report.warn(f"the settings are not checked: {str(error).removesuffix('.')}")
            return report
        if schema is not None and (problems := schema.load(stored).problems):
            report["invalid_settings"] = [*map(str, problems)]
        return report

    def _read_settings(self, connection: Connection) -> str:
        row = find_user(connection, self._record["username"], self._record["domain"])
        if row is None:
            raise SipherdError(f"user {self.id} does not exist")
        return settings_text(row.get("settings"))

    def change_settings(self, assignments: Sequence[str]) -> None:
        """Store settings that are given as NAME=VALUE, or none of them if any is invalid."""
        schema, changes = require_settings_schema(self._config), dict[str, Any]()

        def write(connection: Connection, changed_records: ChangedRecords) -> None:
            changes.update(parse_assignments(schema, self._read_settings(connection), assignments))
            store = UserStore(connection, self._config, changed_records)
            store.settings_schema = schema
            store.put([ApiWriteOperation(self.id, User(settings=changes))])

        self._change(write, self.id)
        texts = (
            f"the default of {name}" if each is None else f"{name}={format_setting(each)}"
            for name, each in changes.items()
        )
        self._report.say(f"{self.id} has {', '.join(texts)}.")

    def add(self, password: str | None, is_pbx: bool, is_forced: bool) -> None:
        """Create the user, with None as one without a password. An existing one must have this password already."""
        if not is_forced:
            self._require_served_domain(self.id)

        def write(connection: Connection, changes: ChangedRecords) -> None:
            store = UserStore(connection, self._config, changes)
            exists = (record := store.get(self.id)) is not None
            before = self._compute_checksum(connection, self.id)
            if password is not None:
                store.put([ApiWriteOperation(self.id, User(password=password, force=is_forced))])
            elif record is None:
                store.put([ApiWriteOperation(self.id, User(addresses=[], force=is_forced))])
            elif record["algorithms"]:
                raise SipherdError(f"{self.id} exists, and has a password")
            if exists and before != self._compute_checksum(connection, self.id):
                raise SipherdError(f"{self.id} exists, and has another password: use `sipherd user set-password`")
            if is_pbx:
                store.put([ApiWriteOperation(self.id, User(pbx=True))])

        has_changed = self._change(write, self.id)
        self._report.say(f"{self.id} is added." if has_changed else f"{self.id} exists already.")

    def remove(self) -> None:
        """Remove the user with its numbers and registrations."""

        def write(connection: Connection, changes: ChangedRecords) -> None:
            UserStore(connection, self._config, changes).delete(self.id, ())

        self._report.say(f"{self.id} is removed." if self._change(write, self.id) else f"{self.id} does not exist.")

    def suspend(self, ends_calls: bool) -> None:
        """Block the user, and optionally end the calls."""
        has_calls = ends_calls and bool(self.describe().get("calls"))
        self._put_user(suspended=True, end_calls=ends_calls)
        self._report.fields["changed"] |= has_calls
        self._report.say(
            f"{self.id} is suspended" + (", and the calls are ended." if ends_calls else "; current calls continue.")
        )

    def resume(self) -> None:
        """End a suspension."""
        self._put_user(suspended=False)
        when = "" if self._record["contacts"] else " once a phone has registered"
        self._report.say(f"{self.id} can call again, and receives calls{when}.")

    def set_password(self, password: str) -> None:
        """Replace the credentials. If the password is another one, the user's phones must register again."""
        self._put_user(password=password)
        self._report.say(f"{self.id} has the new password.")

    def _put_user(self, **fields: Any) -> None:
        def write(connection: Connection, changes: ChangedRecords) -> None:
            UserStore(connection, self._config, changes).put([ApiWriteOperation(self.id, User(**fields))])

        self._change(write, self.id)

    def add_address(self, text: str) -> None:
        """Add a source address, unless another user has it."""
        with _explaining_problems():
            address = parse_source_address(text)
        self._edit_list("addresses", lambda items: [*items, str(address)])
        if trusted := self._run(self._config.storage.sql_urls[0], partial(find_trusted_overlap, self._config, address)):
            self._report.warn(
                f"{address.network} includes {trusted}, which gets withheld numbers, and which the policy may accept "
                "without authorize(). Remove it there, unless the customer is also your carrier"
            )
        self._report.say(f"{self.id} can call from {address}.")

    def remove_address(self, text: str) -> None:
        """Remove one of the user's source addresses."""
        with _explaining_problems():
            address = text if text in self._record["addresses"] else str(parse_source_address(text))
        self._remove_from_list("addresses", address)

    def add_contact(self, text: str) -> None:
        """Add a fixed contact, as the last spare if the user has one already."""
        with _explaining_problems():
            contact = parse_fixed_contact(text)
        self._edit_list("contacts", lambda items: [*items, contact])
        self._report.say(f"{self.id} is called at {', else at '.join(self.load()._record['contacts'])}.")

    def remove_contact(self, text: str) -> None:
        """Remove one of the user's fixed contacts."""
        with _explaining_problems():
            contact = text if text in self._record["contacts"] else parse_fixed_contact(text)
        self._remove_from_list("contacts", contact)

    def _remove_from_list(self, column: str, item: str) -> None:
        has_changed = self._edit_list(column, lambda items: [each for each in items if each != item])
        others = "" if has_changed else "".join(f", but {each}" for each in self._record[column][:1])
        self._report.say(f"{self.id} {'no longer has' if has_changed else 'does not have'} {item}{others}.")

    def _edit_list(self, column: str, edit: Callable[[list[str]], list[str]]) -> bool:
        def write(connection: Connection, changes: ChangedRecords) -> None:
            store = UserStore(connection, self._config, changes)
            lock_user(connection, self._record["username"], self._record["domain"])
            if (record := store.get(self.id)) is None:
                raise SipherdError(f"user {self.id} does not exist")
            store.put([ApiWriteOperation(self.id, User.model_validate({column: edit(record[column])}))])

        return self._change(write, self.id)

    def add_number(self, number: str, is_forced: bool) -> None:
        """Add an alias, unless another user has it."""
        alias = self._parse_number(number)
        name = alias.rpartition("@")[0]
        if name.endswith("*") and name[:-1].removeprefix("+").isdigit() and not is_number_block(name):
            raise SipherdError(f"{name} is too short for a number block: give the country code and the area code")
        if not is_forced and "@" in number:
            self._require_served_domain(alias)

        def write(connection: Connection, changes: ChangedRecords) -> None:
            store = AliasStore(connection, self._config, changes)
            store.put([ApiWriteOperation(alias, Alias(user=self.id, force=is_forced))])

        self._change(write, alias)
        script = self._config.routing.script
        texts = [path.read_bytes() for path in {script, *script.parent.glob("*.py")} if path.is_file()]
        if not any(name in text for name in _ALIAS_LOOKUP_METHODS for text in texts):
            self._report.warn(f"{script} ignores further numbers: call lookup_number() in place of lookup()")
        if is_number_block(name) and not self._record["pbx"]:
            self._report.warn(f"{self.id} is no PBX account, so it does not learn the extension: see `user add --pbx`")
        self._report.say(f"{self.id} has the number {alias}.")

    def remove_number(self, number: str) -> None:
        """Remove one of the user's aliases."""
        alias = self._parse_number(number)

        def write(connection: Connection, changes: ChangedRecords) -> None:
            store = AliasStore(connection, self._config, changes)
            record = store.get(alias)
            if record and record["user"] != self.id:
                raise SipherdError(f"{alias} is not a further number of {self.id}, but of {record['user']}")
            name = alias.rpartition("@")[0]
            numbers = aliases_of(connection, (self._record["username"], self._record["domain"]))
            if record is None and (others := ["@".join(each) for each in numbers if each[0] == name]):
                raise SipherdError(f"{self.id} does not have the number {alias}, but {others[0]}")
            store.delete(alias, ())

        has_changed = self._change(write, alias)
        self._report.say(f"{self.id} {'no longer has' if has_changed else 'does not have'} the number {alias}.")

    def _parse_number(self, number: str) -> str:
        text = number if "@" in number else f"{number}@{self._record['domain']}"
        try:
            return AliasStore.normalize_record_id(TypeAdapter(UserId).validate_python(text), self._config)
        except ValueError:
            raise SipherdError(f"{number!r} is not a number: write it as it is dialled, without spaces") from None

    def _require_served_domain(self, address: str) -> None:
        domain = address.rpartition("@")[2]
        if not read_served_domains(self._config, self._config.storage.sql_urls[0]).is_local_host(domain.encode()):
            raise SipherdError(
                f"domain {domain} is not served: correct it, or {UNSERVED_DOMAIN_REMEDY}, or add --force"
            )

    def _compute_checksum(self, connection: Connection, address: str) -> str:
        name, _, domain = address.rpartition("@")
        return CommittedChange(changed=[(name, domain)]).compute_checksum(connection, self._config)

    def _change(self, write: Callable[[Connection, ChangedRecords], None], address: str) -> bool:
        """Write to every database, and have the servers use what is committed, even if a later database fails.

        Return True if the user or alias `address` has changed.
        """
        changes = ChangedRecords()
        committed = None

        def write_and_compare(connection: Connection) -> bool:
            before = self._compute_checksum(connection, address)
            write(connection, changes)
            return before != self._compute_checksum(connection, address)

        try:
            for url in filter_writable_database_urls(self._config.storage.sql_urls):
                self._report.fields["changed"] |= self._run(url, write_and_compare)
                committed = CommittedChange.from_changes(changes)
        finally:
            if committed is not None:
                self._apply_on_all_nodes(committed)
        return bool(self._report.fields["changed"])

    def _apply_on_all_nodes(self, change: CommittedChange) -> None:
        """Raise SipherdError unless the change is in effect on the node that serves, or no node can be serving."""
        response = self._send(self._config, APPLY_PROVISIONING_METHOD, change.model_dump())
        if response is None and self._config.cluster.is_clustering_enabled:
            raise NotInEffect(
                "the change is stored, but not in effect, because this node's server is not running and so cannot tell "
                "the others. Run the command on a node whose server runs"
            )
        if response is None and change.to_hang_up:
            raise NotInEffect("the user is suspended, but no call is ended, because the server is not running")
        if response is None:
            return
        if "error" in response:
            raise SipherdError(f"the change is stored, but not yet in effect: {response['error']['message']}")
        pending = response.get("pending", ())
        if pending and self._is_standby():
            raise SipherdError(f"the change is stored, but this node is the standby, and {'; '.join(pending)}")
        for reason in pending:
            self._report.warn(f"not in effect on every node: {reason}")

    def _is_standby(self) -> bool:
        """Return True if this node has sharing tags, and none of them is active."""
        tags = (self._send(self._config, "clusterer_list_shtags", {}) or {}).get("result", ())
        return bool(tags) and not self._config.cluster.anycast and all(tag["State"] != "active" for tag in tags)


@contextmanager
def _explaining_problems() -> Iterator[None]:
    """Turn the API's errors into those of the command line. Neither quotes a password."""
    try:
        yield
    except ValidationError as error:
        raise SipherdError(str(problem_from_validation_error(error))) from None
    except ApiProblem as problem:
        raise SipherdError(_FIELD_PREFIX.sub("", str(problem))) from None
    except ValueError as error:
        raise SipherdError(str(error)) from None
