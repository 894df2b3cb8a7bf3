"""The `sipherd user` commands."""

from __future__ import annotations

from collections.abc import Callable
from functools import partial
from typing import Any, Final, Self

from pydantic import TypeAdapter
from sqlalchemy import Connection

from proxy.errors import SipherdError
from proxy.features.auth.trunk_values import is_number_block, parse_fixed_contact, parse_source_address
from workers.provisioning.account_commands import AccountCommands, explaining_problems
from workers.provisioning.account_names import list_meanings, remove_spaces
from workers.provisioning.changes import WriteRequest
from workers.provisioning.erasure import describe_remains
from workers.provisioning.models import Alias, User, UserId
from workers.provisioning.public_numbers import find_number_owner
from workers.provisioning.store import ApiWriteOperation, ChangedRecords, RecordJson
from workers.provisioning.tenant_store import read_tenant
from workers.provisioning.trusted_overlap import find_trusted_overlap
from workers.provisioning.user_stores import AliasStore, UserStore
from workers.storage.aliases import aliases_of
from workers.storage.directory_rows import find_presented_number, settings_text
from workers.storage.subscribers import find_user, lock_user
from workers.storage.trunk_rows import TRUNK_COLUMNS
from workers.system.clocks import wall_ms

_ALIAS_LOOKUP_METHODS: Final = (b"lookup_number", b"alias_lookup", b"find_user")


