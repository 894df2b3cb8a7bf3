"""The benchmark of the interfaces has a case for everything that a user can wait for."""

from collections import Counter

import pytest

from loadtests.speed.interfaces.catalog import (
    CASES_BY_INTERFACE,
    EXEMPTIONS,
    find_entry_point,
    list_entry_points,
    name_case,
)


def list_cases(*interfaces):
    return [case for name in interfaces for steps in CASES_BY_INTERFACE[name](0) for case in steps]


def test_every_command_route_and_page_is_either_timed_or_exempt():
    timed = {*map(find_entry_point, list_cases(*CASES_BY_INTERFACE))}
    untimed = set(list_entry_points()) - timed
    assert untimed == EXEMPTIONS.keys(), "add a case to loadtests/speed/interfaces, or a reason to its EXEMPTIONS"
    assert all(EXEMPTIONS.values())


@pytest.mark.parametrize("interfaces", [("console", "rest", "commands"), ("pair",)])
def test_each_case_has_its_own_row(interfaces):
    assert [name for name, count in Counter(map(name_case, list_cases(*interfaces))).items() if count > 1] == []
