"""Deprecated names behave like their replacements and warn at the caller's line."""

from __future__ import annotations

import argparse
import dataclasses
import importlib
import inspect
import pickle
import pkgutil
import subprocess
import sys
import traceback
import warnings
import zipfile
from pathlib import Path

import numpy as np
import pytest

import sparkdl
from sparkdl import nn, optim
from sparkdl._compat import aliases
from sparkdl._compat.deprecation import alias_arguments, alias_member
from sparkdl.errors import ConfigError, DataError, ModelFormatError
from sparkdl.optim import Adam
from sparkdl.storage.upgrade import check_format_version, translate_deprecated_key, upgrade_keys
from sparkdl.strategies.traits import StrategyTraits, get_traits
from tests.support import api_snapshot, releases

ignore_deprecations = pytest.mark.filterwarnings("ignore:.* is deprecated; use:DeprecationWarning")

ENTRY_POINTS = (
    "sparkdl.api.training.fit:fit",
    "sparkdl.lake.api:retrain",
    "sparkdl.tuning.distillation:distill",
    "sparkdl.tuning.search:search",
)


@ignore_deprecations
@pytest.mark.parametrize("needs_torch", [False, pytest.param(True, marks=pytest.mark.long)])
def test_every_moved_module_has_a_target(needs_torch):
    moved = {old: new for old, new in aliases.MOVED_MODULES.items() if (".torch." in new) == needs_torch}
    assert moved
    for old, new in moved.items():
        assert importlib.import_module(old) is importlib.import_module(new) or new.startswith(f"{old}."), old


@ignore_deprecations
def test_every_renamed_name_has_a_target():
    for path in aliases.RENAMED_NAMES:
        pkgutil.resolve_name(path)
    for path, new in aliases.RENAMED_MEMBERS.items():
        cls = pkgutil.resolve_name(path.rpartition(".")[0])
        assert hasattr(cls, new) or new in inspect.signature(cls).parameters or f"self.{new}" in inspect.getsource(cls)
    for path, renames in aliases.RENAMED_ARGUMENTS.items():
        parameters = inspect.signature(api_snapshot.get_function(pkgutil.resolve_name(path))).parameters
        assert set(renames.values()) <= set(parameters), path
        assert not set(renames) & set(parameters), path


class Stop(Exception):
    """Raised as soon as the function under test is entered."""


def list_compat_frames(frames):
    return [frame.name for frame in frames if Path(frame.filename).parent.name == "_compat"]


def call_until_entered(function, **keywords):
    """Call a function without running its body. Return the arguments that it received, and the traceback."""
    original = inspect.unwrap(function)
    instance = [keywords.pop("self")] if "self" in keywords else []
    received = {}

    def stop_on_entry(frame, event, arg):
        if frame.f_code is original.__code__:
            received.update(frame.f_locals)
            raise Stop

    previous = sys.gettrace()
    sys.settrace(stop_on_entry)
    try:
        with pytest.raises(Stop) as caught:
            result = function(*instance, **keywords)
            # The body of a generator or context manager starts on first use.
            next(getattr(result, "gen", result))
    finally:
        sys.settrace(previous)
    return received, traceback.extract_tb(caught.tb)


def find_functions_with_old_keywords():
    """Map the path of each function, method and constructor with a deprecated keyword to its plain function."""
    declared_in_source = ["sparkdl.nn:Ctx", "sparkdl:CheckpointPlan", "sparkdl.train:CheckpointManager"]
    with warnings.catch_warnings():
        warnings.simplefilter("ignore", DeprecationWarning)
        paths = [*aliases.RENAMED_ARGUMENTS, *declared_in_source, "sparkdl.data:write_local_shards"]
        functions = {path: api_snapshot.get_function(pkgutil.resolve_name(path)) for path in paths}
    return {path: getattr(function, "__func__", function) for path, function in functions.items()}


