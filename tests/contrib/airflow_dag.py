"""The DAG of `test_applications.py`: four chains of three tasks. Each task records its start, and waits for a file."""

from airflow.providers.standard.operators.bash import BashOperator
from airflow.sdk import DAG, chain

_COMMAND = 'cd "$AIRFLOW_HOME" && echo {{ task.task_id }} >>starts && until [ -e proceed ]; do sleep 0.1; done'

with DAG("chains", schedule=None, is_paused_upon_creation=False):
    for name in "abcd":
        chain(*(BashOperator(task_id=f"{name}{step}", bash_command=_COMMAND) for step in range(3)))
