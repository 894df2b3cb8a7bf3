"""`sipherd cluster apply`, `switchover` and `maintenance`, which change a running cluster from any of its nodes."""
