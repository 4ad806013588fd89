"""Partition manifests and training windows."""
