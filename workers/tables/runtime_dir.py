"""Creates and locks the runtime directory, which holds the server's shared-memory files, control
socket and secret key. The lock ensures that only one server uses it at a time.
"""

from __future__ import annotations

import errno
import fcntl
import os
import time
from pathlib import Path
from typing import TYPE_CHECKING, Final

from proxy.errors import ExitStatus, ShmError

if TYPE_CHECKING:  # keeps control clients from importing the configuration validation
    from workers.settings.sections import Config

LOCK_FILE: Final = "sipherd.lock"
CONTROL_SOCKET: Final = "control.sock"
SESSIONS_DIRECTORY: Final = "sessions"  # of the console
CONSOLE_PORT_FILE: Final = "console.port"  # the port that `sipherd console` has opened, without `[control] http`
EVENT_HISTORY_DIRECTORY: Final = "history"
RELEASED_HISTORY_FILE: Final = "history.ring"  # the history of release 1.4
# the messages of failed calls: those of users and gateways, and those of unauthenticated callers
KEPT_CALL_DIRECTORIES: Final = ("failed-calls", "rejected-calls")
HOURLY_STATS_FILE: Final = "hour.json"  # traffic of the last hour
DAILY_STATS_FILE: Final = "day.json"  # statistics of the last 24 hours
TRACED_MESSAGES_FILE: Final = "messages.ring"  # traced messages for the console
WEBHOOK_OUTBOX_FILE: Final = "webhook.ring"  # events queued for `[webhook] url`
VOLATILE_ROOT: Final = Path("/run")  # a tmpfs
_DURABLE_ROOT: Final = Path("/var/lib")
RUNTIME_DIR_LOCK_TIMEOUT_S: Final = 2.0  # time for a killed supervisor to exit
# Its children hold the lock until they have exited too. On a busy machine that can take seconds,
# above all for the validation process of a reload, which runs at idle priority.
_ORPHAN_EXIT_TIMEOUT_S: Final = 30.0


class RuntimeDirInUse(ShmError):
    """Another server is using the runtime directory."""

    exit_status = ExitStatus.RUNTIME_DIR_IN_USE


def prepare_runtime_dir(directory: Path) -> None:
    """Create the private runtime directory and check that it is writable."""
    try:
        directory.mkdir(mode=0o750, parents=True, exist_ok=True)
        probe = directory / ".writable"
        try:
            probe.write_bytes(b"\n")  # an empty file would fit on a full disk
        finally:
            probe.unlink(missing_ok=True)
    except OSError as error:
        remedy = " Give this user access, or change [node] runtime_dir." if isinstance(error, PermissionError) else ""
        raise ShmError(f"{directory} is not writable: {error.strerror}.{remedy}") from None


def find_durable_path(runtime_dir: Path, path: Path) -> Path:
    """Return the place for a file that must survive a reboot. `path` is its usual one, in or beside `runtime_dir`.

    For /run/NAME that is its counterpart in /var/lib, if /var/lib/NAME exists, as systemd's StateDirectory does. A file
    that an earlier version has left in /run stays there.
    """
    has_counterpart = runtime_dir.parent == VOLATILE_ROOT and os.path.isdir(_DURABLE_ROOT / runtime_dir.name)
    return _DURABLE_ROOT / path.relative_to(VOLATILE_ROOT) if has_counterpart and not os.path.exists(path) else path


def is_in_state_directory(path: Path) -> bool:
    """Return True if a file is in /var/lib, where the package and the container image keep their state."""
    return path.is_relative_to(_DURABLE_ROOT)


def lock_runtime_dir(directory: Path) -> int:
    """Lock the runtime directory and return the lock's descriptor, which children inherit."""
    path = directory / LOCK_FILE
    try:
        fd = os.open(path, os.O_RDWR | os.O_CREAT | os.O_CLOEXEC, 0o640)
    except PermissionError:
        raise ShmError(
            f"{directory} contains files of another user, probably from a start as root: fix their "
            "owner with `chown -R`."
        ) from None
    started_at = time.monotonic()
    while True:
        try:
            fcntl.flock(fd, fcntl.LOCK_EX | fcntl.LOCK_NB)
            break
        except OSError as error:
            owner = os.pread(fd, 32, 0).decode(errors="replace").strip()
            if error.errno not in {errno.EAGAIN, errno.EACCES}:
                os.close(fd)
                raise ShmError(f"{path} cannot be locked: {error.strerror}.") from None
            has_owner_exited = owner.isdigit() and not Path("/proc", owner).exists()
            timeout_s = _ORPHAN_EXIT_TIMEOUT_S if has_owner_exited else RUNTIME_DIR_LOCK_TIMEOUT_S
            if time.monotonic() > started_at + timeout_s:
                os.close(fd)
                raise RuntimeDirInUse(f"{directory} is in use by another sipherd (PID {owner}).") from None
            time.sleep(0.01)
    os.ftruncate(fd, 0)
    os.pwrite(fd, f"{os.getpid()}\n".encode(), 0)
    return fd


def is_runtime_dir_in_use(directory: Path) -> bool:
    """Return True if a server holds the directory's lock. The PID in the file may be stale."""
    try:
        fd = os.open(directory / LOCK_FILE, os.O_RDONLY | os.O_CLOEXEC)
    except (FileNotFoundError, NotADirectoryError):
        return False
    try:
        fcntl.flock(fd, fcntl.LOCK_SH | fcntl.LOCK_NB)  # a server that is starting now retries
    except BlockingIOError:
        return True
    finally:
        os.close(fd)
    return False


def supervisor_pid(directory: Path) -> int:
    """Return the PID of the supervisor that uses the directory, or 0 if there is none."""
    if not is_runtime_dir_in_use(directory):
        return 0
    text = (directory / LOCK_FILE).read_text(encoding="ascii").strip()
    return int(text) if text.isdigit() else 0  # the PID may not be written yet


def read_boot_id() -> bytes:
    """Return the kernel's boot ID, which changes with every reboot.

    It is used to detect lock state from an earlier boot, which is invalid.
    """
    try:
        text = Path("/proc/sys/kernel/random/boot_id").read_text(encoding="ascii")
    except OSError:
        return b""
    return bytes.fromhex(text.strip().replace("-", ""))


NODE_SECRET_FILE: Final = "secret"


def load_or_create_node_secret(config: Config) -> bytes:
    """Return the node's secret key, from which Via branches are computed.

    The key is derived from `[node] secret`. Without that setting, a random key is generated once
    and stored in a file in the runtime directory.
    """
    from hashlib import blake2b  # imported late, so that control clients start faster

    if config.node.secret is not None:
        return blake2b(config.node.secret.encode(), digest_size=32).digest()
    path = config.node.runtime_dir / NODE_SECRET_FILE
    try:
        stored = path.read_bytes()
        if len(stored) == 32:
            return stored
    except FileNotFoundError:
        pass
    secret = os.urandom(32)
    fd = os.open(path, os.O_WRONLY | os.O_CREAT | os.O_TRUNC | os.O_CLOEXEC, 0o600)
    with os.fdopen(fd, "wb") as file:
        file.write(secret)
    return secret
