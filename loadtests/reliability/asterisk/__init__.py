"""The set-ups of docs/asterisk.md with a real Asterisk."""
