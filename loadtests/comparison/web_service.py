"""An HTTP server that answers every GET with the same text: `web_service.py PORT TEXT`."""

from __future__ import annotations

import selectors
import socket
import sys

END_OF_HEADERS = b"\r\n\r\n"


def serve(port: int, text: str) -> None:
    """Respond to every HTTP request on 127.0.0.1:`port` with the body `text`, until killed.
    Connections are kept alive.
    """
    response = (f"HTTP/1.1 200 OK\r\nContent-Type: text/plain\r\nContent-Length: {len(text)}\r\n\r\n{text}").encode()
    selector = selectors.DefaultSelector()
    listener = socket.create_server(("127.0.0.1", port), backlog=1_024)
    selector.register(listener, selectors.EVENT_READ)
    received: dict[int, tuple[socket.socket, bytes]] = {}
    while True:
        for key, _ in selector.select():
            if key.fileobj is listener:
                connection = listener.accept()[0]
                received[selector.register(connection, selectors.EVENT_READ).fd] = connection, b""
                continue
            connection, buffered = received.pop(key.fd)
            try:
                data = connection.recv(65_536)
                *requests, rest = (buffered + data).split(END_OF_HEADERS)
                connection.sendall(response * len(requests))
            except ConnectionError:
                data = rest = b""
            if data:
                received[key.fd] = connection, rest
            else:
                selector.unregister(connection)
                connection.close()


if __name__ == "__main__":
    serve(int(sys.argv[1]), sys.argv[2])
