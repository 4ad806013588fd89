"""Results of the cluster checks."""

from __future__ import annotations

from typing import Any, Literal, NamedTuple

from sparkdl._base.text import format_table

Status = Literal["ok", "warning", "error"]


class CheckResult(NamedTuple):
    """The result of one cluster check.

    Attributes:
        check: Name of the check, such as "task slots".
        status: "ok", "warning", or "error" if training cannot start.
        value: Description of the observed state.
        remedy: Suggested fix. Empty if the status is "ok".
    """

    check: str
    status: Status
    value: str
    remedy: str = ""


class Diagnosis(NamedTuple):
    """The results of all cluster checks. `str()` formats one line per check.

    Attributes:
        findings: The results, in the order the checks ran.
    """

    findings: tuple[CheckResult, ...]

    @property
    def is_ready_for_training(self) -> bool:
        """Whether training can start, that is, no check reported an error."""
        return all(finding.status != "error" for finding in self.findings)

    def to_json(self) -> dict[str, Any]:
        """Convert the results to a JSON object.

        Returns:
            A dict with the boolean "fit" (whether training can start) and "findings", one dict per `CheckResult`.
        """
        return {"fit": self.is_ready_for_training, "findings": [finding._asdict() for finding in self.findings]}

    def __str__(self) -> str:
        rows = (
            (f"{status:<7}", check, f"{value} -> {remedy}" if remedy else value)
            for check, status, value, remedy in self.findings
        )
        return format_table(rows, align="<")
