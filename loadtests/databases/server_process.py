"""The process of a database server, whatever is done to it."""

from __future__ import annotations

import os
import signal
import subprocess


class ServerProcess:
    """What can be killed, frozen and started again."""

    process: subprocess.Popen[bytes] | None = None

    def start(self) -> None:
        """Start it and wait until it answers."""
        raise NotImplementedError

    def signal(self, number: signal.Signals) -> None:
        """Send the server a signal; one that freezes or kills it has done so afterwards."""
        assert self.process is not None
        self.process.send_signal(number)
        if number == signal.SIGKILL:
            self.process.wait()
        elif number == signal.SIGSTOP and self.is_up:
            # Its threads go on answering until the one that takes the signal has had a processor.
            os.waitid(os.P_PID, self.process.pid, os.WSTOPPED | os.WEXITED | os.WNOWAIT)

    @property
    def is_up(self) -> bool:
        """Whether its process lives."""
        return self.process is not None and self.process.poll() is None

    def revive(self) -> None:
        """Let it run, whatever was done to it."""
        assert self.process is not None
        if self.is_up:
            self.process.send_signal(signal.SIGCONT)
        else:
            self.start()

    def stop(self) -> None:
        """End it, however it is."""
        if self.process is not None and self.process.poll() is None:
            self.process.send_signal(signal.SIGCONT)
            self.process.kill()
            self.process.wait()
