"""One module per subcommand. Each defines `parse_args(argv)` and `run(args)`, which returns the exit code."""

COMMANDS = {
    "train": "train a model from a data file or a configuration",
    "evaluate": "compute the metrics of a model on labeled data",
    "predict": "write the predictions of a model",
    "serve": "serve a model over HTTP",
    "init": "generate a configuration file from a data file",
    "tune": "search for hyperparameters",
    "retrain": "update the production model with new partitions",
    "replay": "measure retraining on past partitions",
    "monitor": "check stored predictions for drift and a worse metric",
    "registry": "list, compare, roll back and pin model versions",
    "erase": "remove deleted rows from the model and its versions",
    "report": "compare models in an HTML report",
    "pack": "pack a Python environment for a cluster",
    "submit": "run a command on a cluster with spark-submit",
    "doctor": "check that a cluster is ready for training",
    "plan": "recommend a strategy and a worker count",
    "simulate": "estimate throughput on clusters of any size",
}