def test_every_renamed_argument_is_forwarded_and_leaves_no_frame_in_tracebacks():
    for path, function in find_functions_with_old_keywords().items():
        if path in ENTRY_POINTS:
            continue
        parameters = inspect.signature(inspect.unwrap(function)).parameters
        values = {name: object() for name, p in parameters.items() if p.kind not in (p.VAR_POSITIONAL, p.VAR_KEYWORD)}
        _, frames = call_until_entered(function, **values)
        assert len(list_compat_frames(frames)) <= (0 if sys.version_info >= (3, 11) else 1), path
        for old, new in function.renamed_arguments.items():
            if new is not None:
                with pytest.warns(DeprecationWarning, match=f"{old}=...\\) is deprecated; use {new}="):
                    received, _ = call_until_entered(function, **{old if k == new else k: v for k, v in values.items()})
                assert received[new] is values[new], path


@pytest.mark.parametrize("path", ENTRY_POINTS)
def test_entry_points_accept_their_old_keyword_without_a_wrapper(path):
    function = pkgutil.resolve_name(path)
    ((old, new),) = aliases.RENAMED_ARGUMENTS[path].items()
    positional = [None] * inspect.unwrap(function).__code__.co_argcount
    with pytest.raises(DeprecationWarning, match=f"{old}=...\\) is deprecated; use {new}="):  # warnings are errors
        function(*positional, **{old: "processes"})
    with pytest.raises(TypeError, match=f"got both {new} and its old name {old}"):
        function(*positional, **{old: "threads", new: "processes"})
    assert Path(function.__code__.co_filename).parent.name != "_compat"


def test_no_compat_frame_lies_between_fit_and_its_callbacks():
    def stop(task):
        raise Stop(list_compat_frames(traceback.extract_stack()))

    with pytest.raises(Stop) as caught:
        sparkdl.fit(releases.make_rows(), nn.Dense(2), sparkdl.DataSpec(("a", "b"), "label"), on_start=stop)
    assert caught.value.args == ([],)


def test_old_name_warns_once_at_the_importing_line():
    with pytest.warns(DeprecationWarning, match="use sparkdl.optim.StepDecay") as caught:
        from sparkdl.optim import Step
    assert Step is optim.StepDecay
    assert [warning.filename for warning in caught] == [__file__]


def test_star_import_provides_old_names_without_a_warning():
    exec("from sparkdl.optim import *", namespace := {})
    assert namespace["Step"] is optim.StepDecay


def test_old_module_path_does_not_shadow_a_function(monkeypatch):
    monkeypatch.delitem(sys.modules, "sparkdl.data.augment", raising=False)
    with pytest.warns(DeprecationWarning, match="The module sparkdl.data.augment") as caught:
        from sparkdl.data.augment import augment
    assert sparkdl.data.augment is augment
    assert caught[0].filename == __file__


@pytest.mark.long
def test_aliases_and_lazy_subpackages_work_from_a_zip_file(tmp_path):
    package = Path(sparkdl.__file__).parent
    with zipfile.ZipFile(tmp_path / "sparkdl.zip", "w") as archive:
        for path in [*package.rglob("*.py"), *package.rglob("*.json")]:
            archive.write(path, path.relative_to(package.parent))
    code = (
        "import sys; sys.path.insert(0, 'sparkdl.zip'); import sparkdl; assert '.zip' in sparkdl.optim.__file__;"
        "assert sparkdl.optim.Step is sparkdl.optim.StepDecay; assert sparkdl.control is sparkdl.distributed"
    )
    subprocess.run([sys.executable, "-c", code], cwd=tmp_path, check=True, timeout=300)


@ignore_deprecations
def test_renamed_dataclass_field_can_be_passed_read_and_replaced():
    spec, other = sparkdl.DataSpec(("a",), "y"), sparkdl.DataSpec(("b",), "y")
    section = pickle.loads(pickle.dumps(sparkdl.config.DataConfig(columns=spec, train="rows.csv")))
    assert section.columns == section.spec == spec
    assert dataclasses.replace(section, columns=other).spec == other


