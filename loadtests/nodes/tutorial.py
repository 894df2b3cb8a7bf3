"""The configuration and the policy of docs/provider.md, for every test and load test that runs them."""

from __future__ import annotations

import inspect
import re
import textwrap
import tomllib
from pathlib import Path
from typing import Final

_ROOT: Final = Path(__file__).parents[2]
_INSTALL_LINE: Final = "install(Service)\n"
_SERVICE_POLICY: Final = f"import sipherd\nfrom sipherd.service import Service, install\n\n{_INSTALL_LINE}"
_ROUTE_LINE: Final = "async def route(self, request: sipherd.Request, caller, dialled):\n"
_MOBILE_SECTION: Final = '[gateways.mobile.members]\nsouth = { uri = "sip:203.0.113.2" }\n\n'
_SPELLED_OUT_SECTIONS: Final = """\
[routing]
script = "routing.py"

[auth]
enabled = true

[dialog]
profiles = ["caller"]
cdr_variables = ["price"]

[tables.spent]
seconds = 90_000

"""


def read_code_blocks(language: str, page: str = "provider.md") -> list[str]:
    """Return the code blocks of a page of the manual."""
    return re.findall(rf"(?s)```{language}\n(.*?)```", (_ROOT / "docs" / page).read_text())


def tutorial_config(has_service: bool = True) -> str:
    """Return the `sipherd.toml` of the tutorial's first server, for a test's own `routing.py`.

    It spells out what `[service]` switches on, so that tests can add to those sections, and it has the optional
    set `mobile`. Without `has_service`, it lacks that section, and so suits any policy and release 1.4.
    """
    text = replace_patterns(read_code_blocks("toml")[0], (r"(?m)^(?=\[gateways\.carriers)", _SPELLED_OUT_SECTIONS))
    text = replace_patterns(text, (r"(?m)^(?=\[gateways\.voicemail)", _MOBILE_SECTION))
    return text if has_service else replace_patterns(text, (r"(?m)^\[service\].*\n(.+\n)+\n", ""))


def service_section() -> str:
    """Return the tutorial's section `[service]`."""
    return re.findall(r"(?m)^\[service\].*\n(?:.+\n)+", read_code_blocks("toml")[0])[0]


def service_for(policy: str) -> dict[str, object] | None:
    """Return the tutorial's `[service]` as the test kit takes it, or None for a policy that does not need it."""
    return tomllib.loads(service_section())["service"] if "sipherd.service" in policy else None


def tutorial_policy(source_root: Path = _ROOT) -> str:
    """Return a policy that runs the service unchanged. Release 1.4 has a file in place of the service."""
    released = source_root / "conf" / "provider.py"
    return released.read_text() if released.exists() else _SERVICE_POLICY


def has_service_package(source_root: Path) -> bool:
    """Return True if a source tree is of a version that knows `[service]`."""
    return (source_root / "sipherd" / "service").is_dir()


def basic_provider_policy() -> str:
    """Return a policy with the tutorial's routes but no subscriber features, which earlier releases can run too."""
    return (_ROOT / "loadtests" / "nodes" / "setups" / "provider.py").read_text()


def replace_patterns(text: str, *changes: tuple[str, str]) -> str:
    """Apply regular expressions with their replacements, each of which must match."""
    for pattern, replacement in changes:
        text, count = re.subn(pattern, replacement, text)
        assert count, f"the tutorial no longer has {pattern!r}"
    return text


def add_anchoring(policy: str) -> str:
    """Return a provider's policy with media anchoring, which the service has anyway."""
    if "anchor_media" in policy or _INSTALL_LINE in policy:
        return policy
    return replace_patterns(policy, (r"( +)request.create_dialog.*\n", r"\g<0>\1request.anchor_media()\n"))


def add_steps(policy: str, methods: str) -> str:
    """Return a policy of the service with one more subclass, which has these methods."""
    assert _INSTALL_LINE in policy, "the policy does not install the service"
    body = textwrap.indent(textwrap.dedent(methods).strip("\n"), "    ")
    return policy.replace(_INSTALL_LINE, f"class Service(Service):\n{body}\n\n{_INSTALL_LINE}")


def edit_step(policy: str, name: str, *changes: tuple[str, str]) -> str:
    """Return a policy in which one step of the service is edited with regular expressions, before any other change.

    A policy that does not use the service is edited as a whole.
    """
    if _INSTALL_LINE not in policy:
        return replace_patterns(policy, *changes)
    from sipherd.service import Service

    step = getattr(Service, name)
    source = replace_patterns(inspect.getsource(step), *changes)
    names = sorted(set(re.findall(r"\w+", source)) & step.__globals__.keys() - {"sipherd"})
    imports = f"from {step.__module__} import {', '.join(names)}\n" if names else ""
    subclass = f"{imports}class Service(Service):\n{source}\n"
    return policy.replace(" import Service, install\n", f" import Service, install\n{subclass}", 1)


def insert_before_routing(policy: str, statements: str) -> str:
    """Return a provider's policy that runs `statements` for each request before it is routed by `dialled`."""
    lines = textwrap.indent(textwrap.dedent(statements).strip("\n"), "    ") + "\n"
    if _INSTALL_LINE not in policy:
        return replace_patterns(policy, (r"(?m)^    request.screen_caller_id.*\n", r"\g<0>" + _escape(lines)))
    emergency = "async def call_emergency_centre(self, request: sipherd.Request, caller):\n"
    emergency += f"    dialled = request.uri.user\n{lines}    await super().call_emergency_centre(request, caller)\n"
    return add_steps(policy, f"{emergency}{_ROUTE_LINE}{lines}    await super().route(request, caller, dialled)")


def insert_route(policy: str, condition: str, statements: str) -> str:
    """Return the service's policy with one more route, for the requests for which `condition` is true."""
    lines = f"    if {condition}:\n{textwrap.indent(textwrap.dedent(statements).strip(), ' ' * 8)}\n"
    return add_steps(policy, f"{_ROUTE_LINE}{lines}    else:\n        await super().route(request, caller, dialled)")


def _escape(replacement: str) -> str:
    return replacement.replace("\\", r"\\")
