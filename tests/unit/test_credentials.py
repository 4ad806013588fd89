"""Masking of credentials."""

import pytest

from sparkdl.config import from_dict
from sparkdl.credentials import redact, redact_text


@pytest.mark.parametrize(
    "name",
    ["aws_secret_access_key", "AWS_SESSION_TOKEN", "s3.secret-access-key", "fs.azure.account.key.acct", "sas_token",
     "google_service_account_key", "credential", "header.Authorization", "password", "adls.connection-string"],
)  # fmt: skip
def test_secret_options_are_masked_in_trees_arguments_and_later_messages(name):
    secret = f"v4lue/{name[::-1]}"
    assert redact({"lake": {"options": {name: secret}}}) == {"lake": {"options": {name: "***"}}}
    assert redact(["--set", f"lake.options.{name}={secret}"]) == ["--set", f"lake.options.{name}=***"]
    assert redact(f"--set=lake.options.{name}={secret}") == f"--set=lake.options.{name}=***"
    assert redact(f'lake.options={{"{name}" = "{secret}"}}') == f'lake.options={{"{name}" = ***}}'
    assert redact_text(f"rejected {secret}.") == "rejected ***."


@pytest.mark.parametrize(
    "url",
    [
        "postgresql://me:{}@db:5432/x",
        "https://a.example/c?sv=1&sig={}&sp=r",
        "jdbc:sqlserver://db:1433;password={};a=b",
    ],
)
def test_url_credentials_are_masked(url):
    assert redact({"mlflow": url.format("p4ss@w0rd")}) == {"mlflow": url.format("***")}


def test_ordinary_settings_are_unchanged():
    config = {
        "data": {"key": ["id"], "columns": {"token": {"kind": "category"}}, "options": {"sep": ";"}},
        "lake": {
            "path": "abfss://container@account.example/x",
            "sql": "SELECT * FROM t WHERE url LIKE 'http://a?token=%'",
            "options": {"aws_skip_signature": "true", "uri": "http://host:80/a@b"},
        },
    }
    assert redact(config) == config


@pytest.mark.parametrize(
    "text", ["https://{}@db/x", "jdbc:oracle:thin:me/{}@db:1521", "mssql:///?odbc_connect={}", "Server=db;Pwd={};a=b"]
)
def test_tokens_and_connection_strings_are_masked(text):
    assert redact(text.format("t0ken%3D")) == text.format("***")


def test_printed_configuration_has_no_credentials():
    data = {"train": "rows", "features": ["x"], "label": "y", "options": {"password": "s3cret-1"}}
    assert "s3cret" not in repr(from_dict({"data": data, "tracking": {"mlflow": "postgresql://me:s3cret-2@db/x"}}))
