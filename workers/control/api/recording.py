"""`/api/v1/calls/{id}/recording`, which runs the commands that show, start, pause and resume a recording."""

from __future__ import annotations

import re
from http import HTTPStatus
from typing import Any, Final
from urllib.parse import unquote

import orjson

from workers.control.api.requests import BASE_PATH
from workers.control.commands import CommandRegistry
from workers.control.commands.command import INVALID_PARAMS, NOT_FOUND, CommandError
from workers.control.commands.recording import CONFLICT, START_OPTIONS, STATUS_FIELDS
from workers.control.operators import Operator
from workers.provisioning.problems import ApiProblem

RECORDING_PATH: Final = f"{BASE_PATH}/calls/{{id}}/recording"
RECORDING_METHODS: Final = ("GET", "POST", "PUT")
_NON_TEXT_TYPES: Final[dict[str, dict[str, Any]]] = {
    "paused": {"type": "boolean"},
    "recorder": {"type": ["string", "null"]},
    "confirmed_at": {"type": ["number", "null"]},
    "max_gap": {"type": "number"},
    "pauses": {"type": "integer"},
    "seconds_paused": {"type": "number"},
    "seconds_unrecorded": {"type": "number"},
}
_HTTP_STATUS_BY_ERROR: Final = {
    NOT_FOUND: HTTPStatus.NOT_FOUND,
    CONFLICT: HTTPStatus.CONFLICT,
    INVALID_PARAMS: HTTPStatus.UNPROCESSABLE_ENTITY,
}
_PATH_PATTERN: Final = re.compile(RECORDING_PATH.format(id="([^/]+)"))


def _build_properties(descriptions: dict[str, str], **types: dict[str, Any]) -> dict[str, Any]:
    types = _NON_TEXT_TYPES | types
    return {name: types.get(name, {"type": "string"}) | {"description": text} for name, text in descriptions.items()}


RECORDING_SCHEMAS: Final = {
    "Recording": {
        "type": "object",
        "description": "The SIPREC recording of a call.",
        "properties": _build_properties({"paused": "True while the recorder gets no audio."}),
        "required": ["paused"],
        "additionalProperties": False,
    },
    "RecordingStart": {
        "type": "object",
        "description": "How a call in progress is to be recorded.",
        "properties": _build_properties(START_OPTIONS),
        "required": ["recorders"],
        "additionalProperties": False,
    },
    "RecordingStatus": {
        "type": "object",
        "description": "The state of a call's SIPREC recording.",
        "properties": _build_properties(STATUS_FIELDS, recorders={"type": "array", "items": {"type": "string"}}),
        "required": [*STATUS_FIELDS],
    },
}


def find_call_id(path: str) -> str:
    """Return the call that a request's path names; empty if it is not the path of a recording."""
    match = _PATH_PATTERN.fullmatch(path)
    return "" if match is None else unquote(match[1])


def handle_recording_request(
    commands: CommandRegistry, operator: Operator, method: str, call_id: str, body: bytes
) -> tuple[HTTPStatus, Any]:
    """Run the commands for a request with one of the `RECORDING_METHODS`. Return the response's status and document."""
    call = {"dialog_id": call_id}
    try:
        if method == "PUT":
            wants_pause = _parse_pause(body)
            commands.call_as(operator, "recording_pause" if wants_pause else "recording_resume", call)
            return HTTPStatus.OK, {"paused": wants_pause}
        if method == "POST":
            commands.call_as(operator, "recording_start", call | _parse_start(body))
        return HTTPStatus.OK, commands.call_as(operator, "recording_status", call)
    except CommandError as error:
        problem = ApiProblem(_HTTP_STATUS_BY_ERROR.get(error.code, HTTPStatus.SERVICE_UNAVAILABLE), f"{error}.")
        return problem.status, problem.to_problem_json()
    except ApiProblem as problem:
        return problem.status, problem.to_problem_json()


def _parse_object(body: bytes) -> dict[str, Any]:
    """Return the JSON object in a body; an empty one for any other JSON value."""
    try:
        document = orjson.loads(body)
    except orjson.JSONDecodeError:
        raise ApiProblem(HTTPStatus.BAD_REQUEST, "The body is not JSON.") from None
    return document if isinstance(document, dict) else {}


def _parse_pause(body: bytes) -> bool:
    document = _parse_object(body)
    if [*document] != ["paused"] or not isinstance(document["paused"], bool):
        raise ApiProblem(HTTPStatus.UNPROCESSABLE_ENTITY, errors=[(("paused",), "must be true or false, and alone")])
    return document["paused"]


def _parse_start(body: bytes) -> dict[str, Any]:
    document = _parse_object(body)
    faults = {} if "recorders" in document else {"recorders": "is required"}
    for name, value in document.items():
        if name not in START_OPTIONS:
            faults[name] = "is not a known field"
        elif name == "max_gap" and type(value) not in (int, float):
            faults[name] = "must be a number"
        elif name != "max_gap" and not isinstance(value, str):
            faults[name] = "must be a string"
    if faults:
        raise ApiProblem(HTTPStatus.UNPROCESSABLE_ENTITY, errors=[((name,), text) for name, text in faults.items()])
    return document
