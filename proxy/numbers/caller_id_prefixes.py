"""The prefixes with which callers withhold or present their number for one call. The library does not have them."""

from __future__ import annotations

from typing import Final

_NORTH_AMERICA: Final = "1"
# True withholds the number. *31# presents it on a mobile but withholds it on a landline, which is the safer guess.
_GENERAL_PREFIXES: Final = {"#31#": True, "*31#": True, "*31*": True}
_PREFIXES_BY_COUNTRY_CODE: Final = {
    _NORTH_AMERICA: {"*67": True, "*82": False},
    "33": {"3651": True},
    "34": {"067": True},
    "44": {"141": True, "1470": False},
    "61": {"1831": True, "1832": False},
    "64": {"0197": True, "0196": False},
    "81": {"184": True, "186": False},
    "353": {"141": True, "142": False},
}


def list_caller_id_prefixes(country_code: str) -> dict[str, bool]:
    """Return the prefixes of a country, each with True if it withholds the number."""
    return _GENERAL_PREFIXES | _PREFIXES_BY_COUNTRY_CODE.get(country_code, {})
