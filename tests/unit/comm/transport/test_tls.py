"""Generating, loading and pinning TLS certificates."""

from __future__ import annotations

import pickle
import ssl
import subprocess

import numpy as np
import pytest

from sparkdl._base.codec.location import ConfigLocation
from sparkdl.comm import TransportOptions, allreduce
from sparkdl.comm.rendezvous import connect
from sparkdl.comm.transport.errors import RendezvousError
from sparkdl.comm.transport.tls import get_tls_factory, load_or_generate_certificate
from sparkdl.config.choices import SCHEMA
from sparkdl.errors import ConfigError
from sparkdl.strategies import Strategy
from tests.support.ranks import SECRET, group, on_ranks, run, thread_allgather, tls_options


def sum_of_ranks(t) -> list[float]:
    vec = np.full(50_000, t.rank + 1.0)
    allreduce(t, vec)
    return sorted(set(vec.tolist()))


def test_ranks_communicate_with_a_generated_certificate():
    with group("tls", 3) as ranks:
        assert run(ranks, sum_of_ranks) == [[6.0]] * 3


def test_options_pickle_and_hide_the_key():
    options = TransportOptions(**tls_options())
    assert pickle.loads(pickle.dumps(options)) == options
    assert "PRIVATE" not in repr(options)
    assert load_or_generate_certificate(options) is options
    assert load_or_generate_certificate(TransportOptions()) == TransportOptions()


def test_custom_certificate_chain_is_accepted(tmp_path):
    """An end certificate with those behind it in one file, as authorities hand them out."""
    made = [tls_options(), load_or_generate_certificate(TransportOptions(tls=True))]
    (tmp_path / "chain.pem").write_text(made[0]["tls_certificate"] + "\n" + made[1].tls_certificate)
    (tmp_path / "key.pem").write_text(made[0]["tls_key"])
    options = TransportOptions(
        tls=True, tls_certificate=str(tmp_path / "chain.pem"), tls_key=str(tmp_path / "key.pem"), interface="lo"
    )
    options = load_or_generate_certificate(options)
    allgather = thread_allgather(2)
    ranks = on_ranks(2, lambda rank: connect(rank, 2, allgather, SECRET, job_id="test", options=options))
    assert run(ranks, sum_of_ranks) == [[3.0]] * 2
    run(ranks, lambda t: t.close())


@pytest.mark.long
def test_another_certificate_is_refused(caplog):
    """Also where the rank behind it knows the secret."""
    allgather = thread_allgather(2)
    own = [TransportOptions(**tls_options()), load_or_generate_certificate(TransportOptions(tls=True))]

    def connect_with_own(rank: int) -> None:
        options = TransportOptions(
            tls=True, tls_certificate=own[rank].tls_certificate, tls_key=own[rank].tls_key,
            interface="lo", connect_timeout_s=1.0,
        )  # fmt: skip
        connect(rank, 2, allgather, SECRET, job_id="test", options=options)

    with pytest.raises(RendezvousError, match="could not connect"):
        on_ranks(2, connect_with_own)
    assert "alert unknown ca" in caplog.text  # what the one that connected says of it


def test_unusable_key_is_rejected_before_the_launch(tmp_path):
    options = tls_options()
    (tmp_path / "certificate").write_text(options["tls_certificate"])
    (tmp_path / "other").write_text(load_or_generate_certificate(TransportOptions(tls=True)).tls_key)
    locked = subprocess.run(
        ["openssl", "pkey", "-aes128", "-passout", "pass:secret"],
        input=options["tls_key"], capture_output=True, text=True, check=True,
    ).stdout  # fmt: skip
    (tmp_path / "locked").write_text(locked)
    for key in ("other", "locked", "absent"):
        with pytest.raises(ConfigError, match="must be PEM files on the driver"):
            load_or_generate_certificate(
                TransportOptions(tls=True, tls_certificate=str(tmp_path / "certificate"), tls_key=str(tmp_path / key))
            )


def test_a_certificate_is_generated_without_the_openssl_command(monkeypatch):
    monkeypatch.setenv("PATH", "")
    options = load_or_generate_certificate(TransportOptions(tls=True))
    assert get_tls_factory(options)(True).protocol == ssl.PROTOCOL_TLS_SERVER


def test_tls_without_a_shared_certificate_is_rejected():
    with pytest.raises(ConfigError, match="all ranks need the same certificate"):
        get_tls_factory(TransportOptions(tls=True))
    assert get_tls_factory(TransportOptions()) is None


@pytest.mark.parametrize("settings", [{"tls": True, "tls_key": "x"}, {"tls_certificate": "x", "tls_key": "y"}], ids=str)
def test_incomplete_tls_options_are_rejected(settings):
    with pytest.raises(ConfigError, match="must be set together"):
        TransportOptions(**settings)


def test_tls_options_are_read_from_a_configuration():
    table = {"name": "allreduce", "network": {"tls": True}}
    where = ConfigLocation("c.toml", "strategy", "/conf")
    assert SCHEMA.convert(Strategy, table, where).network == TransportOptions(tls=True)
    table["network"] |= {"tls_certificate": "own.pem", "tls_key": "own.key"}
    network = SCHEMA.convert(Strategy, table, where).network
    assert (network.tls_certificate, network.tls_key) == ("/conf/own.pem", "/conf/own.key")
