"""Generation on a device, with the weights, the key-value cache and the choice of tokens in its memory."""
