"""Strategies beyond the four job types: parameter servers, Hogwild, several sites, model parallelism and L-BFGS."""
