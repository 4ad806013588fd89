"""The kind `Events`: a history of events in each row, whose fields are read like the columns of a table."""
