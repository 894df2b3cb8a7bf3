"""The lookups process: performs HTTP requests on behalf of policies."""
