"""The rules that resolve omitted settings, from the user's settings, a stored model, the data and the strategy."""
