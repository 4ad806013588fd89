"""The rules that choose default hyperparameters from the data and the model, never from the cluster.

A stored model resumes and fine-tunes with the rules of its `DataSpec.defaults_version`, so released rules never change.
`selection` says which rules apply to a fit.
"""
