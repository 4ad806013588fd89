"""Decentralized training, in which workers average their weights with a few neighbors."""

from sparkdl.strategies.gossip.strategy import Gossip

__all__ = ["Gossip"]
