"""Builds a form's controls from a JSON Schema, and reads the changed settings from the submitted form."""

from __future__ import annotations

from collections.abc import Iterable
from http import HTTPStatus
from typing import Any, Final, Literal, NamedTuple

import orjson

from proxy.features.auth.user_settings import InvalidSettings
from workers.control.console.rendering import format_value
from workers.control.console.visit import Form
from workers.control.operations import access
from workers.control.operations.context import OperationContext
from workers.control.operations.setting_schemas import GROUP, ONLY_FOR, SELF_SERVICE, JsonSchema
from workers.control.operations.settings import Setting
from workers.provisioning.problems import ApiProblem
from workers.provisioning.settings_text import format_setting, parse_setting

_DEFAULT_GROUP: Final = "Other settings"
_PREFIX: Final = "settings."  # of a control's name, as in the fields of an ApiProblem

Widget = Literal["checkbox", "choices", "select", "number", "password", "text"]
Level = Literal["user", "tenant"]


class Control(NamedTuple):
    """An input element, or a set of check boxes."""

    name: str
    title: str
    description: str
    widget: Widget
    options: list[str]
    values: list[str]  # as a browser would submit them


class SettingControl(NamedTuple):
    """A control with the origin of its value."""

    control: Control
    setting: Setting
    is_own: bool
    is_editable: bool

    @property
    def summary(self) -> str:
        """The value in words."""
        return "set" if self.control.widget == "password" else format_value(self.setting.value)

    @property
    def shown(self) -> str:
        """What the form shows at first. It comes back with the form, so that only the edited values are written."""
        return orjson.dumps(self.control.values).decode()


def build_control(name: str, field: JsonSchema, value: Any) -> Control:
    """Return the control for a value with this schema."""
    widget, options = _choose_widget(field)
    title = str(field.get("title") or name.rpartition(".")[2].replace("_", " ").capitalize())
    return Control(name, title, field.get("description", ""), widget, options, _format_values(widget, value))


def group_settings(
    context: OperationContext, settings: Iterable[Setting], level: Level
) -> dict[str, list[SettingControl]]:
    """Return the controls for a user's or a tenant's settings, by the title of their group."""
    groups: dict[str, list[SettingControl]] = {}
    for setting in settings:
        field, is_own = context.resources.setting_fields.get(setting.name, {}), setting.origin == level
        if is_own or field.get(ONLY_FOR, level) == level:
            operator = context.operator
            is_editable = operator.may_change_customers if field.get(SELF_SERVICE) else access.may_sell(operator)
            control = build_control(_PREFIX + setting.name, field, setting.value)
            groups.setdefault(field.get(GROUP, _DEFAULT_GROUP), []).append(
                SettingControl(control, setting, is_own, is_editable)
            )
    return groups


def read_changed_settings(context: OperationContext, settings: Iterable[Setting], form: Form) -> dict[str, Any]:
    """Return the settings that the operator has edited or reset. None removes the account's own value."""
    changes: dict[str, Any] = {}
    errors = []
    for setting in settings:
        name, field = _PREFIX + setting.name, context.resources.setting_fields.get(setting.name, {})
        widget, _ = _choose_widget(field)
        values = [text for text in map(str.strip, form.read_all(name)) if text]
        if f"reset.{name}" in form:
            changes[setting.name] = None
        elif f"shown.{name}" in form and form[f"shown.{name}"] != orjson.dumps(values).decode():
            try:
                value = _parse(context, setting.name, field, widget, values)
            except InvalidSettings as error:
                errors += [(("settings", setting.name), problem.reason) for problem in error.problems]
            else:
                changes[setting.name] = None if value == setting.fallback else value
    if errors:
        raise ApiProblem(HTTPStatus.UNPROCESSABLE_ENTITY, errors=errors)
    return changes


def _choose_widget(field: JsonSchema) -> tuple[Widget, list[str]]:
    variants = [each for each in field.get("anyOf", [field]) if each.get("type") != "null"]
    schema, is_optional = variants[0] if len(variants) == 1 else {}, len(variants) < len(field.get("anyOf", ()))
    choices = schema.get("items", {}).get("enum") if isinstance(schema.get("items"), dict) else None
    if field.get("writeOnly"):
        return "password", []
    if schema.get("type") == "boolean":
        return ("select", ["", "true", "false"]) if is_optional else ("checkbox", [])
    if choices and all(isinstance(each, str) for each in choices):
        return "choices", choices
    if "enum" in schema:
        return "select", [*dict.fromkeys([""] * is_optional + [*map(_format_text, schema["enum"])])]
    return "number" if schema.get("type") in ("integer", "number") else "text", []


def _format_values(widget: Widget, value: Any) -> list[str]:
    if widget == "checkbox":
        return ["on"] if value else []
    if widget == "choices":
        return [*(value or ())]
    return [text] if widget != "password" and (text := _format_text(value)) else []


def _format_text(value: Any) -> str:
    if value in (None, "", [], {}):
        return ""
    if isinstance(value, str):
        return value.strip()
    is_plain_list = isinstance(value, list) and all(isinstance(x, str) and x and "," not in x for x in value)
    return ", ".join(value) if is_plain_list else format_setting(value)


def _parse(context: OperationContext, name: str, field: JsonSchema, widget: Widget, values: list[str]) -> Any:
    """Return the value that a control stands for. An empty one overrides an inherited text or list."""
    if widget in ("checkbox", "choices"):
        return bool(values) if widget == "checkbox" else values
    if not values:
        return {"string": "", "array": [], "object": {}}.get(field.get("type", ""))
    schema = context.resources.settings_schema
    assert schema is not None
    return values[-1] if field.get("type") == "string" else parse_setting(schema, name, values[-1])
