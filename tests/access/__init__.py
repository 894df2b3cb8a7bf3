"""The table of permissions in SECURITY.md, against every actor, identity header and way of addressing."""
