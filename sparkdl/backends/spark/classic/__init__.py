"""The backend for classic Spark sessions."""
