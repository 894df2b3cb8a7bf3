"""Runs Debian's baresip 1.0 without audio hardware, controlled through its ctrl_tcp module.

baresip plays a tone from a WAV file, records the decoded audio (sndfile), and reports events on its
control connection as one JSON object per netstring.
"""

from __future__ import annotations

import json
import math
import re
import shutil
import socket
import struct
import subprocess
import time
import wave
from array import array
from collections.abc import Callable
from itertools import count
from pathlib import Path
from typing import Any

from loadtests.machine import processes
from loadtests.machine.ports import find_free_port, release_port
from loadtests.nodes.servers import DOMAIN, wait_until

SAMPLE_RATE = 8000
MODULES = Path("/usr/lib/baresip/modules")
CONFIG = """\
poll_method epoll
sip_listen {local}:{sip}
audio_player aubridge,sink
audio_source aufile,{tone}
audio_alert aubridge,alert
ausrc_format s16
auplay_format s16
auenc_format s16
audec_format s16
audio_buffer 20-160
rtp_ports {rtp}-{rtp_end}
rtp_stats yes
jitter_buffer_delay {jitter_buffer}
net_interface {bare}
module_path {modules}
module g711.so
module srtp.so
{dtls_module}
module sndfile.so
module aufile.so
module aubridge.so
module_tmp account.so
module_app menu.so
module_app ctrl_tcp.so
ctrl_tcp_listen 127.0.0.1:{ctrl}
snd_path .
ringback_disabled yes
"""


def write_tone(path: Path, hertz: float, seconds: int = 120) -> None:
    """Write a mono 8 kHz WAV file with a pure tone. baresip hangs up when the file ends."""
    step = 2 * math.pi * hertz / SAMPLE_RATE
    samples = array("h", (int(9000 * math.sin(step * i)) for i in range(SAMPLE_RATE))) * seconds
    with wave.open(str(path), "wb") as file:
        file.setnchannels(1)
        file.setsampwidth(2)
        file.setframerate(SAMPLE_RATE)
        file.writeframes(samples.tobytes())


