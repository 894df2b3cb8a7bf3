"""The UDP worker process: receives, routes and sends SIP messages."""
