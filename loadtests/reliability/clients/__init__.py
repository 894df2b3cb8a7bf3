"""Real SIP clients against the provider tutorial."""
