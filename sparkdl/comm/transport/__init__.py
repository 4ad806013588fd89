"""Point-to-point transports between threads, over TCP and through shared memory."""
