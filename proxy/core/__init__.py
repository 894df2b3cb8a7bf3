"""The stateful proxy of RFC 3261 §16. It imports no feature: features attach in hooks.py."""
