"""Translation of a Spark session's S3A, ABFS and GCS settings for obstore and deltalake, which bypass Hadoop.

Every setting that decides where data goes, as whom, or how it is protected is either translated or reported. Tuning
settings, such as buffer sizes, are ignored.

- S3A: keys, the standard credential providers, the endpoint, the proxy, requester pays and server-side encryption are
  applied, also per bucket. Assumed roles, custom providers, client-side encryption and access points are refused.
  Writing is refused with a default ACL, a storage class or extra headers.
- ABFS: an account key, a fixed SAS token, an OAuth client secret, and a managed or workload identity are applied, also
  per account. Other providers are refused.
- GCS: a JSON key file and the proxy are applied. Other authentication types, impersonation and encryption keys are
  refused.

pyiceberg and PyArrow take little more than the keys, the endpoint and the region.
"""

from __future__ import annotations

import os
import re
from collections.abc import Collection, Mapping
from dataclasses import dataclass, field
from typing import Any
from urllib.parse import quote, urlsplit

from sparkdl._base.credentials import redact
from sparkdl._base.security import find_classic_session, get_applied_hadoop_settings
from sparkdl.errors import ConfigError

KEY_STORES = "hadoop.security.credential.provider.path"
S3A_KEY_STORES = "security.credential.provider.path"
# Each value costs a call to the JVM, so only the names that can matter are read.
RELEVANT = (
    r"^(fs\.(s3a?|azure|gs)|google\.cloud)\..*(?i:key|token|auth|credential|encryption|cse|endpoint|ssl|https|proxy"
    r"|sign|acl|access|requester|factory|storage|header|client\.(?!type))"
)
HDFS_CLIENT_SETTINGS = (
    r"^(fs\.(defaultFS|viewfs\.mounttable\..*)|hadoop\.(security\.authentication|rpc\.protection)"
    r"|dfs\.(nameservices|ha\.namenodes\..*|namenode\.rpc-address.*|client\.(failover\..*|use\.datanode\.hostname)"
    r"|data\.transfer\.protection|replication))$"
)
# The subject of a storage option of the user, who thereby replaces the session's settings on that subject.
SUBJECTS = {
    "identity": r"(access|account|master|sas).key|client.secret|service.account|credentials|token|skip.signature|role"
    r"|profile|azure.cli|emulator|signer|anonymous",
    "endpoint": r"endpoint|emulator|base.url",
    "region": r"region",
    "encryption": r"encryption|(^|[._])sse[._]",
    "proxy": r"proxy",
}
S3_BASIC_OPTIONS = {"aws_access_key_id", "aws_secret_access_key", "aws_session_token", "aws_endpoint_url", "aws_region"}
WRITE_OPTIONS = ("aws_server_side_encryption", "aws_sse_kms_key_id")  # the server decrypts by itself
S3_ALGORITHMS = {"AES256": "AES256", "SSE-KMS": "aws:kms", "DSSE-KMS": "aws:kms:dsse", "SSE-C": "sse-c"}
S3_OLD_NAMES = {
    "server-side-encryption-algorithm": "encryption.algorithm",
    "server-side-encryption.key": "encryption.key",
}
S3_KEYS = {"access.key": "aws_access_key_id", "secret.key": "aws_secret_access_key"}
S3_DEFAULT_PROVIDERS = ["TemporaryAWS", "SimpleAWS", "EnvironmentVariable", "IAMInstance"]
# Providers of the role of the host or pod -> the variables that obstore would prefer to that role.
S3_ROLE_PROVIDERS = {
    "IAMInstance|InstanceProfile|(EC2)?Container": ("AWS_ACCESS_KEY_ID", "AWS_PROFILE", "AWS_WEB_IDENTITY_TOKEN_FILE"),
    "WebIdentityToken(File)?": ("AWS_ACCESS_KEY_ID", "AWS_PROFILE"),
    "Profile": ("AWS_ACCESS_KEY_ID",),
    "Default(AWS)?": (),
}
AZURE_KEY_VARIABLES = ("AZURE_STORAGE_ACCOUNT_KEY", "AZURE_STORAGE_ACCESS_KEY", "AZURE_STORAGE_MASTER_KEY")
CONNECTORS = {"s3": "hadoop-aws", "ab": "hadoop-azure", "gs": "Hadoop's GCS connector"}


