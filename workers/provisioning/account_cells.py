"""The CSV cells that users and tenants have in common."""

from __future__ import annotations

import io
from collections.abc import Iterable, Mapping, Sequence
from typing import Any, Final

from pydantic import ValidationError

from proxy.errors import SipherdError
from proxy.features.auth.user_settings import InvalidSettings, SettingsSchema, SettingValues
from workers.provisioning.account_names import remove_spaces
from workers.provisioning.damaged_cells import check_name, check_setting, without_null
from workers.provisioning.problems import problem_from_validation_error
from workers.provisioning.settings_text import format_setting, load_settings_schema, parse_setting
from workers.provisioning.spreadsheet import TableReader, TableRow, write_csv
from workers.provisioning.store import BodyT, SettingsCheck
from workers.provisioning.table_files import TableFile
from workers.provisioning.table_header import build_layout
from workers.settings.sections import Config

_SETTING_PREFIX: Final = "settings."
_FLAG_BY_CELL: Final = {"1": True, "true": True, "yes": True, "0": False, "false": False, "no": False}


class AccountCells:
    """Reads the texts, flags and settings in the rows of a file. An empty cell keeps a flag, and removes the others."""

    def __init__(self, config: Config, text_columns: Sequence[str], flags: Sequence[str]) -> None:
        self._schema: SettingsSchema | None = None
        self.check_settings: SettingsCheck | None = None
        self.setting_columns: list[str] = []
        self._text_columns = text_columns
        self._flags = flags
        self._config = config

    def open_table(self, file: TableFile, columns: Sequence[str]) -> TableReader:
        """Return a reader of these columns and the settings. The policy is loaded only if the file has a setting."""
        plain_layout = build_layout(columns)

        def classify(cell: str) -> tuple[str, int] | None:
            if not cell.strip().lower().startswith(_SETTING_PREFIX[:-1]):
                return plain_layout.classify(cell)
            self._load_schema()
            return build_layout(self.setting_columns).classify(cell)

        if any(name.startswith(_SETTING_PREFIX) for name in file.columns):
            self._load_schema()
        return TableReader(file, plain_layout._replace(columns=(*columns, *self.setting_columns), classify=classify))

    def _load_schema(self) -> None:
        if self._schema is None and (schema := load_settings_schema(self._config)) is not None:
            self._schema, self.check_settings = schema, schema.check_changes
            self.setting_columns = [_SETTING_PREFIX + name for name in schema.field_names]

    def parse(self, record: TableRow) -> dict[str, Any]:
        """Return the fields of a row, or raise SipherdError."""
        cells = record.cells
        fields: dict[str, Any] = {x: without_null(cells[x]) for x in self._text_columns if x in cells}
        if "number" in fields:
            fields["number"] = remove_spaces(fields["number"], self._config)
        for column, cell in fields.items():
            (check_name if column == "number" else check_setting)(cell, column)
        for flag in self._flags:
            if flag in cells and (cell := without_null(cells[flag]).lower()):
                if cell not in _FLAG_BY_CELL:
                    raise SipherdError(f"{flag} must be 1, 0 or empty")
                fields[flag] = _FLAG_BY_CELL[cell]
        if settings := self._parse_settings(cells):
            fields["settings"] = settings
        return fields

    def _parse_settings(self, cells: Mapping[str, str]) -> SettingValues:
        values = {}
        for column in self.setting_columns:
            if self._schema is not None and column in cells:
                check_setting(cell := without_null(cells[column]), column)
                name = column.removeprefix(_SETTING_PREFIX)
                try:
                    values[name] = parse_setting(self._schema, name, cell)
                except InvalidSettings as error:
                    raise SipherdError(f"{_SETTING_PREFIX}{error}") from None
        return values


def validate_fields(model: type[BodyT], fields: Mapping[str, Any]) -> BodyT:
    """Return a row's fields as a request body, or raise SipherdError."""
    try:
        return model.model_validate(fields)
    except ValidationError as error:
        raise SipherdError(str(problem_from_validation_error(error))) from None


def format_settings(values: SettingValues) -> dict[str, str]:
    """Return the cells of stored settings, by column."""
    return {_SETTING_PREFIX + name: format_setting(value) for name, value in values.items()}


def order_columns(columns: set[str], order: Sequence[str]) -> list[str]:
    """Return the header of an export. The settings follow the columns in `order`."""
    return [each for each in order if each in columns] + sorted(columns.difference(order))


def format_table(rows: Sequence[Mapping[str, str]], required: Iterable[str], order: Sequence[str]) -> str:
    """Return rows as CSV, with the required columns and all that a row has."""
    header = order_columns(set(required).union(*rows), order)
    file = io.StringIO()
    write_csv(file, [header])
    write_csv(file, ([cells.get(column, "") for column in header] for cells in rows))
    return file.getvalue()
