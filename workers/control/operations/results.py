"""The kinds of results that operations have. The OpenAPI document gets their schemas from these classes."""

from __future__ import annotations

from typing import NamedTuple

from pydantic import BaseModel, ConfigDict


class Result(BaseModel):
    """A value that the REST API returns as JSON, and that the console's templates show."""

    model_config = ConfigDict(use_attribute_docstrings=True, defer_build=True)


class Download(NamedTuple):
    """A file as the result of an operation. Its `name` may have any characters."""

    name: str
    content: bytes
