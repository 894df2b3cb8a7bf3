"""Warnings about a configuration that is valid, but probably does not do what the operator expects.

`sipherd check` prints them. A running server logs them and shows them in its console
(workers/control/warning_monitor.py). A warning is one sentence without a final full stop, and names the remedy.
"""

from __future__ import annotations

from collections.abc import Iterator
from typing import TYPE_CHECKING

from workers.policy.policy_importer import find_unusable_libraries
from workers.policy.policy_tables import unreplicated_table_warnings
from workers.settings.cluster_rules import find_cluster_config_warnings
from workers.settings.exposure import (
    foreign_address_warnings,
    management_warnings,
    open_server_warnings,
    private_address_warnings,
)
from workers.settings.file_access import missing_hold_music_warnings
from workers.settings.ineffective import find_ineffective_settings, find_settings_unused_by_policy
from workers.settings.likely_mistakes import find_likely_mistakes, find_likely_policy_mistakes, find_unclear_roles
from workers.settings.node_secret import guessable_secret_warnings
from workers.settings.service import SERVICE_POLICY
from workers.settings.service_warnings import find_service_warnings
from workers.settings.stir_warnings import find_stir_config_warnings
from workers.system.systemd_units import SystemdUnits

if TYPE_CHECKING:
    from workers.policy.policy_script import RoutingScript
    from workers.settings.sections import Config
    from workers.settings.streams import TlsSettings


def find_config_warnings(config: Config, now: float) -> Iterator[str]:
    """Yield the warnings about the settings and the files that they name, at the Unix time `now`."""
    yield from open_server_warnings(config)
    yield from private_address_warnings(config)
    yield from management_warnings(config)
    yield from foreign_address_warnings(config)
    yield from _tls_certificate_warnings(config.tls, now)
    yield from _tls_certificate_warnings(config.control.tls, now)
    yield from find_likely_mistakes(config)
    yield from find_ineffective_settings(config)
    yield from guessable_secret_warnings(config.node)
    yield from find_cluster_config_warnings(config)
    yield from find_service_warnings(config, SystemdUnits())
    yield from missing_hold_music_warnings(config)
    yield from find_stir_config_warnings(config.stir, now)


def find_policy_warnings(config: Config, script: RoutingScript) -> Iterator[str]:
    """Yield the warnings that need the loaded policy."""
    from workers.policy.lint.errors import script_config_warnings  # imports the whole policy API

    yield from script_config_warnings(script, config.routing.script, config)
    yield from _import_warnings(config, script)
    yield from _service_warnings(config, script)
    yield from unreplicated_table_warnings(config, script.code)
    yield from find_settings_unused_by_policy(config, script.referenced_identifiers)
    yield from find_likely_policy_mistakes(config, script.referenced_identifiers)
    if script.has_default_checks:
        yield from find_unclear_roles(config, script.recorder_sets)


def _service_warnings(config: Config, script: RoutingScript) -> Iterator[str]:
    if config.service.model_fields_set - {"country"} and "service_settings" not in script.referenced_identifiers:
        remedy = "remove [routing] script, or derive the policy from sipherd.service.Service"
        yield f"{config.routing.script.name} ignores all of [service] but its country: {remedy}"
    if script.code is not None and script.code.uses_service and not (config.media.rtpengine or config.media.table):
        yield "the service has no [media] rtpengine, so phones behind NAT may get no audio: see `sipherd setup relay`"


def _import_warnings(config: Config, script: RoutingScript) -> Iterator[str]:
    if script.code is None:
        return
    for message in find_unusable_libraries(script.find_libraries(only_required=True), config.routing.script):
        yield message[0].lower() + message[1:].removesuffix(".")
    packages = {str(names["__name__"]).partition(".")[0] for names in script.local_modules.values()}
    for name in sorted(packages - script.code.modules.keys()):
        yield f"a reload does not apply changes to the policy's module {name}: move it next to the policy"


def without_ignored(config: Config, warnings: list[str]) -> list[str]:
    """Return the warnings that `[control] ignored_warnings` does not match."""
    return [text for text in warnings if not any(part in text for part in config.control.ignored_warnings)]


def describe_policy(config: Config) -> str:
    """Return the path of the policy in use, marked as the bundled one if the configuration names none."""
    if config.routing.script == SERVICE_POLICY:
        return f"the built-in service for {config.service.country}"
    is_named = "script" in config.routing.model_fields_set
    return str(config.routing.script) if is_named else f"{config.routing.script} (bundled)"


def _tls_certificate_warnings(tls: TlsSettings, now: float) -> Iterator[str]:
    if tls.certificate is None:
        return
    from workers.settings.certificates import CertificateError, TlsContexts  # imports ssl

    try:
        yield from (f"the TLS certificate {text}" for text in TlsContexts(tls).validity_warnings(now))
    except CertificateError as error:
        yield f"the TLS certificate cannot be reloaded, and a restart would fail: {str(error).removesuffix('.')}"
