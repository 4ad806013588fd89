"""Options shared by all commands."""

from __future__ import annotations

import pytest

from sparkdl.cli.command import add_key_value_option, create_parser, parse_columns


def test_mapping_option_collects_key_value_pairs(capsys: pytest.CaptureFixture[str]) -> None:
    parser = create_parser("a job")
    add_key_value_option(parser, "--option", "of the reader")
    parser.add_argument("--keep", type=parse_columns)
    args = parser.parse_args(["--option", "sep=;", "--option", "filter=a=b", "--keep", "id, day"])
    assert args.option == {"sep": ";", "filter": "a=b"}
    assert args.keep == ("id", "day")
    assert parser.parse_args([]).option == {}
    with pytest.raises(SystemExit):
        parser.parse_args(["--option", "header"])
    assert "--option takes KEY=VALUE; got 'header'" in capsys.readouterr().err