@dataclass
class StoreSettings:
    """A session's Hadoop settings for one bucket, translated for a client such as obstore.

    Attributes:
        root: URL of the bucket.
        options: The equivalent options of obstore and deltalake.
        sources: The Hadoop setting behind each option.
        unsupported: Settings without an equivalent.
        unwritable: Further settings without an equivalent, which matter only for writing.
        prefers_connector: Whether Hadoop's connector should be used if there is one, although there is an equivalent.
    """

    root: str
    options: dict[str, str] = field(default_factory=dict, repr=False)
    sources: dict[str, str] = field(default_factory=dict)
    unsupported: list[str] = field(default_factory=list)
    unwritable: list[str] = field(default_factory=list)
    prefers_connector: bool = False

    def describe_refusal(self, names: Collection[str], client: str, advice: str = "") -> str:
        """Return the error message for settings that `client` cannot apply, or "" if there are none."""
        if not names:
            return ""
        advice = advice or f"Add {CONNECTORS[self.root[:2]]} to the session"
        listed = ", ".join(dict.fromkeys(names))
        return (
            f"The Spark session sets {listed}, which {client} cannot apply to {redact(self.root)}. "
            f"{advice}, or remove the setting."
        )

    def refuse(self, names: Collection[str], client: str, advice: str = "") -> None:
        """Raise ConfigError if there are `names`, the settings that `client` cannot apply."""
        if names:
            raise ConfigError(self.describe_refusal(names, client, advice))


def read_active_settings(url: str, explicit: Collection[str] = (), spark: Any = None) -> StoreSettings:
    """Translate the active Hadoop settings for the bucket of `url`.

    They come from `spark` or else the running classic session. Without a session, the settings that the current
    command has applied are used.
    """
    if (spark := spark if hasattr(spark, "_jvm") else find_classic_session()) is not None:
        return read_store_settings(spark, url, explicit)
    return translate_store_settings(url, get_applied_hadoop_settings(), explicit)


def read_store_settings(spark: Any, url: str, explicit: Collection[str] = ()) -> StoreSettings:
    """Translate a classic session's settings for the object store at `url`. See `translate_store_settings`."""
    return read_hadoop_configuration(spark._jvm, spark._jsparkSession.sessionState().newHadoopConf(), url, explicit)


def read_hadoop_configuration(jvm: Any, conf: Any, url: str, explicit: Collection[str] = ()) -> StoreSettings:
    """Translate a Java `Configuration`, including the secrets in its key stores."""
    names = conf.getValByRegex(RELEVANT).keySet().toString()[1:-1].split(", ")
    values = {name: str(conf.get(name, "")) for name in names if name}
    own = [values.pop(name, "") for name in _list_s3a_key_store_settings(url)]
    stores = [next(filter(None, own), None), conf.get(KEY_STORES)]
    if any(stores):
        conf = jvm.org.apache.hadoop.conf.Configuration(conf)
        conf.set(KEY_STORES, ",".join(filter(None, stores)))
        values |= _read_key_stores(jvm, conf)
    settings = translate_store_settings(url, values, explicit)
    settings.prefers_connector |= any(stores)
    return settings


def translate_store_settings(url: str, values: Mapping[str, str], explicit: Collection[str] = ()) -> StoreSettings:
    """Translate Hadoop settings for the bucket of `url`.

    Args:
        url: An S3, Azure or GCS URL.
        values: Hadoop's settings by their full names.
        explicit: Names of the user's own storage options, in any library's spelling. These take precedence.

    Raises:
        ConfigError: If the credentials may be in a key store, which only `read_hadoop_configuration` can read.
    """
    parts = urlsplit(url)
    translator = _Translator(StoreSettings(f"{parts.scheme}://{parts.netloc}"), values, explicit)
    stores = [name for name in (*_list_s3a_key_store_settings(url), KEY_STORES) if name in translator.values]
    if stores and translator.decides("identity"):
        raise ConfigError(
            f"{stores[0]} names a key store, which only Spark can read and apply to {redact(url)}. Remove "
            "training.backend, so that the job runs on Spark."
        )
    {"s3": _translate_s3a, "ab": _translate_abfs, "gs": _translate_gcs}[parts.scheme[:2]](translator, parts.netloc)
    redact(translator.result.options, "options")  # registers the secrets, so that error messages mask them
    return translator.result


