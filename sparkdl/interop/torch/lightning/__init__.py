"""Adapters that turn the steps of a `LightningModule` into plain PyTorch modules, without importing Lightning."""
