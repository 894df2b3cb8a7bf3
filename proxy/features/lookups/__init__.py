"""What a policy waits for."""
