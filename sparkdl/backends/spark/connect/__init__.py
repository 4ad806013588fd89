"""The backend for Spark Connect sessions."""