def _list_s3a_key_store_settings(url: str) -> list[str]:
    scopes = [f"fs.s3a.bucket.{urlsplit(url).netloc}", "fs.s3a"] if url.startswith("s3") else []
    return [f"{scope}.{S3A_KEY_STORES}" for scope in scopes]


class _Translator:
    """Looks settings up by their short names, and collects the result."""

    def __init__(self, result: StoreSettings, values: Mapping[str, str], explicit: Collection[str]) -> None:
        self.result = result
        self.values = {name: value.strip() for name, value in values.items() if value.strip()}
        self.names: dict[str, str] = {}  # short name -> the full name that is in effect
        self._explicit = explicit

    def add_scope(self, prefix: str, suffix: str = "", renamed: Mapping[str, str] | None = None) -> None:
        """Let the settings with this prefix and suffix override those of earlier scopes."""
        scoped = [name for name in self.values if name.startswith(prefix) and name.endswith(suffix)]
        found = {name.removeprefix(prefix).removesuffix(suffix): name for name in scoped}
        self.names |= {new: found[old] for old, new in (renamed or {}).items() if old in found} | found

    def get(self, name: str) -> str:
        return self.values[self.names[name]] if name in self.names else ""

    def is_on(self, name: str) -> bool:
        return self.get(name).lower() not in ("", "false", "disabled")

    def decides(self, subject: str) -> bool:
        """Return whether the session decides on a subject, because the user has no option for it."""
        return not any(re.search(SUBJECTS[subject], name, re.IGNORECASE) for name in self._explicit)

    def put(self, option: str, source: str, value: str | None = None) -> None:
        """Set an option if the setting `source` exists, by default to the same value."""
        if source in self.names:
            self.result.options[option] = self.get(source) if value is None else value
            self.result.sources[option] = self.names[source]

    def reject(self, pattern: str, *, for_writing: bool = False) -> None:
        """Report the settings that are switched on and whose short names match `pattern`."""
        names = [full for name, full in self.names.items() if re.fullmatch(pattern, name) and self.is_on(name)]
        (self.result.unwritable if for_writing else self.result.unsupported).extend(names)

    def put_proxy(self, source: str, url: str) -> None:
        scheme, _, address = url.partition("://")
        login = ":".join(quote(self.get(f"proxy.{part}"), safe="") for part in ("username", "password"))
        self.put("proxy_url", source, f"{scheme}://{login}@{address}" if self.get("proxy.username") else url)


def _translate_s3a(t: _Translator, bucket: str) -> None:
    t.add_scope("fs.s3a.", renamed=S3_OLD_NAMES)
    t.add_scope(f"fs.s3a.bucket.{bucket}.", renamed=S3_OLD_NAMES)
    if t.decides("identity"):
        _translate_s3a_identity(t)
    endpoint = t.get("endpoint").rstrip("/")
    if t.decides("endpoint"):
        t.reject(r"endpoint\.fips|accesspoint\.(arn|required)")
        # Spark fills in the global endpoint by default, which only redirects to the bucket's region.
        if endpoint != "s3.amazonaws.com":
            protocol = "http" if t.get("connection.ssl.enabled").lower() == "false" else "https"
            t.put("aws_endpoint_url", "endpoint", endpoint if "://" in endpoint else f"{protocol}://{endpoint}")
    if t.decides("region"):
        if region := re.search(r"s3[.-]([a-z]+(?:-[a-z]+)+-\d)\.", endpoint):
            t.put("aws_region", "endpoint", region[1])
        t.put("aws_region", "endpoint.region")
    if t.decides("encryption"):
        _translate_s3a_encryption(t)
    if t.decides("proxy"):
        t.reject(r"proxy\.(domain|workstation)")
        protocol = "https" if t.is_on("proxy.ssl.enabled") else "http"
        port = t.get("proxy.port") or ("80" if t.get("connection.ssl.enabled").lower() == "false" else "443")
        t.put_proxy("proxy.host", f"{protocol}://{t.get('proxy.host')}:{port}")
    if t.is_on("requester.pays.enabled"):
        t.put("aws_request_payer", "requester.pays.enabled", "true")
    t.reject(r"signing-algorithm|custom\.signers|http\.signer\.enabled|s3\.client\.factory\.impl|client\.s3\..*headers")
    t.reject(r"acl\.default|create\.(storage\.class|header\..+)", for_writing=True)
    t.result.prefers_connector |= not t.result.options.keys() <= S3_BASIC_OPTIONS


