"""Continuing the calls of a crashed worker or of another node, and handling calls while a peer is unreachable."""
