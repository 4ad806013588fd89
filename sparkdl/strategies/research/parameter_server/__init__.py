"""Sharded parameter servers, to which workers push gradients and from which they pull weights."""
