"""The streams process, which owns all TCP, TLS and WebSocket connections."""
