"""The configuration of conf/examples/webrtc on real sockets, with rtpengine and the clients."""

from __future__ import annotations

import cmath
import json
import math
import multiprocessing
import shutil
import subprocess
import sys
import wave
from array import array
from collections.abc import Callable, Iterator
from contextlib import ExitStack
from functools import partial
from itertools import cycle
from multiprocessing.connection import Connection
from pathlib import Path
from typing import Any

from loadtests.machine.certificates import generate_certificate
from loadtests.machine.isolation import enter_private_network
from loadtests.machine.namespaces import NamespacesNotPermitted
from loadtests.nodes.rtpengine import Rtpengine
from loadtests.nodes.servers import DOMAIN, PROJECT_ROOT, Sipherd, wait_until
from loadtests.reliability.browsers.chromium import Chromium

EXAMPLE, CLIENTS_DIR = PROJECT_ROOT / "conf/examples/webrtc", PROJECT_ROOT / "build/browsers"
SIP_JS, PJSIP = "sip.js@0.21.2", "pjsua2-python==2.15.1.post1"
SERVER, RELAY, BROWSER, PASSWORD = "192.0.2.10", "192.0.2.11", "198.51.100.2", "a password for this run"
_GATEWAY_HOSTS = {"voicemail": "192.0.2.20", "carrier0": "203.0.113.2"}
_BROWSER_KINDS = ("jssip", "sipjs", "example")
MUSIC_HZ, SAMPLE_RATE, TIMEOUT_S = 300, 8000, 12
# Chromium gathers ICE candidates only on an interface with a default route.
_NETWORK = f"""link add office type veth peer name unused
link set office addrgenmode none up
link set unused addrgenmode none up
address add {BROWSER}/24 dev office
route add default dev office
address add {RELAY}/32 dev lo
route add local 192.0.2.0/24 dev lo src {BROWSER}
route add local 203.0.113.0/24 dev lo
"""


def install_pjsip() -> None:
    """Download PJSIP if it is missing."""
    if not (target := CLIENTS_DIR / "python").exists():
        command = [sys.executable, "-m", "pip", "install", "--quiet", f"--target={target}", PJSIP]
        subprocess.run(command, check=True, stdout=sys.stderr)


def install_clients() -> None:
    """Download JsSIP, SIP.js and PJSIP if they are missing, and bundle the pages."""
    run = partial(subprocess.run, cwd=CLIENTS_DIR, check=True, stdout=sys.stderr)
    shutil.copytree(EXAMPLE / "phone", CLIENTS_DIR, dirs_exist_ok=True)
    shutil.copy(Path(__file__).with_name("web_clients.js"), CLIENTS_DIR)
    install_pjsip()
    if not (CLIENTS_DIR / "node_modules").exists():
        run(["npm", "install", "--no-audit", "--no-fund", SIP_JS])
    run(["npm", "run", "--silent", "build"])
    run(["node_modules/.bin/esbuild", "web_clients.js", "--bundle", "--log-level=warning", "--outfile=clients.js"])


class Client:
    """A phone in a browser tab or in a PJSIP process. Unknown attributes are the methods of that phone."""

    def __init__(self, kind: str, user: str, uri: str, tone_hz: int, invoke: Callable[..., Any]) -> None:
        self.kind, self.user, self.uri, self.tone_hz, self._invoke = kind, user, uri, tone_hz, invoke
        self.is_browser = kind in _BROWSER_KINDS

    def __getattr__(self, name: str) -> Callable[..., Any]:
        return partial(self._invoke, name)

    def expect(self, state: str) -> None:
        """Wait until the latest call is "ringing", "up" or "ended"."""
        assert wait_until(lambda: self.states()[-1:] == [state], TIMEOUT_S, 0.1), (
            f"{self.user} is {self.states()}, not {state}"
        )

    def expect_tone(self, tone_hz: int) -> None:
        """Wait until the decoded audio of the latest call is that tone."""
        is_heard = wait_until(lambda: is_tone(self.record(0.3)[-960:], tone_hz), TIMEOUT_S, 0.05)
        assert is_heard, f"{self.user} does not hear {tone_hz} Hz in {self.states()}"


def is_tone(samples: list[int], tone_hz: int) -> bool:
    """Return True if the audio is loud and has most of its energy at one frequency, in blocks of 10 ms."""
    phases = [cmath.exp(2j * math.pi * tone_hz * index / SAMPLE_RATE) for index in range(80)]
    blocks = [samples[start : start + 80] for start in range(0, len(samples), 80)]
    tone_energy = sum(abs(sum(map(complex.__mul__, phases, block))) ** 2 / 40 for block in blocks)
    return tone_energy > max(0.7 * sum(sample * sample for sample in samples), 1000**2 * len(samples))


def _run_softphone(pipe: Connection, *arguments: Any) -> None:
    sys.path.append(str(CLIENTS_DIR / "python"))
    from loadtests.reliability.browsers.softphone import Softphone

    Softphone(*arguments).serve(pipe)


def start_softphone(stack: ExitStack, *arguments: object) -> Callable[..., Any]:
    """Run a `Softphone` in a new process, and return a function that calls its methods by name."""
    pipe, child_end = multiprocessing.Pipe()
    process = multiprocessing.get_context("fork").Process(target=_run_softphone, args=(child_end, *arguments))
    process.start()
    child_end.close()
    stack.callback(process.join)
    stack.callback(process.kill)

    def invoke(name: str, *arguments: object) -> Any:
        pipe.send((name, arguments))
        if isinstance(result := pipe.recv(), Exception):
            raise result
        return result

    return invoke


