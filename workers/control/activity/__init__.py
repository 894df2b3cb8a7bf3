"""What an account has done and is doing: its events, its live calls and the SIP messages of its calls."""
