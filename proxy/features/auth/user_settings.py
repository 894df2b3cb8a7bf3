"""A user's settings: a JSON object in the `subscriber` table, which a pydantic model of the policy validates.

Only the values that were set are stored, so a changed default applies to all other users. A value of null removes the
stored one. A tenant has such an object too, and its users inherit each setting that they do not have themselves.
"""

from __future__ import annotations

import re
from collections.abc import Mapping
from functools import cached_property, lru_cache
from typing import Any, Final, NamedTuple

import orjson
from pydantic import BaseModel, ValidationError

from proxy.limits.bounds import MAX_USER_SETTINGS_BYTES
from proxy.numbers.home import Home
from proxy.numbers.written import normalize_number

SETTINGS_MODEL_LIST_GLOBAL_NAME: Final = "__sipherd_user_settings__"  # in the namespace of a policy's module
# Checked changes have this key, followed by the name, for each value that must not be logged. Its own value is null, so
# it is never stored, not even by a storage process of release 1.4.
SECRET_MARK: Final = "secret:"
_ALL_FIELDS: Final = "settings"  # in place of a field's name, for a problem that is not due to one field
_MAX_SHARED_SETTINGS: Final = 1_024  # tenants whose users without settings of their own share one instance
_INHERITED_MARK: Final = " (set for the tenant)"
_PHONE_NUMBER_FORMAT: Final = "phone-number"  # in the `json_schema_extra` of a field with such numbers
_NATIONAL_NUMBER: Final = re.compile(r"(?:[-. ()/]*[0-9]){7,}")

SettingValues = dict[str, Any]  # JSON values by field name


class SettingProblem(NamedTuple):
    """The reason why a value is invalid. `path` starts with the field's name, and is empty if no one field is wrong."""

    path: tuple[str | int, ...]
    reason: str
    is_wrong_type: bool = False

    def __str__(self) -> str:
        return f"{'.'.join(map(str, self.path)) or _ALL_FIELDS}: {self.reason}"


class InvalidSettings(ValueError):
    """Raised for a change of settings that the policy's model rejects."""

    def __init__(self, problems: list[SettingProblem]) -> None:
        super().__init__("; ".join(map(str, problems)))
        self.problems = problems
        self.is_wrong_type = all(problem.is_wrong_type for problem in problems)


class LoadedSettings(NamedTuple):
    """Stored settings as an instance of the model, the stored values that it contains, and why others were ignored."""

    settings: BaseModel
    valid_values: SettingValues
    problems: list[SettingProblem]
    inherited_values: SettingValues  # those of the tenant that are in effect

    def get_origin(self, name: str) -> str:
        """Return whose value a setting has: "user", "tenant" or "default"."""
        return "user" if name in self.valid_values else "tenant" if name in self.inherited_values else "default"


def decode_settings(stored: str | None) -> SettingValues:
    """Return the values in the column `settings`; none if it does not hold a JSON object."""
    try:
        values = orjson.loads(stored or "{}")
    except orjson.JSONDecodeError:
        return {}
    return values if isinstance(values, dict) else {}


def merge_settings(stored: str | None, changes: Mapping[str, Any]) -> str | None:
    """Return the new value of the column `settings`, which is None if empty. Raise InvalidSettings if too long."""
    values = {name: value for name, value in (decode_settings(stored) | dict(changes)).items() if value is not None}
    encoded = _encode(values)
    if len(encoded) > MAX_USER_SETTINGS_BYTES:
        raise InvalidSettings([SettingProblem((), f"together they exceed {MAX_USER_SETTINGS_BYTES} bytes of JSON")])
    return encoded.decode() if values else None


def _encode(values: Mapping[str, Any]) -> bytes:
    try:
        return orjson.dumps(values, option=orjson.OPT_SORT_KEYS)
    except orjson.JSONEncodeError as error:
        if len(values) > 1:  # find the field
            for name, value in values.items():
                _encode({name: value})
        raise InvalidSettings([SettingProblem(tuple(values), f"cannot be stored as JSON: {error}")]) from None


def _is_immutable(settings: BaseModel) -> bool:
    """Return True for a frozen model without private attributes whose values are hashable, unlike lists."""
    try:
        hash(settings)
    except TypeError:
        return False
    return bool(settings.model_config.get("frozen")) and not settings.__private_attributes__


