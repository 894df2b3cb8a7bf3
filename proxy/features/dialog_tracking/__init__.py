"""Dialog tracking as seen from routing: applies forwarded messages to dialog records."""
