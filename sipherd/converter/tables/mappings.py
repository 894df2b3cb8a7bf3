"""The format and parser of the tables that map OpenSIPS and Kamailio functions and settings to
their sipherd equivalents.
"""

from __future__ import annotations

from typing import Final, NamedTuple

SEVERITY_SECURITY = "safety"
SEVERITY_ROUTING = "calls"
SEVERITY_RECORD_KEEPING = "records"
SEVERITY_MINOR = "comfort"
SEVERITIES: Final = (SEVERITY_SECURITY, SEVERITY_ROUTING, SEVERITY_RECORD_KEEPING, SEVERITY_MINOR)  # most severe first


def split_words(text: str) -> tuple[str, ...]:
    """Split a whitespace-separated string into a tuple of words."""
    return tuple(text.split())


class ConversionRule(NamedTuple):
    """Table entry that maps an OpenSIPS or Kamailio name to its sipherd equivalent."""

    original_name: str
    sipherd_equivalent: str
    conversion_mode: str
    severity: str = SEVERITY_ROUTING
    arguments: tuple[str, ...] = ()
    has_multiple_error_codes: bool = False


def parse_conversion_rules(table: str) -> dict[str, ConversionRule]:
    """Parse a text table of OpenSIPS or Kamailio names and their sipherd equivalents. Return the
    entries by original name. functions.py describes the format.
    """
    entries = {}
    equivalent = mode = severity = ""
    for line in table.strip().splitlines():
        if not line.startswith(" "):
            equivalent, mode = line.rsplit(" | ", 1)
            mode, _, severity = mode.partition(" ")
            continue
        names, _, signature = line.removesuffix(" $rc").partition(" (")
        details = tuple(signature[:-1].split(", ")) if signature else (), line.endswith(" $rc")
        for name in names.split():
            entries[name] = ConversionRule(name, equivalent, mode, severity or SEVERITY_ROUTING, *details)
    return entries
