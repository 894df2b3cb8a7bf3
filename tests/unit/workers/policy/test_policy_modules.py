"""A policy's local modules and libraries."""

from __future__ import annotations

import os
import subprocess
import sys
from collections.abc import Iterator
from pathlib import Path

import pytest

from proxy.errors import ConfigError
from sipherd.testing import PolicyKit
from workers.policy.policy_check import check_policy
from workers.policy.policy_importer import PolicyImporter
from workers.policy.policy_script import compile_script, load_policy, run_script
from workers.settings.config_warnings import find_policy_warnings
from workers.settings.routing import RoutingSettings
from workers.settings.sections import Config
from workers.supervisor.reload import is_same_policy_bytecode

HANDLER = "\nimport sipherd\n@sipherd.on_request()\nasync def call(request):\n    request.reply(status())\n"
# how the policy gets its `status` function: the file that defines it, and further files
LAYOUTS = {
    "from rules import status": ("rules.py", {}),
    "from plan.rules import status": ("plan/rules.py", {}),
    "from plan import status": ("plan/de/rules.py", {"plan/__init__.py": "from .de.rules import status"}),
    "from first import status": ("rules.py", {"first.py": "import first\nfrom rules import status"}),
    "from plan import status  # unused files": ("plan/__init__.py", {"plan/draft.py": "not Python!"}),
    "def status():\n    import rules\n    return rules.status()": ("rules.py", {}),
    "import importlib\nstatus = importlib.import_module('ru' + 'les').status": ("rules.py", {}),
    "import os, sys\nsys.path.insert(0, os.path.dirname(__file__))\nfrom rules import status": ("rules.py", {}),
}


@pytest.fixture(autouse=True)
def _restore_imports(monkeypatch: pytest.MonkeyPatch) -> Iterator[None]:
    monkeypatch.setattr(sys, "path", [*sys.path])
    yield
    PolicyImporter({}).activate()
    sys.modules.pop("carrier_sdk", None)


def write_policy(directory: Path, text: str, files: dict[str, str]) -> Path:
    for name, content in {**files, "routing.py": text + HANDLER}.items():
        (directory / name).parent.mkdir(parents=True, exist_ok=True)
        (directory / name).write_text(content)
    return directory / "routing.py"


@pytest.mark.parametrize("encoding", ["utf-8", "utf-8-sig", "utf-16"])
@pytest.mark.parametrize("text", LAYOUTS)
def test_module_changes_apply_at_a_reload_and_not_before(tmp_path: Path, text: str, encoding: str) -> None:
    name, others = LAYOUTS[text]
    path = write_policy(tmp_path, text, {name: "def status(): return 486", **others})
    running = compile_script(path)
    assert is_same_policy_bytecode(running, compile_script(path))
    assert PolicyKit(path).request("MESSAGE", "sip:bob@example.com")[-1].message.status == 486
    (tmp_path / name).write_text("def status():\r\n    return 403\r\n", encoding)
    restarted = run_script(running, path)
    assert restarted.namespace["status"]() == 486
    assert not is_same_policy_bytecode(running, compile_script(path))
    assert PolicyKit(path).request("MESSAGE", "sip:bob@example.com")[-1].message.status == 403
    restarted.importer.activate()  # as after a rejected reload
    assert restarted.namespace["status"]() == 486


def test_handlers_are_found_in_a_module_that_exports_only_data(tmp_path: Path) -> None:
    module = "LIMIT = 1" + HANDLER.replace("on_request()", "on_request('INFO')").replace("status()", "202")
    kit = PolicyKit(write_policy(tmp_path, "from info import LIMIT", {"info.py": module}))
    assert kit.request("INFO", "sip:bob@example.com")[-1].message.status == 202


