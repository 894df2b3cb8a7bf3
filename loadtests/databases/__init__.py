"""Real database servers for tests, and a fault-injecting proxy in front of them."""