@ignore_deprecations
def test_override_of_an_old_method_name_is_still_called():
    class Base:
        def scale(self, factor=1):
            return 2 * factor

        @classmethod
        def create(cls):
            return cls()

    alias_arguments(Base, "scale", {"by": "factor"})
    alias_member(Base, "scaled", "scale")
    alias_member(Base, "created", "create")

    class BuiltIn(Base):
        def scale(self, factor=1):
            return 10 * factor

    class Custom(BuiltIn):
        def scaled(self, by=1):
            return super().scaled(by) + 1

    assert (Base().scaled(by=3), Custom.created().scale(3)) == (6, 31)
    with pytest.raises(TypeError, match="got both factor and its old name by"):
        Base().scale(by=1, factor=1)


@pytest.mark.parametrize(
    ("path", "name"),
    [
        ("nn:Dense", "sample_rows"),
        ("tasks:Task", "encode_targets"),
        ("data:Number", "resolve_column"),
        ("data.tabular.kinds.base:Feature", "list_frequent_values"),
    ],
)
def test_override_of_a_formerly_private_hook_is_called(path, name):
    with pytest.warns(DeprecationWarning, match=f"_{name} is deprecated"):
        custom = type("Custom", (pkgutil.resolve_name(f"sparkdl.{path}"),), {f"_{name}": lambda *args: "own"})
    assert getattr(custom, name)() == "own"


@ignore_deprecations
@pytest.mark.parametrize("name", ["Strategy", "Auto", "TreeAggregate", "AllReduce", "Gossip"])
def test_a_strategy_declares_its_traits_under_their_old_name(name):
    class Custom(getattr(sparkdl.strategies, name)):
        @property
        def _traits(self):
            return getattr(super(), "_traits", StrategyTraits())._replace(microbatches=7)

    assert get_traits(Custom()).microbatches == 7


def test_private_data_that_only_shares_an_old_name_overrides_nothing():
    loss = nn.MSE()
    object.__setattr__(loss, "_compared_rows", 3)
    assert (loss._compared_rows, loss.compared_rows) == (3, None)
    with pytest.warns(DeprecationWarning, match="does not call"):
        strategy = type("Custom", (sparkdl.strategies.AllReduce,), {"_traits": {"team": "a"}})()
    assert get_traits(strategy).suits_large_batches


def test_a_private_helper_that_only_shares_an_old_name_overrides_nothing():
    helpers = dict.fromkeys(["_sample_rows", "_sampled_table"], lambda self: "own")
    with pytest.warns(DeprecationWarning, match="is deprecated"):
        layer = type("Custom", (nn.Dense,), helpers)(2)
    assert (layer._sample_rows(), layer.sampled_table, type(layer).sample_rows) == ("own", None, nn.Layer.sample_rows)


@ignore_deprecations
def test_old_method_name_can_be_overridden_by_a_mixin():
    class WithGain:
        def specs(self, in_shape):
            return super().specs(in_shape) | {"gain": nn.ParamSpec((1,), nn.Zeros())}

    class Custom(WithGain, nn.Dense):
        pass

    assert list(nn.Sequential([Custom(2)]).declare_params((3,))) == ["custom_0/W", "custom_0/b", "custom_0/gain"]


@ignore_deprecations
def test_old_property_name_can_be_overridden_by_a_dataclass_field():
    @dataclasses.dataclass(frozen=True)
    class Custom(Adam):
        slots: tuple = ("m", "v")

    assert Custom(slots=("m", "v", "extra")).state_vector_names == ("m", "v", "extra")


@ignore_deprecations
def test_custom_subclass_accepts_the_old_name_of_an_inherited_field():
    @dataclasses.dataclass(frozen=True)
    class Custom(sparkdl.strategies.AllReduce):
        extra: int = 0

    assert Custom(few_slots="tree_aggregate", extra=1).on_insufficient_slots == "tree_aggregate"


