"""A PJSIP desk phone whose microphone is a tone. It needs a process of its own."""

from __future__ import annotations

from array import array
from multiprocessing.connection import Connection
from pathlib import Path
from time import monotonic, sleep
from typing import Any

import pjsua2

_WAV_HEADER_BYTES = 44
_STATES = {pjsua2.PJSIP_INV_STATE_CONFIRMED: "up", pjsua2.PJSIP_INV_STATE_DISCONNECTED: "ended"}


def _parameters(status: int = 0, flag: int = 0) -> Any:
    parameters = pjsua2.CallOpParam(True)
    parameters.statusCode, parameters.opt.flag = status, flag
    parameters.opt.videoCount = parameters.opt.textCount = 0
    return parameters


class _Call(pjsua2.Call):
    def __init__(self, phone: Softphone, call_id: int = pjsua2.PJSUA_INVALID_ID) -> None:
        super().__init__(phone, call_id)
        self.phone, self.state = phone, "ringing"
        self.is_negotiating = False
        phone.calls.append(self)

    def has_audio(self) -> bool:
        call = self.getInfo()  # its members are freed with it
        return any(stream.status == pjsua2.PJSUA_CALL_MEDIA_ACTIVE for stream in call.media)

    def onCallState(self, _: Any) -> None:
        call = self.getInfo()
        if self.state == "up":
            self.phone.ledger[call.callIdString] = call.connectDuration.sec + call.connectDuration.msec / 1000
        self.state = _STATES.get(call.state, "ringing")

    def onCallTsxState(self, event: Any) -> None:
        change = event.e.body.tsxState
        transaction, is_message = change.tsx, change.type in (pjsua2.PJSIP_EVENT_TX_MSG, pjsua2.PJSIP_EVENT_RX_MSG)
        if is_message and transaction.method in ("INVITE", "UPDATE") and transaction.role == pjsua2.PJSIP_ROLE_UAC:
            self.is_negotiating = transaction.statusCode < 200

    def onCallMediaState(self, _: Any) -> None:
        if self.has_audio():
            self.phone.microphone.startTransmit(self.getAudioMedia(-1))  # the first active stream

    def onCallReplaced(self, event: Any) -> None:
        event.newCall = _Call(self.phone, event.newCallId)


