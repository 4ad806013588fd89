"""The HTTP server of `sparkdl serve`, which speaks MLflow's scoring protocol."""
