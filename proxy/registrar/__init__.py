"""The registrar and location service: REGISTER processing, bindings and lookup."""