def _translate_s3a_identity(t: _Translator) -> None:
    """Follow S3A's chain of credential providers to the first that has credentials."""
    setting = "aws.credentials.provider"
    t.reject(r"delegation\.token\.binding|access\.grants\.enabled|aws\.credentials\.provider\.mapping")
    classes = t.get(setting).replace(",", " ").split()
    standard = (
        r"(?:org\.apache\.hadoop|com\.amazonaws|software\.amazon)\..*\.(\w+)CredentialsProvider(?:Chain|Wrapper)?"
    )
    chain = [match[1] if (match := re.fullmatch(standard, name)) else "" for name in classes] or S3_DEFAULT_PROVIDERS
    has_keys = all(map(t.get, S3_KEYS))
    for provider in chain:
        is_temporary = provider == "TemporaryAWS"
        if is_temporary or provider == "SimpleAWS":
            if not has_keys or (is_temporary and not t.get("session.token")):
                continue
            for name, option in (S3_KEYS | ({"session.token": "aws_session_token"} if is_temporary else {})).items():
                t.put(option, name)
            return
        if provider == "EnvironmentVariable":
            if os.environ.get("AWS_ACCESS_KEY_ID"):
                return
            continue
        if provider in ("AnonymousAWS", "Anonymous"):
            t.put("aws_skip_signature", setting, "true")
            return
        rivals = next((names for kind, names in S3_ROLE_PROVIDERS.items() if re.fullmatch(kind, provider)), None)
        if chain == S3_DEFAULT_PROVIDERS:  # the session has no preference
            return
        if rivals is not None and not any(map(os.environ.get, rivals)):
            t.result.prefers_connector = True
            return
        break
    t.reject(re.escape(setting))


def _translate_s3a_encryption(t: _Translator) -> None:
    algorithm = S3_ALGORITHMS.get(t.get("encryption.algorithm").upper())
    if algorithm is None:  # client-side encryption, which reading must undo too
        t.reject(r"encryption\.algorithm")
    else:
        t.put("aws_server_side_encryption", "encryption.algorithm", algorithm)
        t.put("aws_sse_customer_key_base64" if algorithm == "sse-c" else "aws_sse_kms_key_id", "encryption.key")
    t.reject(r"encryption\.context", for_writing=True)
    if t.result.root.startswith("s3:"):  # on Amazon EMR, that scheme has a connector with its own settings
        t.add_scope("fs.s3.")
        t.reject(r"cse\.enabled")
        t.reject("enableServerSideEncryption", for_writing=True)


def _translate_abfs(t: _Translator, authority: str) -> None:
    container, _, host = authority.partition("@")
    for suffix in ("", f".{host}", f".{container}.{host}"):
        t.add_scope("fs.azure.", suffix)
    if t.decides("identity"):
        _translate_abfs_identity(t)
    if t.decides("endpoint"):
        is_plain = t.result.root.startswith("abfs:") and t.get("always.use.https").lower() == "false"
        address = f"{'http' if is_plain else 'https'}://{t.get('abfs.endpoint')}"
        t.put("endpoint", "abfs.endpoint", f"{address}/{host.partition('.')[0]}")
    if t.decides("encryption"):
        t.reject(r"encryption\.(encoded\.client-provided-key|context\.provider\.type)")
        t.reject("client-provided-encryption-key")  # Hadoop 3.3


