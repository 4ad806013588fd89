"""Converters from the forms in which people keep text data to chats, and to words with tags."""
