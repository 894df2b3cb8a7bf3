"""`sipherd db import-routes`: replaces the rules of one routing group by those in a table."""

from __future__ import annotations

import re
from collections import Counter, defaultdict
from collections.abc import Sequence
from heapq import nsmallest
from typing import Any, Final

from pydantic import ValidationError
from sqlalchemy import select

from proxy.errors import SipherdError
from workers.provisioning.changes import recording_edits
from workers.provisioning.csv_import import parse_rows
from workers.provisioning.damaged_cells import check_name, is_reformatted_number, without_null
from workers.provisioning.edits import Edit, encode_values
from workers.provisioning.models import EMPTY_ROUTE_PREFIX_IN_URL, MAX_RULES_PER_ROUTE, Route, Rule
from workers.provisioning.problems import ApiProblem, problem_from_validation_error
from workers.provisioning.spreadsheet import TableReader, TableRow
from workers.provisioning.store import ApiWriteOperation, ChangedRecords
from workers.provisioning.table_files import TableFile
from workers.provisioning.table_header import build_layout
from workers.provisioning.table_stores import RouteStore
from workers.settings.sections import Config
from workers.storage.gateway_rows import parse_prefix_column
from workers.storage.setup import open_database, report_database_errors
from workers.system.progress import report_progress

_RULE_COLUMNS: Final = tuple(Rule.model_fields)
_SYNONYMS: Final = {"gwlist": "gateways", "gateway": "gateways", "carriers": "gateways", "code": "prefix"}
_LIST_SEPARATOR: Final = re.compile(r"[,;\s]+")
_WORD_OR_RANGE: Final = re.compile(r"[A-Za-z]|[0-9]\s*[-\u2013]\s*[0-9]")  # such as NaN or 4915-4917
_PREFIX_SEPARATOR: Final = re.compile(r"\s*[,;/|]\s*|\s+")
_LONG_PREFIX: Final = re.compile(r"\+?[0-9]{4,61}")  # more than a country code, so it begins no prefix with spaces
_COMMA_LIST: Final = re.compile(r"\+?[0-9]{1,61}(?:(?:, |; ?)\+?[0-9]{1,61})+")
_WHOLE_NUMBER: Final = re.compile(r"[+-]?[0-9]{1,9}")
_MAX_PREFIX_CHARS: Final = 62
_MAX_GROUP: Final = 999_999_999
_ROUTES_PER_STEP: Final = 2_000
_MAX_LOGGED_ROUTES: Final = 1_000  # the change log only counts the other changes of an import