def _read_number(value: Any, home: Home) -> Any:
    """Return a number in national format as E.164, and anything else unchanged."""
    if not (isinstance(value, str) and _NATIONAL_NUMBER.fullmatch(value)):
        return value
    if number := normalize_number(value, home):
        return number
    raise ValueError(f"{value} is no number in {home.country}: write it with its area code, or with a +")


def _has_write_only_part(schema: Mapping[str, Any], definitions: Mapping[str, Any]) -> bool:
    """Return True if a JSON Schema, or a definition to which it refers, has `writeOnly`, as that of SecretStr does."""
    text = orjson.dumps(schema, default=str).decode()
    referred = [name for name in definitions if f'"#/$defs/{name}"' in text]
    others = {name: each for name, each in definitions.items() if name not in referred}
    return '"writeOnly":true' in text or any(_has_write_only_part(definitions[name], others) for name in referred)


class SettingsSchema:
    """The model that a policy has declared with `@sipherd.user_settings`. Raises TypeError if it is unsuitable."""

    def __init__(self, model: type[BaseModel]) -> None:
        if not (isinstance(model, type) and issubclass(model, BaseModel)):
            raise TypeError("@sipherd.user_settings must decorate a subclass of pydantic.BaseModel")
        for name, field in model.model_fields.items():
            if field.is_required():
                raise TypeError(f"the setting {name} needs a default, because users start without settings")
            if field.validation_alias not in (None, name):
                raise TypeError(f"the setting {name} must not have an alias")
        self.model = model
        self.field_names = model.model_fields.keys()
        self._number_fields = {
            name
            for name, field in model.model_fields.items()
            if isinstance(extra := field.json_schema_extra, dict) and extra.get("format") == _PHONE_NUMBER_FORMAT
        }
        defaults = model.model_validate_json(b"{}")  # the defaults are the last resort, so they must be valid
        has_factories = any(each.default_factory for each in model.model_fields.values())
        self._is_shareable = _is_immutable(defaults) and not has_factories
        self._parse_inherited = lru_cache(_MAX_SHARED_SETTINGS)(self._parse_if_immutable)
        self._validate_json = model.__pydantic_validator__.validate_json

    def load_if_valid(self, stored: str, inherited: str = "") -> BaseModel | None:
        """Parse stored settings faster than `load`, or return None if that may find a problem."""
        shared = self._parse_inherited(inherited) if self._is_shareable and not stored else None
        return self._parse(stored, inherited) if shared is None else shared

    def _parse_if_immutable(self, inherited: str) -> BaseModel | None:
        settings = self._parse("", inherited)
        return settings if settings is not None and _is_immutable(settings) else None

    def _parse(self, stored: str, inherited: str) -> BaseModel | None:
        try:
            if inherited:
                stored = orjson.dumps(orjson.loads(inherited) | orjson.loads(stored)).decode() if stored else inherited
            if stored and not orjson.loads(stored).keys() <= self.field_names:
                return None
            settings: BaseModel = self._validate_json(stored or "{}")
        except Exception:  # noqa: BLE001 - a policy's validator may raise anything
            return None
        return settings

    def load(self, stored: str | None, inherited: str = "") -> LoadedSettings:
        """Parse stored settings on top of the tenant's. A value that the model rejects is ignored: this never fails."""
        values, problems = self._decode_known(stored, "")
        base, inherited_problems = self._decode_known(inherited, _INHERITED_MARK)
        problems += inherited_problems
        while True:
            try:
                settings = self._validate(base | values)
            except InvalidSettings as error:
                if not (values or base):
                    raise
                found = self._assign_to_fields(error.problems, values | base | values)
                problems += [x if x.path[0] in values else x._replace(reason=x.reason + _INHERITED_MARK) for x in found]
                for name in {str(problem.path[0]) for problem in found}:
                    del (values if name in values else base)[name]
            else:
                return LoadedSettings(settings, values, problems, {x: base[x] for x in base if x not in values})

    def _decode_known(self, stored: str | None, mark: str) -> tuple[SettingValues, list[SettingProblem]]:
        values = decode_settings(stored)
        unknown = [name for name in values if name not in self.field_names]
        problems = [SettingProblem((name,), f"is not a known setting{mark}") for name in unknown]
        if not values and (stored or "").strip() not in ("", "{}"):
            problems.append(SettingProblem((), f"the stored text is not a JSON object{mark}"))
        return {name: value for name, value in values.items() if name in self.field_names}, problems

    def check_changes(
        self, stored: str | None, changes: Mapping[str, Any], inherited: str = "", own_number: str = ""
    ) -> SettingValues:
        """Return changes as they are to be stored, with phone numbers read in the country of the account's number.

        Secrets get a `SECRET_MARK`. Raise InvalidSettings unless the changes are valid together with the user's other
        valid values.
        """
        changes = {name: self._read_numbers(name, value, own_number) for name, value in changes.items()}
        removable = self.field_names | {name for name in decode_settings(stored) if changes.get(name) is None}
        if unknown := [self._describe_unknown(name) for name in changes if name not in removable]:
            raise InvalidSettings(unknown)
        merge_settings(stored, changes)
        values = self.load(stored, inherited).valid_values | dict(changes)
        base = self.load(inherited).valid_values if inherited else {}
        values = base | {name: value for name, value in values.items() if value is not None}
        try:
            self._validate(values)
        except InvalidSettings as error:
            if all(problem.path for problem in error.problems):
                raise
            raise InvalidSettings(self._assign_to_fields(error.problems, {**changes, **values})) from None
        return changes | {SECRET_MARK + name: None for name in changes if name not in self.public_names}

    @cached_property
    def public_names(self) -> set[str]:
        """The settings that contain no secret: no SecretStr, and nothing with `writeOnly` or `repr=False`."""
        try:
            schema = self.model.model_json_schema()
        except Exception:  # noqa: BLE001 - a policy's type may have no JSON Schema, and may then be a secret
            return set()
        definitions = schema.get("$defs", {})
        return {
            name
            for name, field in schema.get("properties", {}).items()
            if self.model.model_fields[name].repr and not _has_write_only_part(field, definitions)
        }

    def _read_numbers(self, name: str, value: Any, own_number: str) -> Any:
        if name not in self._number_fields or not (home := Home().of(own_number)).country:
            return value
        try:
            return [_read_number(x, home) for x in value] if isinstance(value, list) else _read_number(value, home)
        except ValueError as error:
            raise InvalidSettings([SettingProblem((name,), str(error))]) from None

    def check_value(self, name: str, value: Any) -> Any:
        """Return one value as it should be stored, or raise InvalidSettings. Rules across fields are not checked."""
        if name not in self.field_names:
            raise InvalidSettings([self._describe_unknown(name)])
        try:
            parsed = getattr(self._validate({name: value}), name)
        except InvalidSettings as error:
            problems = [problem for problem in error.problems if problem.path[:1] == (name,)]
            if any(each.is_wrong_type or name not in self._number_fields for each in problems):  # it lacks the country
                raise InvalidSettings(problems) from None
            return value
        is_respelled = (type(value), type(parsed)) in ((str, bool), (float, int))  # "TRUE" or 12.0 from a spreadsheet
        return parsed if is_respelled else value

    def read_default(self, name: str) -> Any:
        """Return the default of a setting as a JSON value."""
        return self._validate({}).model_dump(mode="json", include={name}).get(name)

    def _describe_unknown(self, name: str) -> SettingProblem:
        return SettingProblem(
            (name,), f"is not a known setting; the policy has {', '.join(self.field_names) or 'none'}"
        )

    def _validate(self, values: SettingValues) -> BaseModel:
        try:
            return self.model.model_validate_json(_encode(values))
        except ValidationError as error:
            details = error.errors(include_input=False)  # a value may be a PIN
            problems = [
                SettingProblem(item["loc"], item["msg"].removeprefix("Value error, "), item["type"].endswith("_type"))
                for item in details
            ]
            raise InvalidSettings(problems) from None
        except InvalidSettings:
            raise
        except Exception as error:  # noqa: BLE001 - a policy's validator may raise anything, such as KeyError
            raise InvalidSettings([SettingProblem((), repr(error))]) from None

    def _assign_to_fields(self, problems: list[SettingProblem], values: SettingValues) -> list[SettingProblem]:
        """Return problems that each name one of `values`. pydantic names none for a validator of the whole model."""
        if named := [problem for problem in problems if problem.path and problem.path[0] in values]:
            return named
        values = {name: value for name, value in values.items() if value is not None}
        for suspect in values:
            if self._is_valid({name: value for name, value in values.items() if name != suspect}):
                return [SettingProblem((suspect,), problems[0].reason)]
        suspects = [name for name, value in values.items() if not self._is_valid({name: value})]
        return [SettingProblem((name,), problems[0].reason) for name in suspects or values]

    def _is_valid(self, values: SettingValues) -> bool:
        try:
            self._validate(values)
        except InvalidSettings:
            return False
        return True
