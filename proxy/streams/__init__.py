"""I/O-free logic for TCP, TLS and WebSocket: framing, keepalives and request retransmission."""
