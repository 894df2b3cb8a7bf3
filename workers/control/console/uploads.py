"""The form of an import: its further options, its preview, and errors that name those options as the form does."""

from __future__ import annotations

import re
from collections.abc import Callable
from functools import cache
from typing import Final, TypeVar

from pydantic import ValidationError

from workers.control.console.schema_forms import Control, build_control
from workers.control.console.visit import Done, View, Visit
from workers.control.operations.imports import ImportReport, TableOptions
from workers.provisioning.problems import ApiProblem, problem_from_validation_error

_OPTION: Final = re.compile(r"(?:(pass|use|with|in) )?--([a-z-]+)")
_SCOPES: Final = ("partial", "complete")

OptionsT = TypeVar("OptionsT", bound=TableOptions)


@cache
def list_option_controls(model: type[TableOptions]) -> list[Control]:
    """Return the controls of an import's options."""
    fields = model.model_json_schema()["properties"]
    return [
        build_control(name, field | {"title": _name_option(name)}, field["default"])
        for name, field in fields.items()
        if name != "dry_run"
    ]


def run_import(
    visit: Visit, model: type[OptionsT], operation: Callable[[bytes, OptionsT], ImportReport], noun: str
) -> Done | View:
    """Import the form's file, or return the preview if that button was pressed. `noun` names the counted things."""
    form = visit.form
    try:
        options = model.model_validate(
            {x: form[x] for x in model.model_fields if form[x]} | {"dry_run": "preview" in form}
        )
        report = operation(form.read_file("file"), options)
    except ValidationError as error:
        raise problem_from_validation_error(error) from None
    except ApiProblem as problem:
        raise ApiProblem(problem.status, _reword(str(problem))) from None
    counts = ", ".join(f"{count:,} {outcome}" for outcome, count in report.counts.items() if count) or "none"
    warnings = tuple(map(_reword, report.warnings))
    if options.dry_run:
        variables = {"summary": f"{noun}: {counts}.", "details": report.details, "warnings": warnings}
        return View("parts/preview.html", variables)
    return Done(f"The file is imported. {noun}: {counts}.", notes=warnings)


def _name_option(name: str) -> str:
    return re.sub("[-_]", " ", name).capitalize()


def _reword(text: str) -> str:
    """Replace the command line's options in a message by the form's labels."""

    def replace(match: re.Match[str]) -> str:
        label = f"“Scope” {match[2]}" if match[2] in _SCOPES else f"“{_name_option(match[2])}”"
        return f"{'set' if match[1] in ('pass', 'use') else match[1] or ''} the option {label}".lstrip()

    return _OPTION.sub(replace, text)
