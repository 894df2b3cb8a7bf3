"""The commands whose effect lasts in each node's memory, such as `lb_resize`, so that a returning node can catch up.

Each node sends its list to the peers every two seconds, and runs the entries that are newer than its own. The list
lasts as long as their effect: until the server stops.
"""

from __future__ import annotations

from typing import Any, Final, NamedTuple

from workers.clusterer.saved_state import ClustererSavedState

MAX_LASTING_COMMANDS: Final = 1_000
_SAVED_NAME: Final = "lasting"  # among the saved operator commands


class LastingCommand(NamedTuple):
    """A command that has run on this node. It replaces earlier ones with the same `key`."""

    issued_at: int  # wall-clock ms
    key: str
    ends: str  # the method whose earlier commands this one ends, or ""
    method: str
    params: list[Any] | dict[str, Any]
    operator: str

    @classmethod
    def parse(cls, fields: object) -> LastingCommand | None:
        """Return the command that a peer has sent; None if it is malformed."""
        match fields:
            case [int(issued_at), str(key), str(ends), str(method), list() | dict() as params, str(operator), *_]:
                return cls(issued_at, key, ends, method, params, operator)
        return None

    def replaces(self, other: LastingCommand) -> bool:
        """Return True if the other command has no effect after this one."""
        is_related = other.key == self.key or other.method == self.ends
        return is_related and (other.issued_at, other.operator) <= (self.issued_at, self.operator)


class LastingCommands:
    """This node's list, the oldest first. It is saved, so that it survives a restart of the clusterer alone."""

    def __init__(self, saved_state: ClustererSavedState) -> None:
        self._saved_state = saved_state
        saved = (fields for name, fields in saved_state.operator_commands_in_effect if name == _SAVED_NAME)
        self.commands = [command for fields in saved if (command := LastingCommand.parse(fields.get("command")))]

    def choose_time(self, wall_ms: int) -> int:
        """Return the time for a new command, which is later than all known ones even if the clocks differ."""
        return max([wall_ms, *(command.issued_at + 1 for command in self.commands)])

    def is_missing(self, command: LastingCommand) -> bool:
        """Return True if a peer's command has not run here, and no later one has replaced it."""
        return not any(known.replaces(command) for known in self.commands)

    def has_effect(self, command: LastingCommand) -> bool:
        """Return False for a command that ends others of which this node has none."""
        return not command.ends or any(known.method == command.ends for known in self.commands)

    def add(self, command: LastingCommand) -> None:
        """Record that a command has run here."""
        if not self.is_missing(command):
            return
        commands = [command, *(known for known in self.commands if not command.replaces(known))]
        self.commands = sorted(commands, key=lambda each: each.issued_at)
        if len(self.commands) > MAX_LASTING_COMMANDS:
            dropped = self.commands.pop(0)
            self._saved_state.process_context.log.warning("a returning node will miss a command", command=dropped.key)
        others = [each for each in self._saved_state.operator_commands_in_effect if each[0] != _SAVED_NAME]
        own = [(_SAVED_NAME, {"command": list(each)}) for each in self.commands]
        self._saved_state.operator_commands_in_effect = others + own
        self._saved_state.write()
