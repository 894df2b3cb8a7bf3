"""End-to-end tests with real programs against a running server."""
