"""Resolution of the defaults: from the user's settings, a stored model, the data and the strategy to plain values.

Only this package asks whether a setting was omitted. Only the rules of local steps see the cluster.
"""
