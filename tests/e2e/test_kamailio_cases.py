"""Runs the scripts in kamailio_cases through Kamailio and through their conversion."""

from __future__ import annotations

import os

import pytest

from tests.support.convert.oracle.cases import load_cases
from tests.support.convert.oracle.converted import (
    compare_case,
    convert_case,
    format_steps,
    list_decisions,
)
from tests.support.convert.oracle.kamailio import is_installed, play_to_kamailio

CASES = load_cases()

pytestmark = [
    pytest.mark.skipif(not is_installed(), reason="needs kamailio and kamailio-sqlite-modules"),
    pytest.mark.skipif(os.geteuid() != 0, reason="needs root for a network namespace"),
]


@pytest.fixture(scope="module")
def kamailio_results(request, tmp_path_factory):
    """What Kamailio sends in each selected case."""
    items = [each for each in request.session.items if "kamailio_results" in each.fixturenames]
    cases = [each.callspec.params["case"] for each in items]
    played = [each for each in cases if "reported" not in each.marks]
    return play_to_kamailio(played, tmp_path_factory.mktemp("kamailio"))


@pytest.mark.parametrize("case", CASES, ids=lambda case: case.name)
def test_conversion_behaves_like_kamailio(case, kamailio_results, tmp_path):
    made = convert_case(case, tmp_path)
    decisions = list_decisions(made)
    if "reported" in case.marks:
        assert any(case.marks["reported"] in each for each in decisions), decisions
        return
    expected = kamailio_results[case.name]
    if isinstance(expected, str):
        pytest.fail(f"Kamailio fails: {expected}", pytrace=False)
    print(made.files["routing.py"], "Kamailio sent:", format_steps(expected), sep="\n")
    differences = compare_case(case, tmp_path, expected)
    if "differs" in case.marks:
        assert differences, "the case no longer differs: remove its mark"
    elif differences or decisions:
        pytest.fail("\n".join([*differences, *decisions]), pytrace=False)


def test_case_names_are_unique():
    names = [each.name for each in CASES]
    assert [each for each in set(names) if names.count(each) > 1] == []