class UserAccount(AccountCommands):
    """A user, named USER@DOMAIN."""

    store_class = UserStore
    body_model = User

    def load(self, by_number: bool = False) -> Self:
        """Read the user, or raise SipherdError if there is none. With `by_number`, any of its numbers will do."""
        self._record = self._read(lambda connection: self._find(connection, by_number))
        self.id = self._record["id"]
        return self

    def _find(self, connection: Connection, by_number: bool) -> RecordJson:
        users = UserStore(connection, self._config, ChangedRecords())
        if record := users.find(self.id):
            return record
        name, _, domain = self.id.rpartition("@")
        owner = find_number_owner(connection, list_meanings(name, self._config), domain)
        if owner and by_number and (record := users.get(owner)):
            return record
        others = [f"{name}@{domain}" for domain in self._config.node.domains if users.get(f"{name}@{domain}")]
        hint = f": it is a number of {owner}" if owner else "".join(f", but {x} does" for x in others[:1])
        raise SipherdError(f"user {self.id} does not exist{hint}")

    def describe(self) -> dict[str, Any]:
        """Return the user's record and numbers and, if the server is running, the phones and calls."""
        address = self._record["username"], self._record["domain"]
        aliases = self._read(lambda connection: aliases_of(connection, address))
        report = {"user": self.id, **{name: self._record[name] for name in ("suspended", "pbx", "algorithms")}}
        report |= {name: self._record[name] for name in ("display_name", "tenant_suspended") if self._record[name]}
        tenant = self._read(lambda connection: read_tenant(connection, address[1]))
        if (number := find_presented_number(address[0], self._record["number"], tenant)) not in ("", address[0]):
            report["presented_number"] = number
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
        # A call belongs to the account, whichever of its numbers was dialled.
        response = self._send(self._config, "dlg_find", {"about": self.id}) or {}
        report["calls"] = [
            {"from": call["from_uri"], "to": call["to_uri"], "since": call.get("datestart") or "ringing"}
            for call in {each["callid"]: each for each in response.get("result", {}).get("Dialogs", ())}.values()
        ]
        return report

    def _read_settings(self, connection: Connection) -> tuple[str, str]:
        row = find_user(connection, self._record["username"], self._record["domain"])
        if row is None:
            raise SipherdError(f"user {self.id} does not exist")
        return settings_text(row.get("settings")), read_tenant(connection, self._record["domain"]).settings

    def add(self, password: str | None, is_pbx: bool, is_forced: bool, **fields: str) -> None:
        """Create the user, with None as one without a password. An existing one must have this password already."""

        def check(changes: ChangedRecords) -> None:
            if any(edit.action == "change user" and "password" in edit.fields for edit in changes.edits):
                other = "a password" if password is None else "another password: use `sipherd user set-password`"
                raise SipherdError(f"{self.id} exists, and has {other}")

        values: dict[str, Any] = {"no_password": True} if password is None else {"password": password}
        values |= fields | ({"pbx": True} if is_pbx else {})
        has_changed = self._change(lambda _: self._build_put(force=is_forced, **values), check)
        (self.id,) = self._written_ids
        self._report.say(f"{self.id} is added." if has_changed else f"{self.id} exists already.")

    def remove(self, erases: bool) -> None:
        """Remove the user with its numbers and registrations, and optionally erase what is recorded about it."""
        self._delete(erases)
        if erases:
            remains = self._report.fields["remains"] = describe_remains(self._config, wall_ms())
            self._report.say("The history and the values in the change log are erased. What remains:")
            for sentence in remains:
                self._report.say(f"- {sentence}")

    def set_name(self, name: str) -> None:
        """Change the display name."""
        self._put(display_name=name)
        self._report.say(f"{self.id} has the name {name}." if name else f"{self.id} has no display name.")

    def set_number(self, number: str, is_forced: bool) -> None:
        """Choose the public number that the user presents, and add it as an alias."""
        self._put(number=number, force=is_forced)
        stored = self.load()._record["number"]
        self._report.say(f"{self.id} presents {stored}." if stored else f"{self.id} has no public number of its own.")

    def suspend(self, ends_calls: bool) -> None:
        """Block the user, and optionally end the calls."""
        has_calls = ends_calls and bool(self.describe().get("calls"))
        self._put(suspended=True, end_calls=ends_calls)
        self._report.fields["changed"] |= has_calls
        self._report.say(
            f"{self.id} is suspended" + (", and the calls are ended." if ends_calls else "; current calls continue.")
        )

    def resume(self) -> None:
        """End a suspension."""
        self._put(suspended=False)
        when = "" if self._record["contacts"] else " once a phone has registered"
        if self._record["tenant_suspended"]:
            self._report.say(f"{self.id} is resumed, but stays blocked while its tenant is suspended.")
        else:
            self._report.say(f"{self.id} can call again, and receives calls{when}.")

    def set_password(self, password: str) -> None:
        """Replace the credentials. If the password is another one, the user's phones must register again."""
        self._put(password=password)
        self._report.say(f"{self.id} has the new password.")

    def add_address(self, text: str) -> None:
        """Add a source address, unless another user has it."""
        with explaining_problems():
            address = parse_source_address(text)
        self._edit_list("addresses", lambda items: [*items, str(address)])
        if trusted := self._read(partial(find_trusted_overlap, self._config, address)):
            self._report.warn(
                f"{address.network} includes {trusted}, which gets withheld numbers, and which the policy may accept "
                "without authorize(). Remove it there, unless the customer is also your carrier"
            )
        self._report.say(f"{self.id} can call from {address}.")

    def remove_address(self, text: str) -> None:
        """Remove one of the user's source addresses."""
        with explaining_problems():
            address = text if text in self._record["addresses"] else str(parse_source_address(text))
        self._remove_from_list("addresses", address)

    def add_contact(self, text: str) -> None:
        """Add a fixed contact, as the last spare if the user has one already."""
        with explaining_problems():
            contact = parse_fixed_contact(text)
        self._edit_list("contacts", lambda items: [*items, contact])
        self._report.say(f"{self.id} is called at {', else at '.join(self.load()._record['contacts'])}.")

    def remove_contact(self, text: str) -> None:
        """Remove one of the user's fixed contacts."""
        with explaining_problems():
            contact = text if text in self._record["contacts"] else parse_fixed_contact(text)
        self._remove_from_list("contacts", contact)

    def _remove_from_list(self, column: str, item: str) -> None:
        has_changed = self._edit_list(column, lambda items: [each for each in items if each != item])
        others = "" if has_changed else "".join(f", but {each}" for each in self._record[column][:1])
        self._report.say(f"{self.id} {'no longer has' if has_changed else 'does not have'} {item}{others}.")

    def _edit_list(self, column: str, edit: Callable[[list[str]], list[str]]) -> bool:
        def build_request(connection: Connection) -> WriteRequest:
            lock_user(connection, self._record["username"], self._record["domain"])
            if (record := UserStore(connection, self._config, ChangedRecords()).get(self.id)) is None:
                raise SipherdError(f"user {self.id} does not exist")
            return self._build_put(**{column: edit(record[column])})

        return self._change(build_request)

    def add_number(self, number: str, is_forced: bool) -> None:
        """Add an alias, unless another user has it."""
        alias = self._parse_number(number)
        name = alias.rpartition("@")[0]
        if name.endswith("*") and name[:-1].removeprefix("+").isdigit() and not is_number_block(name):
            raise SipherdError(f"{name} is too short for a number block: give the country code and the area code")
        entry = ApiWriteOperation(alias, Alias.model_construct(None, user=self.id, force=is_forced))
        self._change(lambda _: WriteRequest(AliasStore, [entry]))
        (alias,) = self._written_ids
        script = self._config.routing.script
        texts = [path.read_bytes() for path in {script, *script.parent.glob("*.py")} if path.is_file()]
        if not self._config.service.country and not any(
            name in text for name in _ALIAS_LOOKUP_METHODS for text in texts
        ):
            self._report.warn(f"{script} ignores further numbers: call lookup_number() in place of lookup()")
        if is_number_block(name) and not self._record["pbx"]:
            self._report.warn(f"{self.id} is no PBX account, so it does not learn the extension: see `user add --pbx`")
        self._report.say(f"{self.id} has the number {alias}.")

    def remove_number(self, number: str) -> None:
        """Remove one of the user's aliases."""
        alias = self._parse_number(number)

        def build_request(connection: Connection) -> WriteRequest:
            record = AliasStore(connection, self._config, ChangedRecords()).get(alias)
            if record and record["user"] != self.id:
                raise SipherdError(f"{alias} is not a further number of {self.id}, but of {record['user']}")
            name = alias.rpartition("@")[0]
            numbers = aliases_of(connection, (self._record["username"], self._record["domain"]))
            if record is None and (others := ["@".join(each) for each in numbers if each[0] == name]):
                raise SipherdError(f"{self.id} does not have the number {alias}, but {others[0]}")
            return WriteRequest(AliasStore, (), [(alias, ())])

        has_changed = self._change(build_request)
        self._report.say(f"{self.id} {'no longer has' if has_changed else 'does not have'} the number {alias}.")

    def _parse_number(self, number: str) -> str:
        text = number if "@" in number else f"{number}@{self._record['domain']}"
        try:
            return AliasStore.normalize_record_id(
                TypeAdapter(UserId).validate_python(remove_spaces(text, self._config)), self._config
            )
        except ValueError:
            raise SipherdError(f"{number!r} is not a number: write it with + and the country code") from None
