"""Command-line interfaces of the load tests, and the code that turns their results into reports and charts."""
