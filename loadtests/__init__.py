"""Black-box load, soak and comparison tests against a running server."""
