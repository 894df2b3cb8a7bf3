"""Media anchoring: calls whose RTP passes through a media relay (rtpengine)."""
