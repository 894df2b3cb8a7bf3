"""A PJSIP user agent without a sound device. PJSIP allows one per process, so each runs in a process of its own."""

from __future__ import annotations

import importlib
import multiprocessing
from multiprocessing.connection import Connection
from typing import Any


class UserAgent:
    """The handle of a user agent that answers every call. With a `registrar`, it registers there over TLS."""

    def __init__(self, aor: str, host: str, port: int, registrar: str = "") -> None:
        self._pipe, child_pipe = multiprocessing.Pipe()
        self.process = multiprocessing.Process(target=_serve, args=(child_pipe, aor, host, port, registrar))
        self.process.start()
        child_pipe.close()

    def ask(self, command: str, argument: str | int = "") -> list[str]:
        """Run `dial URI`, `hang_up INDEX` or `list`. Return the state and the last status of each call."""
        self._pipe.send((command, argument))
        return list(self._pipe.recv())


def _start_endpoint(pj: Any, host: str, port: int, uses_tls: bool) -> Any:
    endpoint, config, transport = pj.Endpoint(), pj.EpConfig(), pj.TransportConfig()
    config.uaConfig.threadCnt = config.logConfig.consoleLevel = config.logConfig.level = 0
    transport.boundAddress, transport.port = host, port
    endpoint.libCreate()
    endpoint.libInit(config)
    endpoint.transportCreate(pj.PJSIP_TRANSPORT_TLS if uses_tls else pj.PJSIP_TRANSPORT_UDP, transport)
    endpoint.libStart()
    endpoint.audDevManager().setNoDev()
    for codec in endpoint.codecEnum2():  # one codec keeps the INVITE small enough for UDP
        endpoint.codecSetPriority(codec.codecId, int(codec.codecId.startswith("PCMA")))
    return endpoint


def _serve(pipe: Connection, aor: str, host: str, port: int, registrar: str) -> None:
    pj: Any = importlib.import_module("pjsua2")
    endpoint = _start_endpoint(pj, host, port, bool(registrar))
    calls: list[Any] = []
    options = pj.CallOpParam(True)
    options.statusCode, options.opt.videoCount, options.opt.textCount = 200, 0, 0

    def on_call_state(call: Any, _: object) -> None:
        info = call.getInfo()
        call.state = f"{info.stateText} {info.lastStatusCode}"

    def on_incoming_call(account: Any, event: Any) -> None:
        calls.append(call_class(account, event.callId))
        calls[-1].answer(options)

    call_class = type("Call", (pj.Call,), {"onCallState": on_call_state, "state": ""})
    account, config = type("Account", (pj.Account,), {"onIncomingCall": on_incoming_call})(), pj.AccountConfig()
    config.idUri, config.regConfig.registrarUri = aor, registrar
    config.mediaConfig.transportConfig.boundAddress = host
    if registrar:
        config.sipConfig.proxies.append(registrar + ";lr")
    account.create(config, True)
    while True:
        endpoint.libHandleEvents(100)
        if pipe.poll():
            command, argument = pipe.recv()
            if command == "dial":
                calls.append(call_class(account))
                calls[-1].makeCall(argument, options)
            elif command == "hang_up" and calls[argument].isActive():
                calls[argument].hangup(options)
            pipe.send([call.state for call in calls])
