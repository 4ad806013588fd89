"""The API of every release still works, except for the conflicts listed in docs/upgrading.md."""

from __future__ import annotations

import functools
import importlib
import json
import re

import pytest

from sparkdl.cli.commands import COMMANDS
from sparkdl.storage.upgrade import translate_deprecated_key
from tests.support import api_snapshot
from tests.support.releases import API_SNAPSHOTS, GOLDEN

pytestmark = pytest.mark.filterwarnings("ignore:.* is deprecated; use:DeprecationWarning")

FIRST_RELEASE = "fa8dc0c"
ORDER = "positional order changed"
CONFLICTS = {  # between the first release and the second, whose behavior is kept
    "sparkdl:DataSpec": ORDER,
    "sparkdl:Training": ORDER,
    "sparkdl.backends:Seat.connect": "place was removed",
    "sparkdl.comm:TransportOptions": "default of tls changed",
    "sparkdl.comm.transport:TransportOptions": "default of tls changed",
    "sparkdl.config:Config": ORDER,
    "sparkdl.control:Link": f"{ORDER}; size is now required",
    "sparkdl.control:Link.to": "timeout_s was removed; connect_timeout_s was removed; tls was removed; "
    "options is now required",
    "sparkdl.data:DataSpec": ORDER,
    "sparkdl.nn:CosineDistance": "default of eps changed",
    "sparkdl.nn:Ctx": ORDER,
    "sparkdl.strategies:AllReduce": ORDER,
    "sparkdl.train:Run": ORDER,
    "sparkdl.train:Training": ORDER,
}


@functools.cache
def read_snapshot(release):
    return json.loads((GOLDEN / release / "api.json").read_text())


def find_break(path, signature=None):
    module, _, name = path.partition(":")
    try:
        obj = importlib.import_module(module)
        for attribute in filter(None, name.split(".")):
            obj = None if attribute in getattr(obj, "__dataclass_fields__", ()) else getattr(obj, attribute)
    except ModuleNotFoundError as error:
        # A module that imports an absent optional package, such as torch, still exists.
        return "removed" if error.name.partition(".")[0] == "sparkdl" else ""
    except (ImportError, AttributeError):
        return "removed"
    return "; ".join(dict.fromkeys(api_snapshot.find_call_breaks(signature, obj)))


@pytest.mark.parametrize("release", API_SNAPSHOTS)
def test_exported_names_and_signatures_still_work(release):
    exports = read_snapshot(release)["exports"]
    breaks = {path: reason for path, signature in exports.items() if (reason := find_break(path, signature))}
    assert breaks == (CONFLICTS if release == FIRST_RELEASE else {})


def test_every_conflict_is_documented():
    guide = (api_snapshot.ROOT / "docs/upgrading.md").read_text()
    assert [path for path in CONFLICTS if not re.search(rf"[`.]{path.partition(':')[2]}\b", guide)] == []


@pytest.mark.parametrize("release", API_SNAPSHOTS)
def test_configuration_keys_are_still_accepted(release):
    def normalize(key):
        return translate_deprecated_key(re.sub(r"\[\w+\]", "", key)), *re.findall(r"\[\w+\]", key)

    current = set(map(normalize, api_snapshot.list_config_keys()))
    assert [key for key in read_snapshot(release)["keys"] if normalize(key) not in current] == []


@pytest.fixture(scope="module")
def flags():
    return api_snapshot.describe_flags()


@pytest.mark.parametrize("release", API_SNAPSHOTS)
def test_command_line_flags_are_still_offered(release, flags):
    released = read_snapshot(release)["flags"]
    assert f"{api_snapshot.PROGRAM} simulate" in released, "The snapshot must include the subcommands."
    lost = [(command, flag) for command, own in released.items() for flag in own if flag not in flags.get(command, ())]
    assert lost == []


def test_snapshot_finds_every_subcommand(flags):
    assert flags.keys() >= {f"{api_snapshot.PROGRAM} {name}" for name in COMMANDS}
    assert "--max-queue" in flags[f"{api_snapshot.PROGRAM} serve"]
    assert "--to" in flags[f"{api_snapshot.PROGRAM} registry rollback"]


@pytest.mark.long
def test_snapshot_leaves_out_what_is_internal():
    exports = api_snapshot.describe_exports()
    members = {path.partition(":")[2].partition(".")[2] for path in exports}
    members |= {parameter.lstrip(":").partition("=")[0] for parameter in exports["sparkdl.nn:Ctx"]}
    internal = api_snapshot.read_internal_members()
    assert "predict" in members
    assert internal
    assert members & internal == set()
    assert "sparkdl.serve.board" not in api_snapshot.list_module_names()


@pytest.mark.parametrize(
    ("signature", "reason"),
    [
        (["monitor", "value"], ""),
        (["value", "monitor"], ORDER),
        (["monitor"], "value is now required"),
        (["monitor", "value", "mode='min'"], "default of mode changed"),
        (["monitor", "value", ":verbose=False"], "verbose was removed"),
    ],
)
def test_incompatible_signatures_are_detected(signature, reason):
    assert find_break("sparkdl.train:StopAtValue", signature) == reason
