"""What a page or an action gets, what it returns, and the tables in which they are registered."""

from __future__ import annotations

from collections.abc import Callable, Mapping
from dataclasses import dataclass, field
from functools import partial
from typing import Any, Final, NamedTuple, TypeVar
from urllib.parse import parse_qsl

from workers.control.operations.context import OperationContext
from workers.control.operations.results import Download
from workers.control.web.exchange import UploadedFile
from workers.provisioning.problems import make_invalid_value_error


class Form:
    """The fields of a submitted form."""

    def __init__(
        self, pairs: tuple[tuple[str, str], ...] = (), files: Mapping[str, UploadedFile] | None = None
    ) -> None:
        self._files = files or {}
        self._values: dict[str, list[str]] = {}
        for name, value in pairs:
            self._values.setdefault(name, []).append(value)

    def __contains__(self, name: str) -> bool:
        return name in self._values

    def __getitem__(self, name: str) -> str:
        """Return a field without surrounding white space; "" if it is missing."""
        return self.read_exactly(name).strip()

    def read_exactly(self, name: str) -> str:
        """Return a field as it was typed, as a password needs."""
        return self._values.get(name, [""])[-1]

    def read_all(self, name: str) -> list[str]:
        """Return the values of the checked boxes with a name."""
        return self._values.get(name, [])

    def read_words(self, name: str) -> list[str]:
        """Return the items of a list that are separated by commas or white space."""
        return self[name].replace(",", " ").split()

    def read_integer(self, name: str, default: int = 0) -> int:
        """Return a whole number, or the default for an empty field. Raise ApiProblem."""
        try:
            return int(self[name] or default)
        except ValueError:
            raise make_invalid_value_error((name,), "must be a whole number") from None

    def read_file(self, name: str) -> bytes:
        """Return an uploaded file's content. Raise ApiProblem if none was chosen."""
        if (file := self._files.get(name)) is None:
            raise make_invalid_value_error((name,), "choose a file")
        return file.content


@dataclass
class Visit:
    """One request for a page or an action."""

    context: OperationContext
    query: str = ""
    form: Form = field(default_factory=Form)

    def parameter(self, name: str) -> str:
        """Return a parameter of the URL; "" if it is missing."""
        return dict(parse_qsl(self.query)).get(name, "").replace("\0", "").strip()


class View(NamedTuple):
    """A template with its variables."""

    template: str
    variables: dict[str, Any]


class Redirect(NamedTuple):
    """Another page, to be shown instead."""

    url: str


class Done(NamedTuple):
    """The outcome of an action, which is shown above the form's page, or above the one at `url`."""

    message: str
    url: str = ""
    password: str = ""  # a new one, which is shown only now
    notes: tuple[str, ...] = ()


PageFunction = Callable[..., View | Redirect | Download]
ActionFunction = Callable[..., Done | View]
FunctionT = TypeVar("FunctionT", bound=Callable[..., Any])

# By path template. A function takes the `Visit`, and the values of the placeholders by name.
PAGES: Final[dict[str, PageFunction]] = {}
ACTIONS: Final[dict[str, ActionFunction]] = {}


def _register(table: dict[str, Any], template: str) -> Callable[[FunctionT], FunctionT]:
    def decorate(function: FunctionT) -> FunctionT:
        table[template] = function
        return function

    return decorate


page: Final = partial(_register, PAGES)  # for GET
action: Final = partial(_register, ACTIONS)  # for POST
