"""The former name of `value_runtime`."""

from workers.convert.value_runtime import is_within, name_addr, python_regex, uri_part

__all__ = ["is_within", "name_addr", "python_regex", "uri_part"]