def test_old_configuration_keys_are_translated(monkeypatch):
    monkeypatch.setitem(aliases.RENAMED_KEYS, "section.old", "new")
    with pytest.warns(DeprecationWarning, match="section.old is deprecated; use section.new"):
        assert upgrade_keys({"section": {"old": 1}, "old": 2}) == {"section": {"new": 1}, "old": 2}
    assert translate_deprecated_key("section.old.x", warn=False) == "section.new.x"
    with pytest.raises(ConfigError, match="both are set"):
        upgrade_keys({"old": 1, "new": 2}, "section")


@ignore_deprecations
def test_removed_members_of_the_first_release_work():
    ctx = dataclasses.replace(nn.Ctx(ready=print), sync=len)
    assert (ctx.exchange.ready, ctx.exchange.allreduce, ctx.sync, ctx.outer) == (print, len, len, None)
    assert sparkdl.CheckpointPlan("folder", config="digest").config == "digest"
    assert sparkdl.strategies.ParameterServer(servers=2, dedicated=True).spare == 2
    assert sparkdl.strategies.AllReduce().spare == 0
    vector, state = np.ones(2), {"residual": np.full(2, 3.0)}
    sparkdl.comm.compress.Residual().flush(vector, state)
    assert (vector.tolist(), state["residual"].tolist()) == ([4, 4], [0, 0])
    with pytest.raises(DataError, match="'c'"):
        sparkdl.data.LabelMap(("a", "b")).check({"c"})
    sections = {"data": {"train": "x.csv", "features": ["a"], "label": "y"}}
    changes = {}, {"output": {"model": "m"}}, {"training": {"seed": 1}}
    base, moved, reseeded = (sparkdl.config.digest(sparkdl.config.from_dict(sections | c)) for c in changes)
    assert base == moved != reseeded


@ignore_deprecations
def test_manual_training_step_of_the_first_release_works(tmp_path):
    rows, tasks = releases.make_rows(), []
    options = {"optimizer": optim.SGD(0.5), "master": "threads", "workers": 1, "on_start": tasks.append}
    sparkdl.ml.fit(rows, nn.Dense(2), sparkdl.DataSpec(("a", "b"), "label"), **options)
    (task,) = tasks
    shards = sparkdl.data.spool_local(rows.to_batches(), task.info.spec, parts=2, folder=tmp_path, spare=1)
    assert tuple(shards.info.train_counts) == (0, 48)
    task = dataclasses.replace(task, info=shards.info)
    params = np.zeros(6, np.float32)
    worker = sparkdl.train.ShardWorker(task, handle=shards.handles[1])
    vector = worker.gradient(params, 0, 0).vec
    worker.close()
    expected = -0.5 * vector[: -sparkdl.train.TAIL] / 32
    sparkdl.train.apply_update(task, sparkdl.train.Run(params, task.optimizer.init(params)), vec=vector)
    assert params.any()
    np.testing.assert_allclose(params, expected, rtol=1e-6)


@ignore_deprecations
@pytest.mark.parametrize(("module", "command"), [("doctor", "doctor"), ("planning", "plan"), ("reporting", "report")])
def test_commands_can_be_added_to_another_parser(module, command):
    parser = argparse.ArgumentParser()
    pkgutil.resolve_name(f"sparkdl.cli.{module}:add_{command}_command")(parser.add_subparsers())
    args = parser.parse_args([command, "path", "--allow-code", "layers", "--verbose"])
    assert (args.allow_code, args.verbose) == (["layers"], True)


def test_missing_format_version_means_version_one():
    assert check_format_version({}, 2, "file") == 1
    assert check_format_version({"format_version": "2"}, 2, "file") == 2


@pytest.mark.parametrize("version", [3, 0, None, True, 1.5, "x"])
def test_newer_or_invalid_format_version_is_rejected(version):
    with pytest.raises(ModelFormatError, match="Upgrade sparkdl" if version == 3 else "must be a positive integer"):
        check_format_version({"format_version": version}, 2, "file")