class RouteImport:
    """Validated routes. The constructor raises SipherdError with the numbers of the invalid lines."""

    def __init__(self, file: TableFile, config: Config, group: int) -> None:
        if not 0 <= group <= _MAX_GROUP:
            raise SipherdError(f"--group must be between 0 and {_MAX_GROUP}")
        self._config, self._group = config, group
        self._rules_by_prefix: dict[str, list[Rule]] = defaultdict(list)
        self._lines_by_prefix: dict[str, list[int]] = defaultdict(list)
        self._rule_by_cells: dict[tuple[str, ...], Rule] = {}  # most rows differ only in the prefix
        sheet = self._sheet = TableReader(file, build_layout(("prefix", *_RULE_COLUMNS), _SYNONYMS))
        self.warnings = sheet.warnings
        if "gateways" not in sheet.columns:
            raise SipherdError("the header has no column gateways")
        parse_rows(sheet, self._parse_row)
        if not self._rules_by_prefix:
            raise SipherdError("the file has a header but no routes, and would remove all routes of the group")

    def write_to_database(self, url: str, changes: ChangedRecords, is_dry_run: bool = False) -> Counter[str]:
        """Replace the group's routes in one transaction, and count the added, changed, unchanged and removed ones."""
        entries = [
            ApiWriteOperation(f"{self._group}/{prefix}", Route.model_construct(rules=rules), (prefix,))
            for prefix, rules in self._rules_by_prefix.items()
        ]
        try:
            with open_database(url) as engine, report_database_errors(engine), engine.begin() as connection:
                with recording_edits(connection, changes):
                    counts = self._replace_routes(RouteStore(connection, self._config, changes), entries)
                changes.table = RouteStore.table_name
                if is_dry_run:
                    connection.rollback()
                return counts
        except ApiProblem as problem:
            raise SipherdError(self._describe(problem)) from None

    def _replace_routes(self, store: RouteStore, entries: Sequence[ApiWriteOperation[Route]]) -> Counter[str]:
        stored_ids = store.list_ids_in_group(self._group)
        removed = stored_ids - {entry.id for entry in entries}
        edits = store.changed_records.edits
        for record_id in nsmallest(_MAX_LOGGED_ROUTES, removed):
            store.note_edit(record_id, None)
        store.delete_routes(removed)
        counts = Counter(added=0, changed=0, unchanged=0, removed=len(removed))
        store.changed_records.record_ids.update(removed)
        # Work in steps, because the database ends a transaction that is idle for some seconds.
        for start in range(0, len(entries), _ROUTES_PER_STEP):
            step = entries[start : start + _ROUTES_PER_STEP]
            different = [entry for entry in step if not store.has_same_rows(entry)]
            changed = [entry.id for entry in different if entry.id in stored_ids]
            for entry in different[: _MAX_LOGGED_ROUTES - len(edits)]:
                store.note_edit(entry.id, entry)
            store.delete_routes(changed)  # an UPDATE would cost a round trip for each row
            store.write_rows(different)
            store.connection.execute(select(1))
            counts.update(
                added=len(different) - len(changed), changed=len(changed), unchanged=len(step) - len(different)
            )
            store.changed_records.record_ids.update(entry.id for entry in different)
            report_progress("writing route", start + len(step), len(entries))
        if edits:
            values = encode_values({outcome: (None, count) for outcome, count in counts.items()})
            edits.add(Edit("import routes", str(self._group), store.kind, values=values))
        return counts

    def _describe(self, problem: ApiProblem) -> str:
        """Return a problem of the store, whose field is like 49.rules[1].gateways, with its line number."""
        for field, reason in problem.errors:
            if place := re.match(r"(.+?)(?:\.rules\[([0-9]+)\]|\.\w+$)", field):
                return f"line {self._lines_by_prefix[place[1]][int(place[2] or 0)]}: {reason}"
        return str(problem)

    def _parse_row(self, row: TableRow) -> None:
        is_comment = row.is_commented_out and not re.fullmatch(r"#[0-9*#]+", row.cells["prefix"].strip())
        if is_comment or self._sheet.is_total(row):
            self.warnings.append(f"line {row.line_number} is skipped as a total or a comment")
            return
        if row.has_extra_cells:
            raise SipherdError("more cells than the header; quote the list of gateways, or separate it by spaces")
        prefixes = _parse_prefixes(without_null(row.cells["prefix"]))
        cells = tuple(without_null(row.cells.get(name, "")) for name in _RULE_COLUMNS)
        rule = self._rule_by_cells.get(cells) or self._rule_by_cells.setdefault(cells, _parse_rule(cells))
        for prefix in prefixes:
            self._add_rule(prefix, rule, row)

    def _add_rule(self, prefix: str, rule: Rule, row: TableRow) -> None:
        for earlier, line in zip(self._rules_by_prefix[prefix], self._lines_by_prefix[prefix], strict=True):
            if (earlier.priority, earlier.timerec) == (rule.priority, rule.timerec):
                if earlier == rule.model_copy(update={"description": earlier.description}):
                    return
                raise SipherdError(f"line {line} has the same prefix and priority: list all gateways in one line")
        if len(self._rules_by_prefix[prefix]) == MAX_RULES_PER_ROUTE:
            raise SipherdError(f"a prefix may have at most {MAX_RULES_PER_ROUTE} rules")
        self._rules_by_prefix[prefix].append(rule)
        self._lines_by_prefix[prefix].append(row.line_number)


def _parse_prefixes(cell: str) -> list[str]:
    """Return the prefixes in a cell. They keep their + or 00, because a rule matches the Request-URI as it is."""
    items = [item.strip() for item in _PREFIX_SEPARATOR.split(cell)]
    if len(items) == 1 or is_reformatted_number(cell):
        return [_parse_prefix(cell)]
    if all(map(_LONG_PREFIX.fullmatch, items)) or _COMMA_LIST.fullmatch(cell):
        return items
    if cell.startswith("+") and cell.replace(" ", "")[1:].isdecimal():  # such as +41 7
        return [_parse_prefix(cell)]
    raise SipherdError(f"prefix {cell!r} is ambiguous: write its digits only, and each in its own line")


def _parse_prefix(cell: str) -> str:
    """Return a prefix as it is stored, or "-" for the default route."""
    if cell == EMPTY_ROUTE_PREFIX_IN_URL or (cell.isascii() and cell.isdecimal() and len(cell) <= _MAX_PREFIX_CHARS):
        return cell
    if not cell:
        raise SipherdError('the prefix is empty: write "-" for the default route')
    check_name(cell.replace(" ", ""), "prefix")
    try:
        prefix = parse_prefix_column({"prefix": cell}, "prefix")
    except ValueError as error:
        raise SipherdError(str(error)) from None
    if not prefix or len(prefix) > _MAX_PREFIX_CHARS or _WORD_OR_RANGE.search(cell):
        raise SipherdError(f"prefix {cell!r} is not one number prefix: write its digits only, and each in its own line")
    return prefix


def _parse_rule(cells: tuple[str, ...]) -> Rule:
    fields: dict[str, Any] = {name: cell for name, cell in zip(_RULE_COLUMNS, cells, strict=True) if cell}
    items = [item.partition("=") for item in _LIST_SEPARATOR.split(fields.get("gateways", "")) if item]
    fields["gateways"] = [{"name": name, "weight": _as_number(weight) if sign else 1} for name, sign, weight in items]
    fields["priority"] = _as_number(fields.get("priority", "0").removesuffix(".0"))
    fields["order"] = fields.get("order", "listed").lower()
    try:
        return Rule.model_validate(fields)
    except ValidationError as error:
        raise SipherdError(str(problem_from_validation_error(error))) from None


def _as_number(text: str) -> int | str:
    """Return an integer, or the text itself, which the model then rejects with the field's name."""
    return int(text) if _WHOLE_NUMBER.fullmatch(text) else text
