"""The record of a fit's resolved settings, and the arguments that repeat the fit."""
