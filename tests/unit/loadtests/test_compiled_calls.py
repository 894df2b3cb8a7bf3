"""The provider tutorial's calls and trunk calls are compiled from the INVITE to the CDR."""

from __future__ import annotations

import pytest

from loadtests.speed.instructions import count_uncompiled_function_calls

CALLS_PER_SWEEP = 8


@pytest.mark.compiled
@pytest.mark.parametrize("operation", ["provider-phone", "provider-carrier", "provider-hidden", "trunk"])
def test_no_project_code_is_interpreted_for_each_call(operation, tmp_path):
    """The timekeeper's scheduling is interpreted, but runs only a few times per sweep."""
    per_call = count_uncompiled_function_calls(operation, tmp_path, CALLS_PER_SWEEP)
    assert [name for name, count in per_call.items() if count >= 1] == []
