"""The set-ups of docs/asterisk.md, with a scripted PBX that does what Asterisk 16 does."""
