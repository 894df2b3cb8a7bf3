"""A user's or a tenant's settings with their origins."""

from __future__ import annotations

from typing import Any, Literal

import orjson

from proxy.features.auth.user_settings import LoadedSettings, SettingsSchema
from workers.control.operations.context import OperationContext
from workers.control.operations.results import Result
from workers.provisioning.store import RecordJson


class Setting(Result):
    """A setting in effect. A secret has no values."""

    name: str
    value: Any
    origin: Literal["user", "tenant", "default"]
    fallback: Any
    """The value without the account's own."""


def load_settings(schema: SettingsSchema, own: RecordJson, inherited: RecordJson) -> LoadedSettings:
    """Return the settings that a policy gets for a user's own values on top of the tenant's."""
    return schema.load(orjson.dumps(own).decode(), orjson.dumps(inherited).decode() if inherited else "")


def describe_settings(context: OperationContext, tenant: RecordJson, own: RecordJson | None = None) -> list[Setting]:
    """Return each setting of a user with these stored values, or without `own` those that a tenant's users inherit."""
    if (schema := context.resources.settings_schema) is None:
        return []
    loaded = load_settings(schema, own or {}, tenant)
    values = loaded.settings.model_dump(mode="json", include=schema.public_names)
    fallback = load_settings(schema, {}, {} if own is None else tenant).settings
    fallbacks = fallback.model_dump(mode="json", include=schema.public_names)
    return [
        Setting.model_validate(
            {
                "name": name,
                "value": values.get(name),
                "origin": loaded.get_origin(name),
                "fallback": fallbacks.get(name),
            }
        )
        for name in schema.field_names
    ]
