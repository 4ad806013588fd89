"""The code that runs in each worker process: connection setup, training and progress reports to the driver."""
