"""Ctrl-C stops a command without a traceback."""

from __future__ import annotations

import argparse
import logging
import signal
import sys
import time

import pytest

from sparkdl.cli.command import INTERRUPT_CODE, run_command_reporting_errors


class Finalized:
    """Simulates Ctrl-C arriving in a finalizer, where Python discards exceptions."""

    def __del__(self) -> None:
        raise KeyboardInterrupt


def test_ctrl_c_in_a_finalizer_ends_the_job(capsys: pytest.CaptureFixture[str]) -> None:
    before = sys.unraisablehook
    handler = signal.signal(signal.SIGINT, signal.default_int_handler)  # ignored where tests run in the background

    def main(args: argparse.Namespace) -> int:
        Finalized()
        time.sleep(60)
        return 0

    try:
        assert run_command_reporting_errors(main, argparse.Namespace(verbose=False)) == INTERRUPT_CODE
    finally:
        signal.signal(signal.SIGINT, handler)
    assert capsys.readouterr().err == "stopped\n"
    assert sys.unraisablehook is before


def test_errors_caused_by_ctrl_c_are_not_logged(caplog: pytest.LogCaptureFixture) -> None:
    def main(args: argparse.Namespace) -> int:
        for first in (KeyboardInterrupt, ValueError):
            try:
                try:
                    raise first
                except BaseException:
                    raise BrokenPipeError from None
            except OSError:
                logging.exception("after %s", first.__name__)
        return 0

    assert run_command_reporting_errors(main, argparse.Namespace(verbose=False)) == 0
    assert [record.getMessage() for record in caplog.records] == ["after ValueError"]
