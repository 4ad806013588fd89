"""Airflow 3 DAG that retrains the flights model every night on the previous day's partition.

PROJECT is the working directory and OPTIONS holds extra arguments. A retry resumes from the last checkpoint. Exit code
3 (missing or invalid data) marks the task as skipped.
"""

from __future__ import annotations

import os
from datetime import UTC, datetime, timedelta

from airflow.providers.standard.operators.bash import BashOperator
from airflow.sdk import DAG

with DAG(
    "retrain_flights",
    schedule="0 3 * * *",
    start_date=datetime(2013, 2, 1, tzinfo=UTC),
    catchup=False,
    max_active_runs=1,  # each run starts from the previous run's model
) as dag:
    BashOperator(
        task_id="retrain",
        bash_command="spark-submit jobs/retrain.py conf/retrain-flights.toml --as-of $NIGHT $OPTIONS",
        env={"NIGHT": "{{ macros.ds_add(ds, -1) }}"},
        cwd=os.environ.get("PROJECT", "."),
        append_env=True,
        skip_on_exit_code=3,
        retries=2,
        retry_delay=timedelta(minutes=10),
    )

if __name__ == "__main__":  # run once: python airflow_flights.py 2013-02-02
    import sys

    run = dag.test(logical_date=datetime.fromisoformat(sys.argv[1]).replace(tzinfo=UTC))
    sys.exit(run.state != "success")