def open_web_client(browser: Chromium, kind: str, account: tuple[str, str, str], tone_hz: int) -> Callable[..., Any]:
    """Open a client with its server, URI and password, and return a function that calls its methods by name."""
    evaluate = partial(browser.evaluate, browser.open_tab(CLIENTS_DIR / "index.html"))
    for script in (Path(__file__).with_name("instruments.js"), CLIENTS_DIR / "clients.js"):
        evaluate(script.read_text())
    evaluate(f"var toneHz = {tone_hz}, client = new clientClasses.{kind}(...{json.dumps(account)})")
    return lambda name, *arguments: evaluate(f"client.{name}(...{json.dumps(arguments)})")


class Office:
    """The servers and all clients, in a private network namespace. `stack` stops them."""

    def __init__(self, directory: Path, stack: ExitStack) -> None:
        if not enter_private_network():
            raise NamespacesNotPermitted("this test needs a network namespace")
        subprocess.run(["ip", "-batch", "-"], input=_NETWORK, text=True, check=True)
        self.directory, self.stack = directory, stack
        self.clients: dict[tuple[str, str], Client] = {}
        self._uris: dict[str, str] = {}  # by user
        self._slots = cycle((701, 702, 703))
        self.relay = stack.enter_context(Rtpengine(directory, networks={"default": RELAY}))
        self.server = Sipherd(directory, 5060)
        self._configure_server()
        stack.enter_context(self.server)
        self.start_gateways()  # before the health check marks them as down
        self.chromium = Chromium(directory)
        stack.callback(self.chromium.close)

    def read_setup(self) -> tuple[str, str]:
        """Return the configuration and the policy."""
        return (EXAMPLE / "office.toml").read_text(), (EXAMPLE / "office.py").read_text()

    def start_gateways(self) -> None:
        self.client("pjsip", "voicemail")

    def new_number(self, user: str) -> str:
        """Return the user part of a new user's SIP address."""
        return user

    def find_faults(self) -> Iterator[str]:
        """Yield what is wrong after all calls have ended."""
        if not wait_until(lambda: not self.relay.active_call_ids(), TIMEOUT_S, 0.5):
            yield f"the relay still has {self.relay.active_call_ids()}"
        if self.server.count_tracebacks():
            yield "the server has logged a traceback"

    def _configure_server(self) -> None:
        music = self.directory / "waiting.wav"
        with wave.open(str(music), "wb") as file:
            file.setparams((1, 2, SAMPLE_RATE, 0, "NONE", ""))
            second = [round(8000 * math.sin(math.tau * MUSIC_HZ * index / SAMPLE_RATE)) for index in range(SAMPLE_RATE)]
            file.writeframes(array("h", second * 20).tobytes())
        generate_certificate(self.directory)
        config, policy = self.read_setup()
        (self.directory / "office.py").write_text(policy)
        config = config.replace('"tls.', '"server.').replace("/var/lib/sipherd", str(self.server.runtime_dir))
        config = config.replace("/var/lib/rtpengine", str(self.directory)).replace("127.0.0.1:2223", self.relay.address)
        self.server.host = SERVER
        self.server.config_path.write_text(config + "[workers]\nudp = 2\ndrain_seconds = 0\n")
        self._run_command("db", "create")

    def _run_command(self, *arguments: str) -> None:
        result = self.server.run_command(*arguments, "-c", str(self.server.config_path), stdin_text=PASSWORD)
        assert result.returncode == 0, result.stderr

    def block_port(self, port: int) -> None:
        """Drop the UDP traffic of one of the browser's ports."""
        rules = f"ip saddr {BROWSER} udp sport {port} drop; ip daddr {BROWSER} udp dport {port} drop;"
        table = f"table ip office {{ chain input {{ type filter hook input priority 0; {rules} }}; }}"
        subprocess.run(["nft", "-f", "-"], input=table, text=True, check=True)

    def next_parking_slot(self) -> str:
        return f"sip:{next(self._slots)}@{DOMAIN}"

    def client(self, kind: str, user: str) -> Client:
        """Return a user's registered client of one kind, which is started on first use."""
        if user not in self._uris:
            self._uris[user] = f"sip:{self.new_number(user)}@{DOMAIN}"
            if user not in _GATEWAY_HOSTS:
                self._run_command("user", "add", self._uris[user].removeprefix("sip:"))
        if (kind, user) not in self.clients:
            tone_hz = MUSIC_HZ + 100 * (len(self.clients) + 1)
            start = self._open_web_client if kind in _BROWSER_KINDS else self._start_softphone
            client = self.clients[kind, user] = Client(
                kind, user, self._uris[user], tone_hz, start(kind, user, tone_hz)
            )
            assert wait_until(client.is_registered, TIMEOUT_S, 0.1), f"{user} cannot register"
        return self.clients[kind, user]

    def _open_web_client(self, kind: str, user: str, tone_hz: int) -> Callable[..., Any]:
        return open_web_client(self.chromium, kind, (f"wss://{SERVER}/", self._uris[user], PASSWORD), tone_hz)

    def _start_softphone(self, kind: str, user: str, tone_hz: int) -> Callable[..., Any]:
        host = _GATEWAY_HOSTS.get(user, f"192.0.2.{100 + len(self.clients)}")
        password, log = "" if user in _GATEWAY_HOSTS else PASSWORD, self.directory / f"{user}.log"
        return start_softphone(self.stack, SERVER, self._uris[user], password, host, tone_hz, kind == "pjsip_srtp", log)
