"""Decentralized training, in which workers average their weights with a few neighbors."""

from typing import TYPE_CHECKING

from sparkdl.lazy import export_lazily

if TYPE_CHECKING:
    from sparkdl.strategies.gossip.strategy import Gossip

export_lazily(__name__)

__all__ = ["Gossip"]
