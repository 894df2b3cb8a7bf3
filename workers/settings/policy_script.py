"""Loads the routing script: compiles it, runs it once, takes its handlers.

Its code is kept as it was compiled, so that a process that is replaced serves by the same script
as its siblings whatever has become of the file.
"""

from __future__ import annotations

import inspect
import marshal
import sys
from contextlib import closing, suppress
from dataclasses import dataclass, field
from pathlib import Path
from types import ModuleType
from typing import TYPE_CHECKING, Final, cast

from proxy.errors import ConfigError
from proxy.limits.bounds import SCRIPT_TIMERS
from workers.settings.script_modules import named_in
from workers.settings.text_files import as_text

if TYPE_CHECKING:
    from proxy.api.password_source import FindPassword
    from proxy.api.request import Policy
    from proxy.api.server import Work
    from proxy.core.context import ReplyHandler

# To a handler that nothing runs: its script, the script's names, and the question how many.
_IDLE_REFERENCES: Final = 3


@dataclass(frozen=True, slots=True)
class Script:
    """What a routing script has to say."""

    on_request: Policy
    on_reply: ReplyHandler | None = None
    namespace: dict[str, object] = field(default_factory=dict, repr=False)
    named: frozenset[str] = field(default=frozenset(), repr=False)  # in it, or in its own modules

    @property
    def find_password(self) -> FindPassword | None:
        """Who knows the passwords, if the script does."""
        return cast("FindPassword | None", self.namespace.get("find_password"))

    @property
    def works(self) -> list[Work]:
        """What it wants to be run by the clock."""
        functions = filter(inspect.isfunction, self.namespace.values())
        return [each for each in functions if hasattr(each, "every")]

    @property
    def renames(self) -> bool:
        """Whether some function of it may hide who calls, by `change_from`."""
        return self._names("change_from")

    @property
    def hides(self) -> bool:
        """Whether some function of it may hide the sides of a call from each other."""
        return self._names("hide", "stand_between")

    @property
    def transfers(self) -> bool:
        """Whether some function of it may connect who is in a call with somebody else."""
        return self._names("transfer", "park", "on_hang_up")

    def _names(self, *methods: str) -> bool:
        return not self.named.isdisjoint(methods)

    def test_itself(self) -> None:
        """Run the script's `self_test`, if it has one. Raises ConfigError when that fails."""
        test = self.namespace.get("self_test")
        if not inspect.isfunction(test):
            return
        try:
            if inspect.iscoroutine(begun := test()):
                with closing(begun), suppress(StopIteration):
                    begun.send(None)
                    raise RuntimeError("it waits, and nothing here could wake it")
        except (Exception, SystemExit) as error:
            name = self.namespace["__file__"]
            raise ConfigError([f"{name}: self_test of the routing script: {error!r}."]) from error

    def let_go(self) -> bool:
        """Free a script that was replaced; False while a call still runs by it.

        Its functions and its names hold each other, and nothing collects cycles in a worker.
        """
        if sys.getrefcount(self.on_request) > _IDLE_REFERENCES:
            return False
        self.namespace.clear()
        return True


def load_policy(path: Path) -> Script:
    """The handlers of a script. Raises ConfigError with the file, the line and the fault."""
    return run_script(compile_script(path), path)


def compile_script(path: Path) -> bytes:
    """The code of a script, as marshal writes it; nothing of it has been run."""
    try:
        return marshal.dumps(compile(source_of(path), str(path), "exec"))
    except OSError as error:
        raise ConfigError(
            [
                f"The routing script {path} cannot be read: {error.strerror}. "
                "[routing] script names another."
            ]
        ) from None
    except (SyntaxError, ValueError) as error:
        line = getattr(error, "lineno", None) or 1
        raise ConfigError(
            [f"{path}:{line}: the routing script is no valid Python: {error}."]
        ) from None


def source_of(path: Path) -> str | bytes:
    """A script in a form that Python reads."""
    source = path.read_bytes()
    return as_text(source) if b"\0" in source else source  # UTF-16: Python reads the others


def run_script(code: bytes, path: Path) -> Script:
    """The handlers of a compiled script. Raises ConfigError when it fails, or has none."""
    module = ModuleType("sipherd_routing")
    namespace: dict[str, object] = vars(module)
    namespace["__file__"] = str(path)
    sys.modules[module.__name__] = module  # where dataclasses look for what annotations mean
    try:
        exec(whole := marshal.loads(code), namespace)
    except (Exception, SystemExit) as error:
        message = f"{path}: running the routing script failed: {error!r}."
        raise ConfigError([message]) from error
    finally:
        sys.modules.pop(module.__name__, None)
    handler = namespace.get("on_request")
    if not inspect.iscoroutinefunction(handler):
        raise ConfigError([f"{path}: the routing script has no `async def on_request(request)`."])
    on_reply = namespace.get("on_reply")
    if on_reply is not None and not inspect.isfunction(on_reply):
        raise ConfigError([f"{path}: on_reply is no function."])
    if inspect.iscoroutinefunction(on_reply):
        raise ConfigError(
            [f"{path}: on_reply must be a plain `def`: a response cannot wait for anything."]
        )
    script = Script(handler, on_reply, namespace, named_in(whole, namespace))
    if script.find_password is not None and not inspect.iscoroutinefunction(script.find_password):
        raise ConfigError([f"{path}: find_password is no `async def`."])
    if len(script.works) > SCRIPT_TIMERS:
        raise ConfigError([f"{path}: more than {SCRIPT_TIMERS} functions have @every before them."])
    return script
