"""Entry point of `sipherd`: runs a command and turns errors into readable messages."""

from __future__ import annotations

import atexit
import gc
import os
import sys

from proxy.errors import ConfigError, ExitStatus, SipherdError
from sipherd.cli.command_line import run_command
from workers.supervisor.upgrade_environment import UPGRADE_DRY_RUN_ENV_VAR, UPGRADE_STATE_FD_ENV_VAR
from workers.system.pure_python import use_pure_python_unless_fully_compiled

# raised by Rust extension modules when out of memory; not importable
RUST_PANIC_EXCEPTION_NAME = "PanicException"
EXIT_INTERRUPTED = 130  # shell convention for SIGINT
_COMMAND_GC_THRESHOLD = 200_000  # more objects than a command's imports create
_CDR_COMMAND_NICENESS = 10  # a query can fill a core for minutes, which the server's calls need first


def main() -> None:
    """Run the command line; report expected errors as a message and an exit status."""
    use_pure_python_unless_fully_compiled()
    atexit.register(gc.freeze)  # collecting the imported modules at exit would take a quarter of a command's time
    if sys.argv[1:2] != ["run"]:
        gc.set_threshold(_COMMAND_GC_THRESHOLD)
    if sys.argv[1:2] == ["cdr"]:
        os.nice(_CDR_COMMAND_NICENESS)
    try:
        try:
            raise SystemExit(run_command(sys.argv[1:]))
        finally:
            print(end="", flush=True)
    except ConfigError as error:
        _roll_back_upgrade(" ".join(error.errors))
        _exit_with_error(*error.errors, status=error.exit_status)
    except SipherdError as error:
        _roll_back_upgrade(str(error))
        _exit_with_error(f"sipherd: {str(error).removesuffix('.')}.", status=error.exit_status)
    except BrokenPipeError:  # such as `| head`, which has read enough
        _roll_back_upgrade("its output pipe was closed")
        os.dup2(os.open(os.devnull, os.O_WRONLY), sys.stdout.fileno())
    except OSError as error:
        _roll_back_upgrade(str(error))
        _exit_with_error(f"sipherd: {error.filename or 'the system'}: {os.strerror(error.errno or 0)}.")
    except MemoryError:
        _roll_back_upgrade("out of memory")
        _exit_with_error("sipherd: out of memory.")
    except KeyboardInterrupt:  # the normal way to end `health --watch`
        _roll_back_upgrade("it was interrupted")
        _exit_with_error(status=EXIT_INTERRUPTED)
    except BaseException as error:
        _roll_back_upgrade(repr(error))
        if isinstance(error, SystemError) or type(error).__name__ == RUST_PANIC_EXCEPTION_NAME:
            _exit_with_error(f"sipherd: the Python interpreter failed, probably out of memory: {error}.")
        raise


def _roll_back_upgrade(reason: str) -> None:
    """Go back to the previous sipherd version after this version has failed to start in a live upgrade.

    Do nothing if this process was not started by a live upgrade, or only for its dry run.
    """
    if UPGRADE_STATE_FD_ENV_VAR in os.environ and UPGRADE_DRY_RUN_ENV_VAR not in os.environ:
        from workers.start import roll_back_upgrade

        roll_back_upgrade(reason)


def _exit_with_error(*messages: str, status: int = ExitStatus.FAILED) -> None:
    from workers.system.journal import ERROR_PREFIX, is_journal

    for message in messages:
        print(ERROR_PREFIX * is_journal(2) + message, file=sys.stderr)
    raise SystemExit(status)