def _translate_abfs_identity(t: _Translator) -> None:
    t.reject(r"enable\.delegation\.token")
    kind = t.get("account.auth.type").lower() or "sharedkey"
    provider = t.get("account.oauth.provider.type").removeprefix("org.apache.hadoop.fs.azurebfs.oauth2.")
    login = re.fullmatch(r"(https://[^/]+)/([^/]+)/oauth2/.*", t.get("account.oauth2.client.endpoint"))
    if kind == "sharedkey":
        if not t.get("account.keyprovider").endswith(".SimpleKeyProvider"):
            t.reject(r"account\.keyprovider")
        t.put("account_key", "account.key")
    elif any(map(os.environ.get, AZURE_KEY_VARIABLES)):  # obstore would prefer that key
        t.reject(r"account\.auth\.type")
    elif kind == "sas" and t.get("sas.fixed.token") and not t.get("sas.token.provider.type"):
        t.put("sas_key", "sas.fixed.token")
    elif kind == "oauth" and provider == "ClientCredsTokenProvider" and login:
        t.put("client_id", "account.oauth2.client.id")
        t.put("client_secret", "account.oauth2.client.secret")
        t.put("authority_host", "account.oauth2.client.endpoint", login[1])
        t.put("tenant_id", "account.oauth2.client.endpoint", login[2])
    elif kind == "oauth" and provider in ("MsiTokenProvider", "WorkloadIdentityTokenProvider"):
        t.put("client_id", "account.oauth2.client.id")
        t.put("tenant_id", "account.oauth2.msi.tenant")
        t.put("msi_endpoint", "account.oauth2.msi.endpoint")
        t.put("federated_token_file", "account.oauth2.token.file")
        t.reject(r"account\.oauth2\.client\.assertion\.provider\.type")
    else:
        t.reject(r"account\.(auth|oauth\.provider)\.type|sas\.token\.provider\.type")


def _translate_gcs(t: _Translator, _bucket: str) -> None:
    t.add_scope("google.cloud.")
    t.add_scope("fs.gs.")
    if t.decides("identity"):
        kind = t.get("auth.type").upper()
        if kind == "UNAUTHENTICATED":
            t.put("skip_signature", "auth.type", "true")
        elif kind in ("", "COMPUTE_ENGINE", "APPLICATION_DEFAULT", "SERVICE_ACCOUNT_JSON_KEYFILE"):
            t.put("service_account", "auth.service.account.json.keyfile")  # older connectors have no auth.type
        else:
            t.reject(r"auth\.type")
        t.reject(r"auth\.(impersonation\..+|access\.token\.provider.*|service\.account\.(private\.key|keyfile))")
        t.reject(r"delegation\.token\.binding")
    if t.decides("endpoint") and t.get("storage.root.url").rstrip("/") != "https://storage.googleapis.com":
        t.reject(r"storage\.root\.url")
    if t.decides("proxy"):
        address = t.get("proxy.address")
        t.put_proxy("proxy.address", address if "://" in address else f"http://{address}")
    t.reject(r"encryption\.key|requester\.pays\.mode|storage\.http\.headers\..+")


def _read_key_stores(jvm: Any, conf: Any) -> dict[str, str]:
    """Return the storage settings in Hadoop's key stores, such as JCEKS files. The first store that has a name wins."""
    values: dict[str, str] = {}
    try:
        for store in jvm.org.apache.hadoop.security.alias.CredentialProviderFactory.getProviders(conf):
            for name in store.getAliases():
                if re.match(RELEVANT, name) and name not in values:
                    secret = store.getCredentialEntry(name).getCredential()
                    values[name] = jvm.java.nio.CharBuffer.wrap(secret).toString()
    except Exception as e:
        if not hasattr(e, "java_exception"):
            raise
        raise ConfigError(
            f"Cannot read the key stores {conf.get(KEY_STORES)}: {e.java_exception.toString()}. "
            f"Check {KEY_STORES} and fs.s3a.{S3A_KEY_STORES}."
        ) from None
    return values
