"""sipherd's exception classes. This module is not compiled with Cython, so that compiled and
interpreted code use the same class objects.
"""

from __future__ import annotations

import enum


class ExitStatus(enum.IntEnum):
    """Exit codes of `sipherd run` and `sipherd ctl`.

    0 means success, and 2 means an unknown option or a missing argument.
    """

    FAILED = 1  # command rejected, or any error without its own code
    NOT_RUNNING = 3
    SERVER_UNRESPONSIVE = 4  # the server is running but hung or too busy
    PERMISSION_DENIED = 5  # the runtime directory belongs to another user
    BAD_CONFIGURATION = 6
    RUNTIME_DIR_IN_USE = 7  # another server is using the runtime directory
    BIND_FAILED = 8  # cannot bind a configured listen address


class SipherdError(Exception):
    """Base class of sipherd's errors; the message is a sentence for the operator."""

    exit_status: ExitStatus = ExitStatus.FAILED


class BadMessage(SipherdError):
    """A SIP message that violates RFC 3261 or exceeds a limit.

    A request is rejected with `status` (400, 413, 416, 420, 483, 505, 513 ...); a response or an
    ACK is dropped and counted under that status. The text names the offending header or element.
    """

    def __init__(self, reason: str, status: int = 400) -> None:
        super().__init__(reason)
        self.reason = reason
        self.status = status


class BadUri(BadMessage):
    """A SIP message with a malformed URI. It is a separate exception so that the statistics can
    count such messages separately.
    """


class ConfigError(SipherdError):
    """An invalid configuration; `errors` has one sentence per error."""

    def __init__(self, errors: list[str]) -> None:
        super().__init__("\n".join(errors))
        self.errors = errors


class OutOfMemory(SipherdError):
    """A process has reached its memory limit, and exits so that it is replaced."""


class ShmError(SipherdError):
    """A shared memory file cannot be created or mapped, or its contents are invalid."""


class ShmUnavailable(ShmError):
    """A shared memory file cannot be opened or mapped now, although it is not corrupt."""


class OtherLayout(ShmError):
    """A shared memory file is intact, but another version of the program has written it in its own layout."""


class TableFull(ShmError):
    """A table has no space for a new record; its existing records are unchanged."""


class LockTimeout(ShmError):
    """Another process held a lock for longer than a worker may wait."""


class TableError(Exception):
    """A table could not store a write, because it is full or stayed locked. If uncaught, the caller gets a 500.

    Example:
        try:
            calls = request.table("calls_today").increment(user.aor)
        except sipherd.TableError:
            request.reply(503)
    """


class CorruptRecord(ShmError):
    """A stored record has a payload that cannot be decoded."""


class VersionClockOverflowError(SipherdError):
    """The clock that assigns versions to replicated records has reached its maximum value. The
    cause is a badly wrong system clock here or on a peer.
    """


class BadClusterFrame(SipherdError):
    """A frame received from another cluster node violates the protocol. It has not changed any state."""


class UnsupportedPeerVersion(BadClusterFrame):
    """A frame shows that another cluster node runs a release that is too old. The message is its version."""


class MissingDeltaBaseError(SipherdError):
    """A peer sent only the changes to a record, but this node lacks the version that they apply to."""


class SocketError(SipherdError):
    """A listen address cannot be bound."""

    exit_status = ExitStatus.BIND_FAILED


class NextHopUnreachable(SipherdError):
    """This server cannot send a request to its next hop, whatever DNS would return. For example,
    the URI needs a transport for which there is no listener.
    """


class PolicyAborted(BaseException):
    """The exception that stops a running policy because its request has ended or was passed to the
    worker that owns its Call-ID.

    It does not derive from Exception, so that `except Exception` in a policy cannot swallow it.
    """


class PolicyRestarted(BaseException):
    """The exception that stops a running policy, so that the coroutine function in `args[0]` runs in its place.

    It does not derive from Exception, so that `except Exception` in a policy cannot swallow it.
    """


class RequestRejected(BadMessage):
    """A well-formed SIP request that the server's rules reject. `headers` holds extra header lines for the response."""

    def __init__(self, reason: str, status: int, headers: bytes = b"") -> None:
        super().__init__(reason, status)
        self.headers = headers


class RejectedWithoutDatabase(RequestRejected):
    """A request that gets 503 because it needs the database, which has failed."""


class UnknownDialogProfile(SipherdError):
    """A dialog profile, or a profile value, that the configuration does not define."""


class CannotRecord(SipherdError):
    """A call in progress cannot be recorded as requested."""
