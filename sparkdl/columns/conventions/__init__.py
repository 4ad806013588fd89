"""Converters from common text dataset formats to chat messages and to tagged words."""
