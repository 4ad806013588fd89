"""One module for each `model_type` of transformers. `sparkdl.pretrained.registry` finds their `ARCHITECTURE`."""
