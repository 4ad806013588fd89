"""Memory-mapped shard files and the minibatches read from them."""
