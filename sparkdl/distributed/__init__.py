"""Runtime shared by all strategies whose workers communicate directly.

`worker` runs the training loop on each rank, and `context` defines its interface to a strategy. `driver` receives the
ranks' reports, runs callbacks and handles failures. `protocol` defines the messages between the two.
"""
