"""`PUT /api/v1/calls/{id}/recording`, which runs the command that pauses or resumes a recording."""

from __future__ import annotations

import re
from http import HTTPStatus
from typing import Any, Final
from urllib.parse import unquote

import orjson

from workers.control.api.requests import BASE_PATH
from workers.control.commands import CommandRegistry
from workers.control.commands.command import NOT_FOUND, CommandError
from workers.control.operators import Operator
from workers.provisioning.problems import ApiProblem

RECORDING_PATH: Final = f"{BASE_PATH}/calls/{{id}}/recording"
RECORDING_SCHEMA: Final = {
    "type": "object",
    "description": "The SIPREC recording of a call.",
    "properties": {"paused": {"type": "boolean", "description": "True while the recorder gets no audio."}},
    "required": ["paused"],
    "additionalProperties": False,
}
_PATH_PATTERN: Final = re.compile(RECORDING_PATH.format(id="([^/]+)"))


def find_call_id(path: str) -> str:
    """Return the call that a request's path names; empty if it is not the path of a recording."""
    match = _PATH_PATTERN.fullmatch(path)
    return "" if match is None else unquote(match[1])


def put_recording(commands: CommandRegistry, operator: Operator, call_id: str, body: bytes) -> tuple[HTTPStatus, Any]:
    """Pause or resume a call's recording, and return the status and the document of the response."""
    try:
        document = orjson.loads(body)
    except orjson.JSONDecodeError:
        problem = ApiProblem(HTTPStatus.BAD_REQUEST, "The body is not JSON.")
        return problem.status, problem.to_problem_json()
    if not isinstance(document, dict) or [*document] != ["paused"] or not isinstance(document["paused"], bool):
        problem = ApiProblem(
            HTTPStatus.UNPROCESSABLE_ENTITY, errors=[(("paused",), "must be true or false, and alone")]
        )
        return problem.status, problem.to_problem_json()
    try:
        commands.call_as(operator, f"recording_{'pause' if document['paused'] else 'resume'}", {"dialog_id": call_id})
    except CommandError as error:
        problem = ApiProblem(
            HTTPStatus.NOT_FOUND if error.code == NOT_FOUND else HTTPStatus.SERVICE_UNAVAILABLE, f"{error}."
        )
        return problem.status, problem.to_problem_json()
    return HTTPStatus.OK, document
