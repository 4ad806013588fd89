"""Collectives, many workers, and the error of the simulator."""
