"""Generator for the REST API reference, from the OpenAPI document."""

from __future__ import annotations

import json
from collections.abc import Iterator

from docgen.reference_markdown import code_list, page, paragraph, table
from workers.control.api.openapi import ERROR_DESCRIPTIONS, JsonObject, build_document
from workers.provisioning.resources import API_RESOURCES_BY_NAME

INTRODUCTION = """\
This page lists every operation and schema in the OpenAPI document of the REST API.
[Provisioning](../provisioning.md) explains how to enable the API and how to use it. Every operation
needs the header `Authorization: Bearer TOKEN`."""
CONSTRAINTS = {
    "minimum": "at least {:,.10g}",
    "maximum": "at most {:,.10g}",
    "minLength": "minimum length {:,}",
    "maxLength": "maximum length {:,}",
    "minItems": "{:,} or more items",
    "maxItems": "up to {:,} items",
    "maxProperties": "up to {:,} entries",
}


def render_rest_api() -> str:
    """Render docs/reference/rest-api.md."""
    document = build_document(API_RESOURCES_BY_NAME.values(), {})
    blocks = [INTRODUCTION, "## Operations"]
    for path, item in document["paths"].items():
        for method, operation in item.items():
            if method != "parameters":
                blocks.append(f"### `{method.upper()} {path}`")
                blocks += _operation(operation, item.get("parameters", []))
    blocks += ["## Error responses", "The body of an error response is a [Problem](#problem)."]
    blocks.append(table(("Status", "Meaning"), ((str(c), text) for c, text in ERROR_DESCRIPTIONS.items())))
    blocks.append("## Schemas")
    for name, schema in sorted(document["components"]["schemas"].items()):
        blocks += _schema(name, schema)
    return page("REST API reference", blocks)


def _operation(operation: JsonObject, path_parameters: list[JsonObject]) -> Iterator[str]:
    """Yield the blocks that describe one operation."""
    yield paragraph(
        f"{operation.get('description', operation['summary'] + '.')} The operation ID is `{operation['operationId']}`."
    )
    rows = (
        (f"`{each['name']}`", each["in"], _describe(each["schema"]), each["description"])
        for each in (*path_parameters, *operation.get("parameters", []))
    )
    yield table(("Parameter", "In", "Type", "Meaning"), rows)
    facts = []
    if "requestBody" in operation:
        facts.append(f"Request body: {_body(operation['requestBody'])}")
    errors = [status for status in operation["responses"] if int(status) in ERROR_DESCRIPTIONS]
    for status, response in operation["responses"].items():
        if status not in errors:
            body = f" Body: {_body(response)}" if "content" in response else ""
            facts.append(f"{status}: {response['description']}{body}")
    facts.append(f"[Errors](#error-responses): {', '.join(errors)}")
    yield "\n".join(paragraph(fact, "- ") for fact in facts)


def _body(message: JsonObject) -> str:
    (content,) = message["content"].values()
    return _describe(content["schema"])


def _schema(name: str, schema: JsonObject) -> Iterator[str]:
    """Yield the blocks that describe a named schema."""
    yield f"### {name}"
    yield paragraph(schema.get("description", ""))
    required = schema.get("required", [])
    rows = (
        (f"`{key}`", _describe(each), "yes" if key in required else "no", each.get("description", ""))
        for key, each in schema.get("properties", {}).items()
    )
    yield table(("Field", "Type", "Required", "Meaning"), rows)


def _describe(schema: JsonObject) -> str:
    """Describe a schema's type, limits and default."""
    notes = [text.format(schema[key]) for key, text in CONSTRAINTS.items() if key in schema]
    if schema.get("default") is not None:
        notes.append(f"default `{json.dumps(schema['default'])}`")
    return _type(schema) + (f" ({', '.join(notes)})" if notes else "")


def _type(schema: JsonObject) -> str:
    if "$ref" in schema:
        name = schema["$ref"].rpartition("/")[2]
        return f"[{name}](#{name.lower()})"
    if "anyOf" in schema:
        return " or ".join(map(_describe, schema["anyOf"]))
    if "enum" in schema:
        return f"one of {code_list(map(json.dumps, schema['enum']))}"
    if "items" in schema:
        return f"array of {_describe(schema['items'])}"
    values = [schema.get("additionalProperties"), *schema.get("patternProperties", {}).values()]
    if described := [_describe(each) for each in values if isinstance(each, dict)]:
        return f"object with values of type {' or '.join(described)}"
    kind = "file" if schema.get("format") == "binary" else schema.get("type", "any")
    return kind if isinstance(kind, str) else " or ".join(kind)
