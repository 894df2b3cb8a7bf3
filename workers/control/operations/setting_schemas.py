"""The JSON Schema of the users' settings, and its annotations that docs/subscriber-features.md describes."""

from __future__ import annotations

from typing import Any, Final

from pydantic.json_schema import GenerateJsonSchema

from proxy.features.auth.user_settings import SettingsSchema

GROUP: Final = "x-group"
SELF_SERVICE: Final = "x-self-service"
ONLY_FOR: Final = "x-only-for"

JsonSchema = dict[str, Any]


class _LenientGenerator(GenerateJsonSchema):
    """Accepts any value for a type that has no JSON Schema, because the policy's model still validates it."""

    def handle_invalid_for_json_schema(self, _schema: Any, _error_info: str) -> JsonSchema:
        return {}


def build_field_schemas(settings: SettingsSchema | None) -> dict[str, JsonSchema]:
    """Return the schema of each setting, in the model's order and without references. A secret has `writeOnly`."""
    if settings is None:
        return {}
    document = settings.model.model_json_schema(schema_generator=_LenientGenerator)
    definitions = document.get("$defs", {})
    return {
        name: _inline(field, definitions) | ({} if name in settings.public_names else {"writeOnly": True})
        for name, field in document.get("properties", {}).items()
    }


def _inline(node: Any, definitions: dict[str, JsonSchema]) -> Any:
    """Replace each reference by its definition. One that refers to itself accepts any value."""
    if isinstance(node, list):
        return [_inline(each, definitions) for each in node]
    if not isinstance(node, dict):
        return node
    result = {key: _inline(value, definitions) for key, value in node.items() if key != "$ref"}
    name = str(node.get("$ref", "")).rpartition("/")[2]
    if name not in definitions:
        return result
    target = _inline(definitions[name], {key: each for key, each in definitions.items() if key != name})
    return {key: value for key, value in target.items() if key != "title"} | result
