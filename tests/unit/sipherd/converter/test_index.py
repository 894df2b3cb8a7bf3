"""The index of a parsed script."""

from __future__ import annotations

import pytest

from sipherd.converter.script.grammar import ParsedScript
from sipherd.converter.script.index import USE_AS_CONDITION, USE_IN_LOG, ScriptIndex
from sipherd.converter.script.reading import SourceLine
from sipherd.converter.script.tokens import TokenizedSource

SCRIPT = """
loadmodule "/usr/lib/modules/usrloc.so"
modparam("usrloc|auth_db", "use_domain", 1)
request_route {
    # save("comment");
    $avp(s:Code) = lookup(TABLE);
    if ($avp(code) && $avp(code) < 0 && $rU =~ "^0") save("loc_" + $fd);
    xlog("save($hdr($var(name))) $avp(code)");
}
"""


@pytest.fixture
def index() -> ScriptIndex:
    lines = [SourceLine("old.cfg", at, text) for at, text in enumerate(SCRIPT.split("\n"))]
    return ScriptIndex(ParsedScript(TokenizedSource(lines, {"TABLE": '"location"'}), True))


def test_calls_have_resolved_arguments_and_exclude_comments_and_log_text(index):
    found = [(call.argument_text(), call.constant_argument()) for call in index.find_function_calls("lookup", "save")]
    assert found == [("location", "location"), ("loc_$(fd)", None)]
    assert (index.strings, index.patterns) == (["location", "loc_"], ["^0"])


def test_modules_and_parameters_are_found_by_name(index):
    assert index.loads_any_module("usrloc")
    assert not index.loads_any_module("auth_db")
    assert index.parameter_values("auth_db.use_domain") == ["1"]


def test_variables_are_found_in_any_spelling_and_inside_other_variables(index):
    assert [each.text for each in index.assignments_to("$avp(code)")] == ["lookup(TABLE)"]
    assert index.uses_of("$avp(s:Code)") == {USE_AS_CONDITION, "< 0", USE_IN_LOG}
    assert [each.argument for each in index.find_variable_reads("var")] == ["name"]
    assert index.find_variable_reads("var", "hdr", include_log_statements=False) == []
