"""Implementation of the command `sipherd convert opensips.cfg -o my-conf`."""

from __future__ import annotations

import json
import re
import subprocess
from pathlib import Path
from typing import Final

from proxy.errors import ConfigError, SipherdError
from sipherd.converter.conversion import ConversionResult, convert_script
from sipherd.converter.output.generated_tests import generate_policy_tests
from sipherd.converter.output.report import VERDICT_NEEDS_DECISION
from sipherd.converter.script.reading import read_script_text

_KEMI_SCRIPT_PATTERN: Final = re.compile(r"\s*(?:cfgengine|loadmodule\s+\"app_(?:lua|python|ruby|jsdt))")


def run(script: Path, directory: Path, define_options: list[str], program: str | None = None) -> int:
    """Convert a script, print a summary and the next steps, and return the exit status."""
    if not script.is_file():
        raise SipherdError(f"{script} is not a file: give the path of opensips.cfg or kamailio.cfg")
    defined = dict(_parse_define_option(item) for item in define_options)
    if program:
        from sipherd.converter.compare.comparison import compare_servers

        return 0 if compare_servers(script, defined, program) else 1
    result = convert_script(script, defined, _read_interface_addresses())
    if not result.has_main_request_route:
        raise SipherdError(_explain_missing_routes(script))
    _write_converted_files(result, directory)
    print("\n".join([f"{result.summary}.", *result.general_notes]))
    decisions = [item for item in result.line_reports if item.report_entry.verdict == VERDICT_NEEDS_DECISION]
    if decisions:
        print(f"{directory / 'convert.txt'} lists the lines that need your decision first.")
    print(f"Then: sipherd check -c {directory / 'sipherd.toml'}")
    return 0


def _read_interface_addresses() -> dict[str, list[str]]:
    """Return this machine's IP addresses by interface name, except link-local ones. The result is
    empty if the `ip` command is missing or fails.
    """
    try:
        output = subprocess.check_output(["ip", "-json", "address", "show", "up"], timeout=10)
        return {
            link["ifname"]: [each["local"] for each in link["addr_info"] if each["scope"] != "link"]
            for link in json.loads(output)
            if "ifname" in link
        }
    except (OSError, ValueError, subprocess.SubprocessError):
        return {}


def _explain_missing_routes(script: Path) -> str:
    """Return the error message that explains why a script has no routes to convert."""
    for number, line in enumerate(read_script_text(script).split("\n"), 1):
        if _KEMI_SCRIPT_PATTERN.match(line):
            location = f"{script}:{number}: the routing logic is in an external script: {line.strip()}."
            return f"{location} Only Kamailio's native language can be converted"
    return f"{script} has no main route: convert the file that includes it"


def _parse_define_option(text: str) -> tuple[str, str]:
    name, _, value = text.partition("=")
    return name, value


def _write_converted_files(result: ConversionResult, directory: Path) -> None:
    """Write the generated policy, settings, report and tests to the output directory.

    Raise SipherdError, writing none of them, if any of these files already exists.
    """
    directory.mkdir(parents=True, exist_ok=True)
    files = {name: directory / name for name in (*result.output_text_by_file_name, "test_routing.py")}
    for path in files.values():
        if path.exists():
            raise SipherdError(f"{path} already exists: choose another directory with -o")
    for name, text in result.output_text_by_file_name.items():
        files[name].touch(result.output_file_permissions)
        files[name].write_text(text, "utf-8", "backslashreplace")
    try:
        tests = generate_policy_tests(
            directory, result.primary_sip_domain, result.output_text_by_file_name["routing.py"]
        )
    except (ConfigError, MemoryError, RecursionError) as error:  # Python's parser has limits too
        raise SipherdError(f"the result in {directory} needs editing before it loads: {error}") from None
    files["test_routing.py"].write_text(tests, encoding="utf-8")
