"""Airflow 3 DAG that runs sparkdl predict, retrain and monitor every night on the previous day's partition.

The configuration uses the adaptive retraining policy. nightly.py explains the order, retries a step that crashes, and
skips scoring and monitoring on the first night. Invalid data, a failed step or an alert of the monitor fails the run,
and is mailed to ONCALL through the connection `smtp_default`.
PROJECT is the working directory, and OPTIONS holds extra arguments. The `python` on the PATH must have sparkdl.
"""

from __future__ import annotations

import os
from datetime import UTC, datetime

from airflow.providers.smtp.notifications.smtp import SmtpNotifier
from airflow.providers.standard.operators.bash import BashOperator
from airflow.sdk import DAG

NIGHTLY = "python docs/schedule/nightly.py conf/retrain-adaptive.toml --as-of $NIGHT $OPTIONS"
ONCALL = os.environ.get("ONCALL")


def create_task(step: str) -> BashOperator:
    """Create the task that runs one step of nightly.py."""
    return BashOperator(
        task_id=step,
        bash_command=f"{NIGHTLY} --only {step}",
        env={"NIGHT": "{{ macros.ds_add(ds, -1) }}"},
        cwd=os.environ.get("PROJECT", "."),
        append_env=True,
        trigger_rule="all_done",  # also after a failed step
        retries=0,  # Airflow would also retry an alert
        on_failure_callback=SmtpNotifier(to=ONCALL, from_email=ONCALL) if ONCALL else None,
    )


with DAG(
    "retrain_flights",
    schedule="0 3 * * *",
    start_date=datetime(2013, 1, 8, tzinfo=UTC),
    catchup=False,
    max_active_runs=1,  # each run starts from the previous run's model
) as dag:
    predict, retrain, monitor = map(create_task, ("predict", "retrain", "monitor"))
    predict >> retrain >> monitor
    # A run takes its state from its last tasks, so a successful monitor would hide an earlier failure.
    fail_run = BashOperator(task_id="fail_run", bash_command="exit 1", trigger_rule="one_failed", retries=0)
    [predict, retrain, monitor] >> fail_run

if __name__ == "__main__":  # run once: python airflow_flights.py 2013-02-02
    import sys

    run = dag.test(logical_date=datetime.fromisoformat(sys.argv[1]).replace(tzinfo=UTC))
    sys.exit(run.state != "success")
