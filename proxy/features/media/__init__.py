"""Calls whose media a relay (rtpengine) carries."""
