"""An anchored call that loses its relay session between the ACK and the BYE, and is moved. It needs rtpengine.

Both parties accept a re-INVITE and send RTP, and the audio check finds it.
"""

from __future__ import annotations

import re
import select
import socket
import time
from collections import Counter
from pathlib import Path
from typing import Final

from loadtests.nodes.node_benchmark import NodeBenchmark
from loadtests.nodes.rtpengine import Rtpengine
from loadtests.nodes.worker_benchmark import SDP, build_response, header_value, open_socket
from proxy.features.media.bencode import bencode_loads
from proxy.shm.batch_scan import iter_batches
from workers.runtime.internal_messages import InternalMessage, send_internal_message

MOVED_CALL_OPERATION: Final = "moved-call"
_MAX_EXCHANGES: Final = 50  # of one batch's moves
_RTP_PACKETS: Final = 6
_ANSWER: Final = SDP.replace("o=- 1 1", "o=- 1 2").replace(" 0 8 101", " 0 101").replace("a=rtpmap:8 PCMA/8000\r\n", "")


class MoveBenchmark(NodeBenchmark):
    """The benchmark `media` with a real relay. Each call is moved while `moves_calls` is set."""

    def __init__(self, directory: Path, rtpengine: Rtpengine, batch_size: int) -> None:
        super().__init__(directory, "media", batch_size)
        self.commands = Counter[str]()
        self.moves_calls = True
        self._rtpengine, self._control, self._rtp = rtpengine, open_socket("127.0.0.1"), open_socket("127.0.0.1")
        self._control.settimeout(30)

    def _write_config(self, directory: Path, has_media: bool) -> Path:
        path = super()._write_config(directory, has_media)
        path.write_text(path.read_text() + "move_rate = 100_000\n")
        return path

    def _respond_to_rtpengine(self) -> bool:
        has_responded = False
        while select.select([self.relay], [], [], 0)[0]:
            command, sender = self.relay.recvfrom(65_535)
            self.commands[bencode_loads(command.partition(b" ")[2])[b"command"].decode()] += 1
            self._control.sendto(command, (self._rtpengine.host, self._rtpengine.port))
            self.relay.sendto(self._control.recv(65_535), sender)
            has_responded = True
        return has_responded

    def exchange_datagrams(self, datagrams: list[str], sender: socket.socket) -> tuple[list[str], list[str]]:
        if self.moves_calls and datagrams and datagrams[0].startswith("BYE "):
            self._move_calls()
        return super().exchange_datagrams(datagrams, sender)

    def _move_calls(self) -> None:
        for session_id in self._rtpengine.ng_command("list", limit=1_000)[b"calls"]:
            self._rtpengine.ng_command("delete", **{"call-id": session_id})
        for rows in iter_batches(self.process_context.tables.dialogs.scan, 100):
            for key, _ in rows:
                message = b"0 %d %b" % (self.udp.worker_context.wall_ms, key)
                send_internal_message(self.process_context, 0, InternalMessage.CHECK_MEDIA, message)
        offers: list[str] = []
        for _ in range(_MAX_EXCHANGES):
            if len(offers) < 2 * self.batch_size:
                offers += self._accept_reinvites()
        self._accept_reinvites()
        for offer in offers:
            destination = self._rtpengine.host, int(re.findall(r"m=audio (\d+)", offer)[0])
            for number in range(_RTP_PACKETS):
                self._rtp.sendto(b"\x80\0\0%c" % number + bytes(168), destination)
        time.sleep(0.1)  # until the relay has counted them
        for seconds in (0.6, 0.6, 0.02):
            self.advance_clocks(seconds)
            self._accept_reinvites()

    def _accept_reinvites(self) -> list[str]:
        """Run the worker, queue a 200 for each re-INVITE that it has sent, and return those."""
        self.advance_clocks(0.01)
        invites = []
        received = super().exchange_datagrams([], self.phone_socket)
        for sock, messages in zip((self.phone_socket, self.callee_socket), received, strict=True):
            for invite in (each for each in messages if each.startswith("INVITE ")):
                response = build_response(invite, "200 OK", f"\r\nContact: <{invite.split()[1]}>", _ANSWER)
                assert header_value(invite, "To").count(";tag=") == 1
                sock.sendto(response.encode(), self.server_socket.getsockname())
                invites.append(invite)
        return invites

    def close(self) -> None:
        super().close()
        self._control.close()
        self._rtp.close()
