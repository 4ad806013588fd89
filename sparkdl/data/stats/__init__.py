"""Dataset statistics, collected in one pass and merged across tasks."""
