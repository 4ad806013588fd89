"""Training dashboard: collects metrics and timings in bounded memory, and shows them live or as an HTML report."""