@pytest.mark.parametrize(
    ("text", "files", "message"),
    [
        ("import rules", {"rules.py": "\n1 / 0"}, r"rules.py:2: .*ZeroDivisionError"),
        ("import rules", {"rules.py": "\nif"}, r"rules.py is not valid Python: .*line 2"),
        ("import rules", {"rules.py": "import routing"}, "cannot import the routing script"),
        ("from numbers import status", {"numbers.py": "status = 1"}, "Rename numbers.py"),
        ("import h11\nh11.status", {"h11.py": "status = 1"}, "Rename h11.py"),
        ("import carrier_sdk", {}, "pip install --upgrade --target .*/site-packages PACKAGE"),
    ],
)
def test_failed_import_names_its_cause(tmp_path: Path, text: str, files: dict[str, str], message: str) -> None:
    with pytest.raises(ConfigError, match=message):
        load_policy(write_policy(tmp_path, text, files))


def check(script: Path) -> None:
    check_policy(Config(routing=RoutingSettings.model_construct(script=script)))


@pytest.mark.parametrize(
    ("statement", "file"),
    [
        ("import workers", "workers.py"),
        ("import proxy", "proxy.py"),
        ("pass", "sipherd.py"),
        ("import workers.rules", "workers/__init__.py"),
        ("from proxy import rules", "proxy/rules.py"),
        ("import importlib; importlib.import_module('wor' + 'kers')", "workers.py"),
        ("import numbers", "numbers.py"),
        ("import pydantic", "pydantic.py"),
        ("import h11", "h11/__init__.py"),
    ],
)
def test_hidden_module_is_rejected_with_its_file(tmp_path: Path, statement: str, file: str) -> None:
    script = write_policy(tmp_path, f"def status():\n    {statement}", {file: "status = 1"})
    with pytest.raises(ConfigError, match=f"{tmp_path / file}:1: .* rename {file.partition('/')[0]}\\."):
        check(script)


@pytest.mark.parametrize("file", ["workers.py", "numbers.py", "sipherd/setup.py", "json/users.txt", "rules.py"])
def test_file_that_the_policy_does_not_mean_is_no_error(tmp_path: Path, file: str) -> None:
    check(write_policy(tmp_path, "import json\ndef status():\n    return 404", {file: ""}))


@pytest.mark.parametrize("name", ["proxy.py", "workers.py", "sipherd.py"])
def test_policy_may_have_the_name_of_a_package_of_the_server(tmp_path: Path, name: str) -> None:
    check(write_policy(tmp_path, "def status():\n    return 404", {}).rename(tmp_path / name))


def test_kit_runs_in_the_directory_of_a_policy_named_proxy(tmp_path: Path) -> None:
    """`python -m pytest` and `python -c` search the current directory first."""
    write_policy(tmp_path, "def status():\n    return 486", {"workers.py": "1 / 0"}).rename(tmp_path / "proxy.py")
    code = "from sipherd.testing import PolicyKit; print(PolicyKit('proxy.py').request('INVITE', 'sip:a@b')[-1].line)"
    environment = {**os.environ, "PYTHONPATH": str(Path(__file__).parents[4])}
    output = subprocess.check_output([sys.executable, "-c", code], cwd=tmp_path, env=environment, text=True)
    assert output == "486 Busy Here\n"


@pytest.mark.parametrize(
    ("text", "directory", "warning"),
    [
        ("import carrier_sdk", "site-packages", ""),
        ("import plan", "elsewhere", ""),
        ("def f():\n    import plan.sdk", "elsewhere", "the policy imports carrier_sdk, which fails"),
        ("def f():\n    import carrier_sdk", "site-packages", ""),
        ("def f():\n    import carrier_sdk", "elsewhere", "the policy imports carrier_sdk, which fails"),
        ("try:\n    import carrier_sdk\nexcept ImportError:\n    pass", "elsewhere", ""),
        ("import sys\nsys.path.append(__file__ + '.d')\nimport carrier_sdk", "routing.py.d", "a reload does not apply"),
    ],
)
def test_library_warnings(tmp_path: Path, text: str, directory: str, warning: str) -> None:
    path = write_policy(tmp_path, text, {f"{directory}/carrier_sdk.py": "", "plan/sdk.py": "import carrier_sdk"})
    config = Config(routing=RoutingSettings.model_construct(script=path))
    found = [line for line in find_policy_warnings(config, load_policy(path)) if "carrier_sdk" in line]
    assert [line[: len(warning)] for line in found] == ([warning] if warning else [])
