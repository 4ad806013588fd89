"""Reading the rows of a fit into shards, and measuring them."""