def tone_share(path: Path, hertz: float, after: int = 0) -> tuple[float, float]:
    """Return a recording's seconds of audio and the fraction of its energy at `hertz`.

    The first `after` bytes of the file are skipped.
    """
    raw = path.read_bytes()  # the length in the header is wrong while the file is being written
    raw = raw[max(44, after + after % 2) :]
    samples = struct.unpack(f"<{len(raw) // 2}h", raw[: len(raw) // 2 * 2])
    loud = [sample for sample in samples if abs(sample) > 50]
    if len(loud) < SAMPLE_RATE // 4:
        return len(loud) / SAMPLE_RATE, 0.0
    best, block = 0.0, 400  # 50 ms: long enough to tell tones apart, short enough for a lost packet
    for start in range(0, len(samples) - block, block):
        piece = samples[start : start + block]
        energy = sum(s * s for s in piece)
        coefficient, a, b = 2 * math.cos(2 * math.pi * hertz / SAMPLE_RATE), 0.0, 0.0
        for sample in piece:  # Goertzel
            a, b = sample + coefficient * a - b, a
        power = a * a + b * b - coefficient * a * b
        best = max(best, 2 * power / (block * energy) if energy else 0.0)
    return len(loud) / SAMPLE_RATE, best


class Baresip:
    """A baresip softphone with its own directory, SIP port, RTP ports and control connection."""

    def __init__(
        self,
        directory: Path,
        user: str,
        server_port: int,
        *,
        local: str = "127.0.0.1",
        tone: float = 440.0,
        answer_mode: str = "manual",
        expires: int = 600,
        outbound: bool = True,
        password: str = "none",
        transport: str = "udp",
        server_host: str = "",
        more: str = "",
        has_jitter_buffer: bool = True,
        domain: str = DOMAIN,
    ) -> None:
        if not shutil.which("baresip"):
            raise AssertionError("baresip is missing: apt-get install baresip (./test does it)")
        directory.mkdir()
        self.directory, self.user, self.tone = directory, user, tone
        self.ctrl_port, self.sip_port, rtp = map(find_free_port, (1, 2, 22))  # SIP + TLS
        self.reserved_ports = range(rtp, rtp + 22)
        rtp += rtp % 2  # RTP takes even ports
        self.rtp_ports = range(rtp, rtp + 20)
        host = f"[{local}]" if ":" in local else local
        self.server = f"{server_host or host}:{server_port}"
        self.domain = domain if outbound else self.server
        route = f';outbound="sip:{self.server};transport={transport}"' if outbound else ""
        write_tone(directory / "tone.wav", tone)
        (directory / "config").write_text(
            CONFIG.format(
                local=host,
                bare=local,
                sip=self.sip_port,
                tone=directory / "tone.wav",
                rtp=rtp,
                rtp_end=rtp + 19,
                jitter_buffer="1-5" if has_jitter_buffer else "0-0",
                modules=MODULES,
                dtls_module="module dtls_srtp.so" * ("dtls_srtp" in more),
                ctrl=self.ctrl_port,
                directory=directory,
            )
        )
        (directory / "accounts").write_text(
            f"<sip:{user}@{self.domain};transport={transport}>;auth_pass={password}"
            f"{route};regint={expires}"
            f";answermode={answer_mode};audio_codecs=PCMU/8000/1{more}\n"
        )
        self._start(directory, ":" in local)

    def _start(self, directory: Path, uses_ipv6: bool) -> None:
        (directory / "contacts").write_text("")
        with (directory / "out.log").open("wb") as out:
            self.process = subprocess.Popen(
                ["baresip", "-f", str(directory), "-6" if uses_ipv6 else "-4"],
                cwd=directory,
                stdin=subprocess.PIPE,
                stdout=out,
                stderr=out,
            )
        self.events: list[dict[str, Any]] = []
        self._buffer = b""
        self._tokens = count(1)
        self.control = self._connect()

    def _connect(self) -> socket.socket:
        deadline = time.monotonic() + 20
        while True:
            try:
                return socket.create_connection(("127.0.0.1", self.ctrl_port), 1)
            except OSError:
                if time.monotonic() > deadline or self.process.poll() is not None:
                    self.process.kill()
                    self.process.communicate()
                    raise AssertionError(f"baresip did not start:\n{self.output}") from None
                time.sleep(0.02)

    @property
    def output(self) -> str:
        """The last 4,000 characters of baresip's output."""
        return (self.directory / "out.log").read_text(errors="replace")[-4000:]

    def _read_object(self, deadline: float) -> dict[str, Any] | None:
        """Return the next JSON object from the control connection, or None on timeout."""
        while True:
            head, colon, rest = self._buffer.partition(b":")
            if colon and len(rest) > int(head):
                self._buffer = rest[int(head) + 1 :]
                decoded: dict[str, Any] = json.loads(rest[: int(head)])
                return decoded
            self.control.settimeout(max(0.001, deadline - time.monotonic()))
            try:
                data = self.control.recv(65_536)
            except TimeoutError:
                return None
            if not data:
                raise AssertionError(f"baresip closed its control connection:\n{self.output}")
            self._buffer += data

    def command(self, name: str, params: str = "") -> str:
        """Run a command and return its output; events received meanwhile are queued."""
        token = str(next(self._tokens))
        text = json.dumps({"command": name, "params": params, "token": token}).encode()
        self.control.sendall(b"%d:%s," % (len(text), text))
        deadline = time.monotonic() + 20
        while (message := self._read_object(deadline)) is not None:
            if message.get("response") and message.get("token") == token:
                # baresip 1.1 resumes a call, and then reports that there was no other call to put on hold.
                is_spurious_error = name == "resume" and message.get("data") == "Invalid argument"
                assert message.get("ok") or is_spurious_error, f"baresip {name} {params}: {message}"
                return re.sub(r"\x1b\[[0-9;]*m", "", message.get("data") or "")
            self.events.append(message)
        raise AssertionError(f"baresip did not respond to {name}:\n{self.output}")

    def wait_event(self, kind: str, timeout: float = 20.0) -> dict[str, Any]:
        """Wait for the next event of a type such as CALL_INCOMING, and return it."""
        deadline = time.monotonic() + timeout
        while True:
            for index, event in enumerate(self.events):
                if event.get("type") == kind:
                    del self.events[: index + 1]
                    return event
            if (message := self._read_object(deadline)) is None:
                seen = [event.get("type") for event in self.events]
                raise AssertionError(f"{self.user}: no {kind}, saw {seen}\n{self.output}")
            self.events.append(message)

    def wait_registered(self, timeout: float = 20.0) -> None:
        """Wait until its account is registered (the event may come before our connection)."""
        deadline = time.monotonic() + timeout
        while "200 OK" not in self.output:
            assert time.monotonic() < deadline, f"{self.user} is not registered:\n{self.output}"
            time.sleep(0.02)

    def recording(self) -> Path:
        """Return the newest recording of the audio that this phone received."""
        paths = sorted(self.directory.glob("dump-*-dec.wav"), key=lambda p: p.stat().st_mtime)
        assert paths, f"{self.user} recorded nothing:\n{self.output}"
        return paths[-1]

    def has_received_tone(self, hertz: float, since: tuple[Path, int] | None = None) -> bool:
        """Return True if the newest recording contains at least half a second of this tone.

        `since` is a file and its earlier length; audio before that point is ignored.
        """
        if not list(self.directory.glob("dump-*-dec.wav")):
            return False
        path = self.recording()
        after = since[1] if since is not None and since[0] == path else 0
        seconds, share = tone_share(path, hertz, after)
        return seconds >= 0.5 and share > 0.8

    def media_source(self) -> int:
        """Return the source port of the latest incoming RTP stream."""
        ports = re.findall(r"incoming rtp for 'audio' established, receiving from \S+:(\d+)", self.output)
        assert ports, f"{self.user} received no RTP:\n{self.output}"
        return int(ports[-1])

    def stop(self) -> None:
        """Stop baresip, killing it if necessary, and release its RTP ports."""
        for port in self.reserved_ports:
            release_port(port)
        self.control.close()
        if self.process.stdin:
            self.process.stdin.close()
        if self.process.poll() is None:
            self.process.terminate()
            try:
                self.process.wait(3)
            except subprocess.TimeoutExpired:
                processes.kill_tree(self.process.pid)
                self.process.wait()


def wait_for_two_way_audio(caller: Baresip, callee: Baresip) -> None:
    """Wait until each phone has received the other's tone."""
    assert wait_until(lambda: callee.has_received_tone(caller.tone), 20, 0.1), callee.output
    assert wait_until(lambda: caller.has_received_tone(callee.tone), 20, 0.1), caller.output


def call_and_check_audio(caller: Baresip, callee: Baresip) -> None:
    """Make a call, check two-way audio directly between the phones, and hang up."""
    caller.command("dial", f"sip:{callee.user}@{callee.domain}")
    callee.wait_event("CALL_INCOMING")
    callee.command("accept")
    caller.wait_event("CALL_ESTABLISHED")
    callee.wait_event("CALL_ESTABLISHED")
    wait_for_two_way_audio(caller, callee)
    assert callee.media_source() in caller.rtp_ports
    assert caller.media_source() in callee.rtp_ports
    caller.command("hangup")
    callee.wait_event("CALL_CLOSED")


def start_external_call(start: Callable[..., Baresip], callee: Baresip) -> Baresip:
    """Start an unregistered caller, connect it to an auto-answering phone, and return it once both have audio.

    A transfer must not come sooner. If the SSRC changes after only one packet, baresip does not flush its jitter
    buffer, and drops the new stream if its sequence numbers are lower.
    """
    caller = start("49301234567", tone=440.0, expires=0)
    caller.command("dial", f"sip:{callee.user}@{callee.domain}")
    for phone in (caller, callee):
        phone.wait_event("CALL_ESTABLISHED")
    wait_for_two_way_audio(caller, callee)
    return caller
