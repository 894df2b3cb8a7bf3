"""Call forwarding by 3xx response."""
