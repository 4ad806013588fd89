"""The point-in-time join that gives each row its latest earlier events."""
