"""Checks a policy against a configuration, for `sipherd check` and `sipherd cluster apply`."""

from __future__ import annotations

from proxy.errors import ConfigError
from workers.settings.policy_script import RoutingScript, compile_script, run_script
from workers.settings.script_lint import lint_script
from workers.settings.sections import Config


def check_policy(config: Config) -> RoutingScript:
    """Load a configuration's policy and return it. Raise ConfigError if it has errors."""
    file = config.routing.script
    code = compile_script(file)
    script = run_script(code, file)
    if messages := [*config.streams.websocket_origin_errors, *lint_script(code, script, file, config, warnings=True)]:
        raise ConfigError(messages)
    return script
