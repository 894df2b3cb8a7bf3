"""Checks a policy against a configuration. `sipherd check`, a start, a reload and an upgrade reject the same errors."""

from __future__ import annotations

from proxy.errors import ConfigError
from workers.policy.lint.errors import lint_script
from workers.policy.policy_code import PolicyCode, compile_policy
from workers.policy.policy_script import RoutingScript, SettingError, compile_script, run_script
from workers.settings.file import format_problems
from workers.settings.sections import Config
from workers.settings.toml_file import read_config_text


def check_policy(config: Config) -> RoutingScript:
    """Load a configuration's policy and return it. Raise ConfigError if it has errors."""
    code = compile_script(config.routing.script)
    return check_policy_code(code, config)


def check_policy_code(code: bytes, config: Config) -> RoutingScript:
    """Run a policy that has just been compiled, and return it. Raise ConfigError if it has errors."""
    try:
        script = run_script(code, config.routing.script, config.service)
    except SettingError as error:
        problems = [(error.key_path, error.problem)]
        raise ConfigError(format_problems(config.path, read_config_text(config.path), problems)) from None
    reject_lint_errors(code, script, config)
    return script


def reject_lint_errors(code: bytes, script: RoutingScript, config: Config) -> None:
    """Raise ConfigError if a policy that has just been compiled has lint errors."""
    if errors := lint_script(code, script, config.routing.script, config):
        raise ConfigError(errors)


def check_compiled_policy(code: bytes, script: RoutingScript, config: Config) -> None:
    """Raise ConfigError if a policy that was compiled earlier has lint errors.

    The lint reads the source, so it is skipped if the file has changed since.
    """
    try:
        is_unchanged = compile_policy(config.routing.script) == PolicyCode.decode(code)
    except ConfigError:
        return
    if is_unchanged:
        reject_lint_errors(code, script, config)
