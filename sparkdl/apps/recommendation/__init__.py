"""Recommendation from implicit feedback: each user's best items in the catalog, given their events."""
