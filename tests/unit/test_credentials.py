"""Masking of credentials."""

import pytest

from sparkdl._base.credentials import redact, redact_text
from sparkdl.config import from_dict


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
    ("url", "password"),
    [
        ("https://jo.doe:{}@mlflow.example", "2024/summer"),
        ("https://me:{}@tracker:5000", "443/summer"),
        ("http://me:{}@localhost/x", "80/summer"),
        ("postgresql://me:{}@db/x?sslmode=require", "2024?summer"),
        ("postgresql://me:{}@db/x", "2024;summer"),
        ("postgresql://me:{}@db/x", "su/mm?e=r"),
        ("postgresql://me:{}@db/x?user=me@corp", "s@u/mm?er"),
        ("postgresql://me:{}@db", "s@um?me=r"),
        ("postgresql://me:{}@db:5432/x?User=me@corp", "s@u/m?m=e&r=@1"),
    ],
)
def test_url_passwords_that_resemble_a_port_or_a_query_are_masked(url, password):
    assert redact(url.format(password)) == url.format("***")


def test_a_secret_parameter_with_an_at_sign_is_masked_beside_a_password():
    assert redact("https://me:hunter22@host/x?token=abc@def") == "https://me:***@host/x?token=***"


def test_the_start_of_a_password_stays_an_ordinary_word():
    assert redact("mysql://me:training@2024@db/x") == "mysql://me:***@db/x"
    assert redact_text("training failed") == "training failed"


@pytest.mark.parametrize("rest", ["db:5432/x?application_name=etl@prod", "db.example/x?owner=a@b.example&f=csv"])
def test_an_at_sign_in_a_query_does_not_hide_an_evident_host(rest):
    assert redact(f"postgresql://me:hunter22@{rest}") == f"postgresql://me:***@{rest}"


@pytest.mark.parametrize(
    "url",
    [
        "https://me:{0}@h.example/x?proxy=http://u:{1}@p:3128",
        "postgresql://me:{0}@db.example/x?a=1,postgresql://me:{1}@db2/x",
        "https://h.example/x?proxy=http://u:{1}@p:3128&next=http://h.example:8080/to/a@b.example",
    ],
)
def test_the_password_of_a_url_within_a_url_is_masked(url):
    assert redact(url.format("hunter22", "other-secret")) == url.format("***", "***")


def test_a_password_is_remembered_if_the_path_has_an_at_sign():
    assert "winter-tree" not in redact("git+https://me:winter-tree@git.example/org/repo@v1.0")
    assert redact_text("winter-tree was refused") == "*** was refused"


def test_both_readings_of_an_ambiguous_password_are_remembered():
    assert redact("postgresql://me:autumn-leaf@db/x?tag=a@b") == "postgresql://me:***@b"
    assert redact_text("autumn-leaf was refused") == "*** was refused"
    assert redact_text("autumn-leaf@db/x?tag=a was refused") == "***@*** was refused"


@pytest.mark.parametrize("url", ["jdbc:sqlserver://db:1433;user=me@corp", "http://a.example:8080/x?to=me@corp.example"])
def test_port_before_a_parameter_with_an_at_sign_is_not_a_password(url):
    assert redact(url) == url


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
    monkeypatch.setattr("sparkdl._base.credentials._known_secrets", set())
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


@pytest.mark.parametrize(
    "query",
    [
        "SELECT string(aes_decrypt(shop, '{}', 'GCM')) FROM t WHERE a = 'b'",
        'SELECT Try_AES_Decrypt (unbase64(concat(a, \',)\')), /* key, */ "{}", "CBC") FROM t',
        "SELECT aes_decrypt(aes_encrypt(a, '{0}'), X'{0}'), `aes_encrypt`(a, r'{0}') FROM t",
        "SELECT aes_decrypt(key => unhex('{}'), input => 'text', mode => 'ECB') FROM t",
        "SELECT aes_decrypt(a, mode => 'ECB', KEY => CAST(unbase64('{}') AS BINARY)) FROM t",
        "SELECT aes_decrypt(a, CASE WHEN b = 'eu' THEN '{0}' ELSE unhex(sha2('{0}', 256)) END) FROM t",
        "WITH s AS (SELECT 'x' AS n, md5('{}') AS k) SELECT aes_decrypt(a, s.k) FROM t, s",
        "SELECT aes_decrypt(a, k), 'x' FROM t, VALUES ('{}') s(k)",
        "SELECT hmac('{0}', a), vault.decrypt_text(a, '{0}') FROM t",
        "SELECT * FROM remote('SELECT pgp_sym_decrypt(a, ''{}'') FROM t')",
        "SELECT a -- was: aes_decrypt(a, '{}')",
        "SELECT aes_decrypt(a, '{}' FROM t",
    ],
)
def test_sql_keys_are_masked_in_settings_arguments_and_later_messages(query, monkeypatch):
    monkeypatch.setattr("sparkdl._base.credentials._known_secrets", set())
    key = "6d6164652d757021"
    masked = query.format("***masked***")
    assert redact(query.format(key), "lake.sql") == redact(masked, "lake.sql") == masked
    assert redact(["--lake-sql", query.format(key)]) == ["--lake-sql", masked]
    assert redact_text(f"{key} 0x{key.upper()} '{key[:9]}... ...{key[5:]}'") == "*** 0x*** '***... ...***'"


@pytest.mark.parametrize(
    "key",
    ["k", "secret('scope', 'name')", "'${env:KEY}'", "(SELECT k FROM keys WHERE name = 'shop')", "keys['shop']"],
)
def test_sql_that_looks_up_its_key_is_unchanged(key):
    sql = f"SELECT aes_decrypt(unbase64(a), {key}, 'GCM') AS a, 'x' AS b FROM t WHERE at >= '2024-01-01 00:00'"
    assert redact(sql, "lake.sql") == sql
