"""The SIP plugin of the Janus WebRTC server. aiortc plays the browser. JANUS_ROOT is where its package is unpacked."""

from __future__ import annotations

import asyncio
import json
import os
import subprocess
import sys
import urllib.request
from pathlib import Path
from typing import Any

import aiortc
from aiortc.mediastreams import AudioStreamTrack

from loadtests.reliability.clients.drivers.protocol import Account, report, serve

_API_URL = "http://127.0.0.1:8088/janus"


def start_janus(directory: Path, local_ip: str) -> None:
    """Start Janus with only its SIP plugin and its HTTP API, and without a STUN server."""
    root, empty = Path(os.environ["JANUS_ROOT"]), directory / "empty"
    for folder, library in (("plugins", "libjanus_sip.so"), ("transports", "libjanus_http.so")):
        (directory / folder).mkdir()
        (directory / folder / library).symlink_to(next(root.glob(f"usr/lib/*/janus/{folder}/{library}")))
    folders = {"configs": directory, "events": empty, "loggers": empty}
    folders |= {name: directory / name for name in ("plugins", "transports")}
    settings_by_file = {
        "janus": {f"{name}_folder": str(path) for name, path in folders.items()} | {"session_timeout": 0},
        "janus.transport.http": {"http": True, "ip": "127.0.0.1", "port": 8088, "base_path": "/janus"},
        "janus.plugin.sip": {"local_ip": local_ip, "behind_nat": True},
    }
    for name, settings in settings_by_file.items():
        lines = "".join(f"  {key} = {json.dumps(value)}\n" for key, value in settings.items())
        (directory / f"{name}.jcfg").write_text(f"general: {{\n{lines}}}\n")
    command = [root / "usr/bin/janus", f"--configs-folder={directory}", f"--config={directory}/janus.jcfg"]
    subprocess.Popen([*command, "--disable-colors"], stdin=subprocess.DEVNULL)


async def call_api(path: str, request: dict[str, Any] | None = None) -> dict[str, Any]:
    """Post a request, or without one wait for the session's next event."""
    data = request and json.dumps(request | {"transaction": "0"}).encode()
    with await asyncio.to_thread(urllib.request.urlopen, _API_URL + path, data) as response:
        return json.load(response)


class EchoTrack(AudioStreamTrack):
    """Silence, overwritten with the latest samples of the remote track."""

    samples = b""

    async def follow(self, remote: aiortc.MediaStreamTrack) -> None:
        while True:
            frame = await remote.recv()
            self.samples = bytes(frame.planes[0])[: 2 * frame.samples]

    async def recv(self) -> Any:
        frame = await super().recv()
        if len(self.samples) == 2 * frame.samples:
            frame.planes[0].update(self.samples)
        self.samples = b""
        return frame


class JanusDriver:
    """One handle of the SIP plugin, with the peer connection of its latest call."""

    def __init__(self, account: Account, handle_path: str) -> None:
        self._account, self._handle_path = account, handle_path
        self._connection: aiortc.RTCPeerConnection | None = None
        self._offer = ""

    async def send(self, request: str, has_sdp: bool = False, **options: object) -> None:
        message: dict[str, Any] = {"janus": "message", "body": {"request": request, **options}}
        if has_sdp:
            description = self._connection.localDescription
            message["jsep"] = {"type": description.type, "sdp": description.sdp, "trickle": False}
        await call_api(self._handle_path, message)

    def _open_connection(self) -> None:
        self._connection, echo = aiortc.RTCPeerConnection(aiortc.RTCConfiguration(iceServers=[])), EchoTrack()
        self._connection.on("track", echo.follow)
        codecs = aiortc.RTCRtpSender.getCapabilities("audio").codecs
        self._connection.addTransceiver(echo).setCodecPreferences([x for x in codecs if x.mimeType == "audio/PCMU"])

    async def _send_answer(self, request: str) -> None:
        await self._connection.setRemoteDescription(aiortc.RTCSessionDescription(self._offer, "offer"))
        await self._connection.setLocalDescription(await self._connection.createAnswer())
        await self.send(request, has_sdp=True)

    async def follow_events(self, session_path: str) -> None:
        while True:
            message = await call_api(session_path)
            data, jsep = message.get("plugindata", {}).get("data", {}), message.get("jsep", {})
            print(message["janus"], data)
            if jsep.get("type") == "offer":
                self._offer = jsep["sdp"]
            elif jsep and self._connection.signalingState == "have-local-offer":
                await self._connection.setRemoteDescription(aiortc.RTCSessionDescription(jsep["sdp"], "answer"))
            await self._on_event(data.get("result", {}).get("event"))

    async def _on_event(self, event: str | None) -> None:
        if event == "incomingcall":
            report("ringing")
        elif event == "updatingcall":
            await self._send_answer("update")
        elif event == "hangup":
            if self._connection is not None:
                await self._connection.close()
            report("ended")

    async def dial(self, number: str) -> None:
        self._open_connection()
        await self._connection.setLocalDescription(await self._connection.createOffer())
        await self.send("call", has_sdp=True, uri=self._account.format_uri(number))

    async def answer(self) -> None:
        self._open_connection()
        await self._send_answer("accept")

    async def hold(self) -> None:
        await self.send("hold")

    async def resume(self) -> None:
        await self.send("unhold")

    async def transfer(self, number: str) -> None:
        await self.send("transfer", uri=self._account.format_uri(number))

    async def hang_up(self) -> None:
        await self.send("hangup")


async def create_session() -> str:
    """Return the path of a new session, once Janus has started."""
    while True:
        try:
            return f"/{(await call_api('', {'janus': 'create'}))['data']['id']}"
        except OSError:
            await asyncio.sleep(0.2)


async def main(account: Account) -> None:
    start_janus(Path.cwd(), account.local_ip)
    session_path = await create_session()
    handle = await call_api(session_path, {"janus": "attach", "plugin": "janus.plugin.sip"})
    driver = JanusDriver(account, f"{session_path}/{handle['data']['id']}")
    await driver.send(
        "register",
        username=account.format_uri(account.user),
        secret=account.password,
        proxy=f"sip:{account.domain}",
        outbound_proxy=f"sip:{account.server};transport={account.transport}",
        **{f"force_{account.transport}": True},
    )
    await asyncio.gather(driver.follow_events(session_path), serve(driver))


if __name__ == "__main__":
    asyncio.run(main(Account(*sys.argv[1:])))
