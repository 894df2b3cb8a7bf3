"""Where messages meet tracked calls."""
