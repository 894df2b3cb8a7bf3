"""Tools for testing a policy without a running server."""
