"""Command lines, reports and charts of the load tests."""
