"""The timers of a dialog: pings, session timers, timeouts, and the sweep that removes ended calls."""
