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


@pytest.mark.parametrize("password", ["12/x", "1234/x/y", "12/x@y", "ab/c?d"])
@pytest.mark.parametrize("url", ["postgresql://user:{}@host/db", "https://user:{}@host:5000", "s3a://a.b:{}@bucket"])
def test_url_passwords_with_a_slash_are_masked(url, password):
    assert redact(url.format(password)) == url.format("***")
    assert redact_text(f"cannot open {url.format(password)}") == f"cannot open {url.format('***')}"


@pytest.mark.parametrize(
    "url", ["hdfs://nn:8020/user/me@corp", "https://a.example:8443/@me", "postgresql://db:5432/x?user=me@corp"]
)
def test_port_before_a_path_with_an_at_sign_is_not_a_password(url):
    assert redact(url) == url


@pytest.mark.parametrize("secret", ["q7z", "made-up-s3cret"])
@pytest.mark.parametrize(
    "clause",
    [
        "t WITH (user 'me', password '{}')",
        "t WITH ('password' = '{}')",
        't WITH (`fs.s3a.secret.key` "{}")',
        "remote(token => '{}')",
        "t WITH (PASSWORD={})",
        "remote('host=db password={} user=me')",
        "remote('jdbc:sqlserver://db:1433;password={};a=b')",
        "remote('postgresql://me:12/{}@db/x','me@corp')",
        "parquet.`https://a.example/c?sig={}`",
        "t -- don't share: password '{}'",
    ],
)
def test_sql_credentials_are_masked_in_settings_and_later_messages(clause, secret, monkeypatch):
    monkeypatch.setattr("sparkdl.credentials._known_secrets", set())
    sql = f"SELECT * FROM {clause.format(secret)}"
    masked = redact({"lake": {"sql": sql}})
    assert masked["lake"]["sql"] == f"SELECT * FROM {clause.replace('12/', '').format('***masked***')}"
    assert redact(masked) == masked
    assert secret not in redact_text(f"Syntax error in {sql}")


@pytest.mark.parametrize(
    "condition",
    [
        "token = 'the' AND key = 'a' AND has_password = 'yes' AND password = '' AND secret=true",
        "a.password = b.password OR a.pwd=b.pwd OR password=lower(name)",
        "login IN ('password', 'sso') AND card = '***'",
        "url LIKE 'http://%:%@%' OR regexp_extract(url, 'password=([^&]+)') = 'password=' || name",
        "remote('password=${env:DB_PASSWORD}', password => '${env:DB_PASSWORD}')",
    ],
)
def test_sql_without_credentials_is_unchanged(condition):
    assert redact(f"SELECT * FROM t WHERE {condition}", "lake.sql") == f"SELECT * FROM t WHERE {condition}"
