"""Process control shared by the test database servers."""

from __future__ import annotations

import os
import signal
import subprocess


class DatabaseServerProcess:
    """A database server process that can be killed, frozen and restarted."""

    process: subprocess.Popen[bytes] | None = None

    def start(self) -> None:
        """Start the server and wait until it accepts queries."""
        raise NotImplementedError

    def signal(self, signal_number: signal.Signals) -> None:
        """Send a signal to the server; for SIGSTOP and SIGKILL, wait until it takes effect."""
        assert self.process is not None
        self.process.send_signal(signal_number)
        if signal_number == signal.SIGKILL:
            self.process.wait()
        elif signal_number == signal.SIGSTOP and self.is_up:
            # The other threads keep serving until the thread that gets the signal is scheduled.
            os.waitid(os.P_PID, self.process.pid, os.WSTOPPED | os.WEXITED | os.WNOWAIT)

    @property
    def is_up(self) -> bool:
        """Whether the server process is alive."""
        return self.process is not None and self.process.poll() is None

    def resume_or_restart(self) -> None:
        """Resume the server if it is stopped, or restart it if it has exited."""
        assert self.process is not None
        if self.is_up:
            self.process.send_signal(signal.SIGCONT)
        else:
            self.start()

    def stop(self) -> None:
        """Kill the server, whatever its state."""
        if self.process is not None and self.process.poll() is None:
            self.process.send_signal(signal.SIGCONT)
            self.process.kill()
            self.process.wait()
