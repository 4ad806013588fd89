"""The steps of a `LightningModule` as plain modules, which the importer takes. Lightning itself is never imported."""
