"""Moves the media of established calls to another relay, after a failure or by command (rule R36)."""
