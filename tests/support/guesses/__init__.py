"""The replay of the guesses: what each release infers about the same inputs, without training."""
