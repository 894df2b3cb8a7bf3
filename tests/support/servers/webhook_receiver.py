"""An HTTP server that receives a node's webhook."""

from __future__ import annotations

import base64
import hmac
import json
import threading
from collections.abc import Iterator
from contextlib import contextmanager
from http.server import BaseHTTPRequestHandler, ThreadingHTTPServer
from typing import Any

KEY = b"only-for-tests-of-the-webhook"
SECRET = f"whsec_{base64.b64encode(KEY).decode()}"


class Receiver(BaseHTTPRequestHandler):
    """An HTTP handler that checks the signature and stores the events."""

    events: list[dict[str, Any]]

    def do_POST(self) -> None:
        body = self.rfile.read(int(self.headers["Content-Length"]))
        name, sent_at = self.headers["webhook-id"], self.headers["webhook-timestamp"]
        signed = hmac.digest(KEY, f"{name}.{sent_at}.".encode() + body, "sha256")
        assert self.headers["webhook-signature"] == "v1," + base64.b64encode(signed).decode()
        self.events += json.loads(body)["events"]
        self.send_response(204)
        self.end_headers()

    def log_message(self, *_: object) -> None:
        pass


@contextmanager
def receiving_events(port: int) -> Iterator[list[dict[str, Any]]]:
    """Run a receiver on a port of 127.0.0.1, and yield its growing list of events."""
    events: list[dict[str, Any]] = []
    with ThreadingHTTPServer(("127.0.0.1", port), type("RecordingReceiver", (Receiver,), {"events": events})) as server:
        thread = threading.Thread(target=server.serve_forever, args=(0.01,))
        thread.start()
        try:
            yield events
        finally:
            server.shutdown()
            thread.join()
