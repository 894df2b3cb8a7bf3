"""Whatever the converter claims to translate must be implemented, and compared with Kamailio."""

from __future__ import annotations

import gzip
import re
from pathlib import Path

import pytest

from sipherd.converter.functions.value_functions import VALUE_FUNCTION_TRANSLATORS
from sipherd.converter.settings.converters import SETTING_CONVERTER_BY_CONVERSION_KIND
from sipherd.converter.tables.functions import CONVERSION_BY_FUNCTION_NAME
from sipherd.converter.tables.settings import CONVERSION_RULE_BY_SETTING, SETTING_TABLE_TEXT
from tests.support.convert.oracle.cases import load_cases, load_exemptions

MANUALS = sorted(Path("/usr/share/doc/kamailio/modules").glob("README.*"))
CORE_FUNCTIONS = """add_local_rport
force_rport force_send_socket force_tcp_alias forward isflagset log
prefix resetflag revert_uri rewritehost rewritehostport rewriteport rewriteuri rewriteuser selval
set_forward_close set_forward_no_connect set_reply_close set_reply_no_connect setflag sethost
sethostport setport seturi setuser strempty strip strip_tail strlen"""


def kamailio_functions() -> set[str]:
    """Return the core functions and those that have a heading in a module's manual."""
    texts = (gzip.decompress(f.read_bytes()) if f.suffix == ".gz" else f.read_bytes() for f in MANUALS)
    found = (name for text in texts for name in re.findall(rb"(?m)^\d+\.\d+\.\s+(\w+) ?\((?!int|str|bool)", text))
    return {*CORE_FUNCTIONS.split(), *(name.decode() for name in found)}


@pytest.mark.skipif(not MANUALS, reason="needs Kamailio's module manuals")
def test_every_translated_kamailio_function_has_a_case_or_a_reason():
    modes = {name: word.conversion_mode for name, word in CONVERSION_BY_FUNCTION_NAME.items()}
    translated = {name for name, mode in modes.items() if mode not in ("missing", "remark")}
    played = [each for each in load_cases() if each.program == "kamailio" and "reported" not in each.marks]
    called = set(re.findall(r"(\w+)\s*\(", "".join(each.body for each in played)))
    needed = (translated | VALUE_FUNCTION_TRANSLATORS.keys()) & kamailio_functions()
    assert len(needed) > 100
    assert " ".join(sorted(needed - called - load_exemptions().keys())) == ""


def test_every_setting_has_one_row_and_a_known_mode():
    names = [name for line in SETTING_TABLE_TEXT.split("\n") if line.startswith(" ") for name in line.split()]
    assert [name for name in set(names) if names.count(name) > 1] == []
    modes = {word.conversion_mode for word in CONVERSION_RULE_BY_SETTING.values()}
    assert modes == {*SETTING_CONVERTER_BY_CONVERSION_KIND, "nothing", "missing"}
