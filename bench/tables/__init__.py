"""The table model against boosted trees."""
