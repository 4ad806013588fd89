"""A pytest plugin: with --strict-skips, a skipped test or module fails unless its reason is listed here."""

import pytest

EXPECTED = (
    # Hardware and optional data that a CI machine need not have.
    "AVX-512",
    "AMX",
    "optional data sets",
    # Parameter combinations to which a shared test does not apply.
    "not applicable",
)


def pytest_addoption(parser):
    parser.addoption("--strict-skips", action="store_true", help="fail tests that skip for an unexpected reason")


def fail_unexpected_skip(report, config):
    if config.getoption("--strict-skips") and report.skipped and not hasattr(report, "wasxfail"):
        reason = report.longrepr[2]
        if not any(expected in reason for expected in EXPECTED):
            report.outcome, report.longrepr = "failed", f"Unexpected skip. {reason}"
    return report


@pytest.hookimpl(wrapper=True, tryfirst=True)
def pytest_runtest_makereport(item):
    return fail_unexpected_skip((yield), item.config)


@pytest.hookimpl(wrapper=True, tryfirst=True)
def pytest_make_collect_report(collector):
    return fail_unexpected_skip((yield), collector.config)
