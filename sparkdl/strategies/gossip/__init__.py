"""Decentralized training, in which workers average their weights with a few neighbors."""
