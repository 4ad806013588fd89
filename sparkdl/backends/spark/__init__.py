"""Backends that run training workers as Spark tasks, in classic or Spark Connect sessions."""
