"""Serializes the arguments and results of tasks.

Only plain data passes, so that a worker never rebuilds a library's object, which might open a connection.
"""

from __future__ import annotations

import io
import marshal
import pickle
from collections.abc import Callable, Iterable, Mapping
from dataclasses import is_dataclass
from enum import Enum
from functools import reduce
from typing import Any, Final

# marshal is several times faster, but would silently turn any buffer, such as a NumPy number, into bytes.
_MARSHALLED_TYPES: Final = frozenset({type(None), bool, int, float, str, bytes})
_PLAIN_BASES: Final = (Enum, tuple, list, dict, set, frozenset, str, bytes, int, float)
_VALUE_MODULES: Final = frozenset({"datetime", "decimal", "fractions", "ipaddress", "uuid", "zoneinfo"})
# Pickle asks about the classes and functions with which values are rebuilt, too.
_CONSTRUCTOR_TYPE_NAMES: Final = frozenset({"function", "builtin_function_or_method", "builtin_method", "method"})
_ADVICE_BY_API_CLASS: Final = {
    "Request": "the values that the task needs, such as request.uri.user",
    "Uri": "str(uri) or uri.user",
    "User": "user.aor or user.name",
    "Address": "address.host",
    "Headers": "dict(headers.items())",
    "Target": "str(target.uri)",
}
_GENERAL_ADVICE: Final = "str, bytes, numbers, lists, dicts or dataclasses"

Namespaces = Mapping[str, Mapping[str, Any]]
# Returns the constructor and arguments of what is passed in place of a value, or None to pass the value itself.
ValueConverter = Callable[[Any], tuple[Any, ...] | None]


class PlainDataCodec:
    """The serializer of one loaded policy.

    It finds that policy's classes in `namespaces`, because `sys.modules` may have those of another version.
    """

    def __init__(self, namespaces: Iterable[Mapping[str, Any]], convert: ValueConverter) -> None:
        self._convert = convert
        self._namespaces = {namespace["__name__"]: namespace for namespace in namespaces}

    def encode_arguments(self, args: tuple[Any, ...], kwargs: dict[str, Any]) -> bytes:
        """Serialize the pair of positional and keyword arguments. Raise TypeError if one is not plain data."""
        is_simple = _MARSHALLED_TYPES.issuperset(map(type, (*args, *kwargs.values())))
        return marshal.dumps((args, kwargs)) if is_simple else self.encode((args, kwargs))

    def encode(self, value: Any) -> bytes:
        """Serialize a value. Raise TypeError if it is not plain data."""
        if type(value) in _MARSHALLED_TYPES:
            return marshal.dumps(value)
        output = io.BytesIO()
        try:
            _Pickler(output, self._namespaces, self._convert).dump(value)
        except (pickle.PicklingError, AttributeError) as error:
            raise TypeError(f"{error}: a task takes and returns {_GENERAL_ADVICE}") from None
        return output.getvalue()

    def decode(self, data: bytes) -> Any:
        """Deserialize the result of `encode`."""
        if data.startswith(pickle.PROTO):  # not a type code of marshal
            return _Unpickler(data, self._namespaces).load()
        return marshal.loads(data)


class _Pickler(pickle.Pickler):
    def __init__(self, output: io.BytesIO, namespaces: Namespaces, convert: ValueConverter) -> None:
        super().__init__(output, pickle.HIGHEST_PROTOCOL)
        self._convert = convert
        self._namespaces = namespaces

    def persistent_id(self, value: Any) -> tuple[str, str] | None:
        if not isinstance(value, type) or value.__module__ not in self._namespaces:
            return None
        if "<locals>" in value.__qualname__:
            raise TypeError(f"the class {value.__name__} must be defined at module level to pass to or from a task")
        return value.__module__, value.__qualname__

    def reducer_override(self, value: Any) -> Any:
        kind = type(value)
        if not (isinstance(value, Enum) or is_dataclass(kind)) and (reduced := self._convert(value)):
            return reduced
        is_plain = isinstance(value, _PLAIN_BASES) or is_dataclass(kind) or kind.__module__ in _VALUE_MODULES
        if is_plain or isinstance(value, type) or kind.__name__ in _CONSTRUCTOR_TYPE_NAMES:
            return NotImplemented
        advice = _ADVICE_BY_API_CLASS.get(kind.__name__) if kind.__module__.startswith("proxy.") else None
        raise TypeError(f"a task takes and returns plain data, not a {kind.__name__}: pass {advice or _GENERAL_ADVICE}")


class _Unpickler(pickle.Unpickler):
    def __init__(self, data: bytes, namespaces: Namespaces) -> None:
        super().__init__(io.BytesIO(data))
        self._namespaces = namespaces

    def persistent_load(self, class_id: tuple[str, str]) -> Any:
        module, qualified_name = class_id
        outermost, *nested = qualified_name.split(".")
        return reduce(getattr, nested, self._namespaces[module][outermost])