class Softphone(pjsua2.Account):
    """The methods act on the latest call. Without a password, the phone is a gateway and does not register."""

    def __init__(
        self, server: str, uri: str, password: str, host: str, tone_hz: int, uses_srtp: bool, log: Path
    ) -> None:
        self.endpoint, self.recording = _start_endpoint(host, log, "transport=tls" in server), log.with_suffix(".wav")
        super().__init__()
        self.calls: list[_Call] = []
        self.old_calls: list[_Call] = []  # PJSIP may still call their methods
        self.ledger: dict[str, float] = {}
        self.microphone, tone = pjsua2.ToneGenerator(), pjsua2.ToneDesc()
        tone.freq1, tone.on_msec = tone_hz, 32_000
        self.microphone.createToneGenerator(8000)
        self.microphone.play(pjsua2.ToneDescVector([tone]), True)
        config = pjsua2.AccountConfig()
        config.idUri, config.mediaConfig.transportConfig.boundAddress = uri, host
        config.mediaConfig.srtpUse = pjsua2.PJMEDIA_SRTP_MANDATORY if uses_srtp else pjsua2.PJMEDIA_SRTP_DISABLED
        config.mediaConfig.srtpSecureSignaling = 0
        config.sipConfig.proxies.append(f"sip:{server};lr")
        if password:
            user, _, domain = uri.removeprefix("sip:").partition("@")
            config.regConfig.registrarUri = f"sip:{domain}"
            config.sipConfig.authCreds.append(pjsua2.AuthCredInfo("digest", "*", user, 0, password))
        self.create(config, True)

    def serve(self, pipe: Connection) -> None:
        """Run the methods that arrive on `pipe` until the process is killed."""
        while True:
            self.endpoint.libHandleEvents(20 if self.calls else 100)
            if pipe.poll():
                name, arguments = pipe.recv()
                try:
                    pipe.send(getattr(self, name)(*arguments))
                except pjsua2.Error as error:
                    pipe.send(RuntimeError(error.info()))

    def onIncomingCall(self, event: Any) -> None:
        _Call(self, event.callId).answer(_parameters(180))

    def is_registered(self) -> bool:
        account = self.getInfo()
        return account.regStatus == 200 or not account.regIsConfigured

    def connected_seconds(self) -> dict[str, float]:
        """Return the duration of each answered call that has ended, by Call-ID."""
        return self.ledger

    def states(self) -> list[str]:
        while self.endpoint.libHandleEvents(20) > 0:  # after an answer with two codecs, PJSIP renegotiates
            pass
        return ["negotiating" if call.is_negotiating and call.state == "up" else call.state for call in self.calls]

    def dial(self, uri: str, has_offer: bool = True) -> None:
        _Call(self).makeCall(uri, _parameters(flag=0 if has_offer else pjsua2.PJSUA_CALL_NO_SDP_OFFER))

    def answer(self, status: int = 200) -> None:
        self.calls[-1].answer(_parameters(status))

    def hang_up(self) -> None:
        self.calls[-1].hangup(_parameters(486))

    def hold(self, is_on: bool) -> None:
        call = self.calls[-1]
        call.setHold(_parameters()) if is_on else call.reinvite(_parameters(flag=pjsua2.PJSUA_CALL_UNHOLD))

    def request_offer(self) -> None:
        self.calls[-1].reinvite(_parameters(flag=pjsua2.PJSUA_CALL_NO_SDP_OFFER))

    def transfer(self, uri: str) -> None:
        self.calls[-1].xfer(uri, _parameters())

    def join_calls(self) -> None:
        self.calls[-2].xferReplaces(self.calls[-1], _parameters())

    def record(self, seconds: float) -> list[int]:
        """Return the samples that the latest call plays during the next `seconds`."""
        call = self.calls[-1]
        if call.state == "ended" or not call.has_audio():
            return []
        recorder, deadline = pjsua2.AudioMediaRecorder(), monotonic() + seconds
        self.recording.unlink(missing_ok=True)  # the previous recorder may still write to it
        recorder.createRecorder(str(self.recording))
        call.getAudioMedia(-1).startTransmit(recorder)
        while monotonic() < deadline:
            self.endpoint.libHandleEvents(20)
        del recorder
        sleep(0.05)  # the audio thread flushes the file
        return list(array("h", self.recording.read_bytes()[_WAV_HEADER_BYTES:]))

    def reset(self) -> list[str]:
        self.endpoint.hangupAllCalls()
        self.old_calls += self.calls
        self.calls.clear()
        return []


def _start_endpoint(host: str, log: Path, uses_tls: bool) -> Any:
    endpoint, config, transport = pjsua2.Endpoint(), pjsua2.EpConfig(), pjsua2.TransportConfig()
    config.uaConfig.threadCnt = config.logConfig.consoleLevel = config.medConfig.ecTailLen = 0
    config.uaConfig.mainThreadOnly = config.medConfig.noVad = True
    config.logConfig.filename, config.logConfig.level, config.medConfig.clockRate = str(log), 4, 8000
    config.medConfig.audioFramePtime = 40  # half as many wake-ups
    transport.boundAddress, transport.port = host, 5060
    endpoint.libCreate()
    endpoint.libInit(config)
    endpoint.transportCreate(pjsua2.PJSIP_TRANSPORT_TLS if uses_tls else pjsua2.PJSIP_TRANSPORT_UDP, transport)
    endpoint.libStart()
    endpoint.audDevManager().setNullDev()
    for codec in endpoint.codecEnum2():
        if not codec.codecId.startswith("PCM"):
            endpoint.codecSetPriority(codec.codecId, 0)
    return endpoint
