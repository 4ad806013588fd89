"""The replay: many tiny fits, whose weights and predictions are compared between a base commit and the work tree."""
