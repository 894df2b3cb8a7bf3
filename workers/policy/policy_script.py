"""Loads the routing script: compiles it, runs it once and extracts its handlers.

The compiled code is kept, so that a restarted process runs the same script as the others even if
the file has changed.
"""

from __future__ import annotations

import inspect
import re
import sys
import traceback
from collections.abc import Mapping, Sequence
from contextlib import closing, suppress
from dataclasses import dataclass, field, replace
from importlib.machinery import ModuleSpec, SourceFileLoader
from pathlib import Path
from types import CodeType, ModuleType
from typing import TYPE_CHECKING, Any, Final, cast

from proxy.errors import ConfigError
from proxy.limits.bounds import MAX_PERIODIC_JOBS, MAX_TASKS
from proxy.numbers.plan import is_known_country
from workers.policy.first_api import reject_first_api_imports, reject_undecorated_handlers
from workers.policy.local_modules import (
    collect_first_arguments,
    collect_identifiers_used_by_script,
    find_instruction_line,
    find_local_modules,
)
from workers.policy.policy_code import PolicyCode, compile_policy
from workers.policy.policy_importer import PolicyImporter, add_library_directory, import_error_advice
from workers.policy.service_access import SETTINGS_GLOBAL_NAME, ServiceSettingError, load_service_code
from workers.settings.service import ServiceSettings

if TYPE_CHECKING:
    from proxy.api.branch_hook import BranchHandler
    from proxy.api.password_source import PasswordSourceHandler
    from proxy.api.periodic_tasks import PeriodicJob
    from proxy.api.policy_tasks import EventSubscriber, TaskHandler
    from proxy.api.public.handlers import PolicyHandlers
    from proxy.core.context import ReplyHandler
    from proxy.core.proxy_request import Policy
    from proxy.features.auth.user_settings import SettingsSchema
    from proxy.features.tasks.plain_data import PlainDataCodec
    from proxy.features.tasks.task import Task

# As in proxy/api/public/decorators.py, which the supervisor must not import.
_HANDLER_LIST_VARIABLE_NAME: Final = "__sipherd_handlers__"


class SettingError(ConfigError):
    """The policy has rejected a setting. The loader does not know the configuration file, so it names no line."""

    def __init__(self, key_path: tuple[str, ...], problem: str) -> None:
        super().__init__([f"{problem}."])
        self.key_path, self.problem = key_path, problem


