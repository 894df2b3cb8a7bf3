"""Call forwarding, by the policy or by a phone's 3xx response."""
