"""The parts of `sparkdl submit`: what it ships, and how it learns the outcome of a driver on the cluster."""
