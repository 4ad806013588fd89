"""The `data` argument of the API as a `Source`, which has the same methods on Spark and without it."""