@dataclass(frozen=True, slots=True)
class RoutingScript:
    """A loaded routing script: its handlers and global namespace."""

    handlers: PolicyHandlers = field(repr=False)
    namespace: dict[str, object] = field(default_factory=dict, repr=False)
    # names used in the script or its local modules
    referenced_identifiers: frozenset[str] = field(default=frozenset(), repr=False)
    code: PolicyCode | None = field(default=None, repr=False)
    importer: PolicyImporter = field(default_factory=lambda: PolicyImporter({}), repr=False)
    tasks: Mapping[str, Task[..., Any]] = field(default_factory=dict, repr=False)
    settings_schema: SettingsSchema | None = field(default=None, repr=False)
    recorder_sets: frozenset[str] = frozenset()  # the gateway sets that it records to, and relays nothing to

    def find_libraries(self, only_required: bool = False) -> list[str]:
        """Return the non-local modules that the policy imports, even inside a function."""
        return [] if self.code is None else self.code.find_libraries(self.importer.modules, only_required)

    def create_task_codec(self) -> PlainDataCodec:
        """Return the serializer for the arguments and results of this script's tasks."""
        from proxy.features.tasks.plain_data import PlainDataCodec  # not for the supervisor
        from workers.system.standard_values import reduce_to_standard_type

        return PlainDataCodec([self.namespace, *map(vars, self.importer.modules.values())], reduce_to_standard_type)

    @property
    def local_modules(self) -> dict[Path, dict[str, object]]:
        """The namespaces of the operator's own modules that the script has imported, by file."""
        return find_local_modules(self.namespace, self.importer.modules.values())

    @property
    def country(self) -> str:
        """The country of `[service]`, else the script's constant `COUNTRY` if that has two letters; else ""."""
        code = getattr(self.namespace.get(SETTINGS_GLOBAL_NAME), "country", "") or self.namespace.get("COUNTRY")
        return code.upper() if isinstance(code, str) and re.fullmatch("[A-Za-z]{2}", code) else ""

    @property
    def on_request(self) -> Policy:
        """The function that passes a request to its handler."""
        return self.handlers.route

    @property
    def on_reply(self) -> ReplyHandler | None:
        """The script's `on_reply` handler, or None if it has none."""
        return self.handlers.on_reply

    @property
    def on_branch(self) -> BranchHandler | None:
        """The script's `on_branch` handler, or None if it has none."""
        return self.handlers.on_branch

    @property
    def handles_acks(self) -> bool:
        """True if the script routes ACKs itself."""
        return self.handlers.handles_acks

    @property
    def has_default_checks(self) -> bool:
        """True if the server checks senders and caller IDs, as it does without `default_checks=False`."""
        return self.handlers.has_default_checks

    @property
    def on_start(self) -> Sequence[TaskHandler]:
        """The script's `on_start` handlers."""
        return self.handlers.on_start

    @property
    def on_event(self) -> Mapping[str, Sequence[EventSubscriber]]:
        """The script's `on_event` handlers, by event name."""
        return self.handlers.on_event

    @property
    def find_password(self) -> PasswordSourceHandler | None:
        """The script's `password_source` handler, or None if it has none."""
        return cast("PasswordSourceHandler | None", self.handlers.find_password)

    @property
    def periodic_tasks(self) -> list[PeriodicJob]:
        """The script's periodic tasks: its functions decorated with `@every`."""
        return self.handlers.periodic_jobs

    @property
    def may_rewrite_from_header(self) -> bool:
        """True if the script may rewrite the From header with `change_from`."""
        return self._references_any_api_method("change_from")

    @property
    def screens_caller_id(self) -> bool:
        """True if the script may call `screen_caller_id`."""
        return self._references_any_api_method("screen_caller_id")

    @property
    def uses_topology_hiding(self) -> bool:
        """True if the script may use topology hiding or B2BUA mode."""
        return self._references_any_api_method("hide_topology", "b2bua")

    @property
    def uses_transfers(self) -> bool:
        """True if the script handles calls, because the server carries out transfers by default."""
        return self.handlers.handles_invites

    @property
    def records_calls(self) -> bool:
        """True if the script may send calls to SIPREC recorders."""
        return self._references_any_api_method("record_to")

    @property
    def uses_user_directory(self) -> bool:
        """True if the script declares user settings, or may use `find_user` or a user's stored data."""
        names = "find_user", "find_public_number", "display_name", "number", "tenant"
        return self._references_any_api_method(*names) or self.settings_schema is not None

    def _references_any_api_method(self, *methods: str) -> bool:
        return not self.referenced_identifiers.isdisjoint(methods)

    def run_self_test(self) -> None:
        """Run the script's `self_test`, if it has one. Raise ConfigError if it fails."""
        test = self.namespace.get("self_test")
        if not inspect.isfunction(test):
            return
        try:
            if inspect.iscoroutine(result := test()):
                with closing(result), suppress(StopIteration):
                    result.send(None)
                    raise RuntimeError("it awaits something that cannot complete during the self-test")
        except (Exception, SystemExit) as error:
            name = self.namespace["__file__"]
            raise ConfigError([f"{name}: self_test of the routing script failed: {error!r}."]) from error


def load_policy(path: Path, service: ServiceSettings | None = None) -> RoutingScript:
    """Compile and run a routing script. Raise ConfigError with file and line on failure."""
    return run_script(compile_script(path), path, service)


def compile_script(path: Path) -> bytes:
    """Compile a routing script and its local modules without running them, and return the encoded `PolicyCode`."""
    return compile_policy(path).encode()


