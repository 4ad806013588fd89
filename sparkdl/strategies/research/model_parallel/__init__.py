"""Pipeline and tensor parallelism on a grid of data-parallel replicas."""
