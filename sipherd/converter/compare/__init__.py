"""`sipherd convert --compare`: plays the same calls to the old server and to sipherd."""