def run_script(code: bytes, path: Path, service: ServiceSettings | None = None) -> RoutingScript:
    """Run a compiled script with `[service]`, and return its handlers. Raise ConfigError if it is invalid."""
    from proxy.api.public.handlers import PolicyHandlers  # not for the supervisor
    from proxy.features.tasks.task import collect_tasks  # not for the supervisor

    policy = PolicyCode.decode(code)
    reject_first_api_imports(policy, path)
    add_library_directory(path)
    importer = PolicyImporter(policy.modules)
    importer.activate()
    namespace = _execute(policy, path, service)
    local_modules = find_local_modules(namespace, importer.modules.values()).values()
    dependencies = [
        policy.modules[name] for name in policy.find_dependencies(importer.modules) if name in policy.modules
    ]
    codes = [policy.script, *(code for _, code in dependencies if not isinstance(code, str))]
    used_names = collect_identifiers_used_by_script(
        [*codes, *load_service_code()] if policy.uses_service else codes, local_modules
    )
    modules = (namespace, *local_modules)
    registrations = [handler for names in modules for handler in _registered_handlers(names)]
    reject_undecorated_handlers(namespace, [registration.function for registration in registrations])
    if policy.uses_service and not any(each.function.__module__.startswith("sipherd.") for each in registrations):
        raise ConfigError(
            [f"{path}: the policy imports the service, but lacks @install above its subclass of Service."]
        )
    if not registrations:
        raise ConfigError([f"{path}: the routing script has no handler, such as one with @sipherd.on_request()."])
    script = RoutingScript(PolicyHandlers(registrations, used_names), namespace, used_names)
    if script.country and not is_known_country(script.country):
        location = f"{path}:{find_instruction_line(policy.script, 'STORE_NAME', 'COUNTRY')}"
        raise ConfigError([f'{location}: COUNTRY must be a code of ISO 3166, such as "GB", not "{script.country}".'])
    if len(script.periodic_tasks) > MAX_PERIODIC_JOBS:
        raise ConfigError([f"{path}: more than {MAX_PERIODIC_JOBS} functions are decorated with @every."])
    if len(tasks := collect_tasks(modules)) > MAX_TASKS:
        raise ConfigError([f"{path}: more than {MAX_TASKS} functions are decorated with @sipherd.task."])
    script = replace(script, code=policy, importer=importer, tasks=tasks, recorder_sets=_find_recorder_sets(codes))
    return replace(script, settings_schema=_find_schema(path, modules))


def _execute(policy: PolicyCode, path: Path, service: ServiceSettings | None) -> dict[str, object]:
    """Run the routing script as a module, and return its namespace."""
    module = ModuleType("sipherd_routing")
    namespace: dict[str, object] = vars(module)
    spec = ModuleSpec(module.__name__, SourceFileLoader(module.__name__, str(path)))  # tracebacks ask for its loader
    namespace.update({"__file__": str(path), "__spec__": spec, SETTINGS_GLOBAL_NAME: service})
    sys.modules[module.__name__] = module  # dataclasses resolve annotations through sys.modules
    try:
        exec(policy.script, namespace)
    except ServiceSettingError as error:
        raise SettingError(error.key_path, str(error)) from error
    except (Exception, SystemExit) as error:
        message = f"{_error_location(error, path, policy)}: running the routing script failed: {error!r}."
        raise ConfigError([message + import_error_advice(error, path)]) from error
    finally:
        sys.modules.pop(module.__name__, None)
    return namespace


def _find_recorder_sets(codes: Sequence[CodeType]) -> frozenset[str]:
    recorded = collect_first_arguments(codes, "record_to")
    return recorded and recorded - collect_first_arguments(codes, "relay_to")


def _find_schema(path: Path, namespaces: Sequence[dict[str, Any]]) -> SettingsSchema | None:
    """Return the model of user settings that one of a policy's modules has declared, if any."""
    from proxy.features.auth.user_settings import SETTINGS_MODEL_LIST_GLOBAL_NAME  # not for the supervisor

    schemas = [schema for names in namespaces for schema in names.get(SETTINGS_MODEL_LIST_GLOBAL_NAME, ())]
    if len(schemas) > 1:
        raise ConfigError([f"{path}: more than one class is decorated with @sipherd.user_settings."])
    return schemas[0] if schemas else None


def _error_location(error: BaseException, path: Path, policy: PolicyCode) -> str:
    """Return "file:line" of the innermost traceback frame in the script or a local module; else the script's path."""
    files = {str(path), *(file for file, _ in policy.modules.values())}
    frames = [(frame.f_globals.get("__file__"), line) for frame, line in traceback.walk_tb(error.__traceback__)]
    return next((f"{file}:{line}" for file, line in reversed(frames) if file in files), str(path))


def _registered_handlers(namespace: dict[str, object]) -> list[Any]:
    return cast("list[Any]", namespace.get(_HANDLER_LIST_VARIABLE_NAME, []))
