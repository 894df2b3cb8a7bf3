"""The runtime folder: private to one server at a time."""

from __future__ import annotations

import errno
import fcntl
import os
import time
from pathlib import Path
from typing import TYPE_CHECKING, Final

from proxy.errors import ExitStatus, ShmError

if TYPE_CHECKING:  # else whoever asks a server would load all that checks a configuration
    from workers.settings.sections import Config

LOCK: Final = "sipherd.lock"
CONTROL_SOCKET: Final = "control.sock"
HISTORY: Final = "history.ring"
DAY: Final = "day.json"  # the last 24 hours in numbers
MESSAGES: Final = "messages.ring"  # copies of traces, for the status page
WEBHOOK: Final = "webhook.ring"  # events on their way to `[webhook] url`
LOCK_WAIT_S: Final = 2.0  # how long processes of a killed supervisor may take to be gone


class FolderInUse(ShmError):
    """Another server has the folder."""

    exit_status = ExitStatus.IN_USE


def prepare_folder(folder: Path) -> None:
    """Make the runtime folder, private to this user, and see that it can be written to."""
    try:
        folder.mkdir(mode=0o750, parents=True, exist_ok=True)
        probe = folder / ".writable"
        try:
            probe.write_bytes(b"\n")  # an empty file would fit on a full disk
        finally:
            probe.unlink(missing_ok=True)
    except OSError as error:
        raise ShmError(f"{folder} cannot be written to: {error.strerror}.") from None


def lock_folder(folder: Path) -> int:
    """Take the folder for this supervisor; its children inherit the lock and hold it as well."""
    path = folder / LOCK
    try:
        fd = os.open(path, os.O_RDWR | os.O_CREAT | os.O_CLOEXEC, 0o640)
    except PermissionError:
        raise ShmError(
            f"{folder} has files of another user, as a start by root leaves them: `chown -R` "
            "gives them to this one."
        ) from None
    deadline = time.monotonic() + LOCK_WAIT_S
    while True:
        try:
            fcntl.flock(fd, fcntl.LOCK_EX | fcntl.LOCK_NB)
            break
        except OSError as error:
            owner = os.pread(fd, 32, 0).decode(errors="replace").strip()
            if error.errno not in {errno.EAGAIN, errno.EACCES}:
                os.close(fd)
                raise ShmError(f"{path} cannot be locked: {error.strerror}.") from None
            if time.monotonic() > deadline:
                os.close(fd)
                raise FolderInUse(
                    f"{folder} is in use by another sipherd (process {owner})."
                ) from None
            time.sleep(0.01)
    os.ftruncate(fd, 0)
    os.pwrite(fd, f"{os.getpid()}\n".encode(), 0)
    return fd


def is_in_use(folder: Path) -> bool:
    """Whether a server runs there: the number in the file may be that of a dead one."""
    try:
        fd = os.open(folder / LOCK, os.O_RDONLY | os.O_CLOEXEC)
    except (FileNotFoundError, NotADirectoryError):
        return False
    try:
        fcntl.flock(fd, fcntl.LOCK_SH | fcntl.LOCK_NB)  # a server that starts now tries again
    except BlockingIOError:
        return True
    finally:
        os.close(fd)
    return False


def owner_of(folder: Path) -> int:
    """The process number of the supervisor that runs there; 0 if there is none."""
    if not is_in_use(folder):
        return 0
    text = (folder / LOCK).read_text(encoding="ascii").strip()
    return int(text) if text.isdigit() else 0  # it is just being written


def read_boot_id() -> bytes:
    """Which start of the machine this is: lock words of an earlier one mean nothing."""
    try:
        text = Path("/proc/sys/kernel/random/boot_id").read_text(encoding="ascii")
    except OSError:
        return b""
    return bytes.fromhex(text.strip().replace("-", ""))


SECRET: Final = "secret"


def node_secret(config: Config) -> bytes:
    """The key of deterministic branches: from the configuration, or made once and kept."""
    from hashlib import blake2b  # whoever only asks a server need not wait for it

    if config.node.secret is not None:
        return blake2b(config.node.secret.encode(), digest_size=32).digest()
    path = config.node.runtime_dir / SECRET
    try:
        kept = path.read_bytes()
        if len(kept) == 32:
            return kept
    except FileNotFoundError:
        pass
    made = os.urandom(32)
    fd = os.open(path, os.O_WRONLY | os.O_CREAT | os.O_TRUNC | os.O_CLOEXEC, 0o600)
    with os.fdopen(fd, "wb") as file:
        file.write(made)
    return made
