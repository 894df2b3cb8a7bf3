"""Small tools for policies: shared tables, bans, counters, dial plan and rate limits."""
