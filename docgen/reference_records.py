"""Generators for the tables of CDR fields and webhook events."""

from __future__ import annotations

import ast
from collections.abc import Iterable
from itertools import pairwise
from pathlib import Path

from proxy.dialog.billing import cdr_fields
from workers.settings.webhook import EVENT_DESCRIPTIONS

JSON_TYPES = {"bool": "boolean", "str": "string", "int": "number", "float": "number", "list": "list", "dict": "object"}


def render_cdr_fields() -> str:
    """Render the CDR fields from the annotations and docstrings of `CallDetailRecord`."""
    record = ast.parse(Path(cdr_fields.__file__).read_text()).body[-1]
    assert isinstance(record, ast.ClassDef)
    required: list[tuple[str, ...]] = []
    optional: list[tuple[str, ...]] = []
    for field, docstring in pairwise(record.body):
        if isinstance(field, ast.AnnAssign) and isinstance(docstring, ast.Expr):
            annotation = ast.unparse(field.annotation)
            kind = annotation.removeprefix("NotRequired[")
            json_type = next(name for start, name in JSON_TYPES.items() if kind.startswith(start))
            text = " ".join(ast.literal_eval(docstring.value).split()).removesuffix(".")
            rows = required if kind == annotation else optional
            rows.append((f"`{ast.unparse(field.target)}`", json_type, text))
    header = ("Field", "Type", "Value")
    note = "These fields are present only if they apply:"
    return f"{_table(header, required)}\n\n{note}\n\n{_table(header, optional)}\n"


def render_webhook_events() -> str:
    """Render the table of webhook events."""
    rows = [(f"`{name}`", *texts) for name, texts in EVENT_DESCRIPTIONS.items()]
    return _table(("`type`", "Sent when", "Fields in `data`"), rows) + "\n"


def _table(header: tuple[str, ...], rows: Iterable[tuple[str, ...]]) -> str:
    """Return a table of cells that are Markdown already."""
    return "\n".join(f"| {' | '.join(row)} |" for row in (header, ("---",) * len(header), *rows))
