"""The ways in which folders hold images, masks and documents, for the readers with and without Spark."""
