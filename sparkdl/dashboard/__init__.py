"""Training dashboard: collects a size-bounded record of each fit and shows it live or as an HTML report."""
