"""Manifests and windows: what is new, changed, gone, replayed and held out, by values of every type."""

from __future__ import annotations

import json
from collections.abc import Mapping
from dataclasses import replace
from typing import Any

import pytest

from sparkdl.config import from_dict
from sparkdl.config.retraining import PromotionRulesConfig, TrainingWindowConfig
from sparkdl.errors import ConfigError, DataError
from sparkdl.lake.partitions.manifest import Manifest, Partition, PartitionChanges
from sparkdl.lake.partitions.values import normalize_partition_value
from sparkdl.lake.partitions.window import TrainingWindow, plan_training_window


def lake(digests: Mapping[str, str] | str, kind: Any = "int", **limits: str) -> Manifest:
    """Partitions by their digests; a text stands for those from 1 on, each with one character."""
    if isinstance(digests, str):
        digests = {str(i): digest for i, digest in enumerate(digests, 1) if digest != " "}
    return Manifest("files", kind, tuple(Partition(value, digest) for value, digest in digests.items()), **limits)


def plan(seen: Manifest, champion: Manifest | None, holdout: int = 1, **window: Any) -> TrainingWindow:
    return plan_training_window(
        TrainingWindowConfig(**{"replay": 0.0, **window}), PromotionRulesConfig(holdout), seen, champion
    )


@pytest.mark.parametrize(
    ("kind", "texts", "value"),
    [
        ("int", ["6", "06", " 006", "+6"], "6"),
        ("date", ["2013-02-01", "2013-2-1", "20130201"], "2013-02-01"),
        ("timestamp", ["2013-02-01T05", "2013-02-01 05:00", "2013-02-01 05:00:00"], "2013-02-01 05:00:00"),
        ("string", ["06"], "06"),
    ],
)
def test_equivalent_spellings_have_one_canonical_value(kind: Any, texts: list[str], value: str) -> None:
    assert [normalize_partition_value(text, kind) for text in texts] == [value] * len(texts)
    assert normalize_partition_value(value, kind) == value


@pytest.mark.parametrize(
    ("kind", "text"),
    [
        ("int", "6.0"),
        ("int", "1_000"),
        ("date", "2013-02-30"),
        ("date", "06"),
        ("date", "2013-02-01 05:00"),
        ("timestamp", "5 pm"),
        ("timestamp", "2013-02-01 05:00+01:00"),
        ("string", ""),
    ],
)
def test_value_of_the_wrong_type_is_rejected(kind: Any, text: str) -> None:
    with pytest.raises(DataError, match=f'--as-of must be of lake.type "{kind}", such as .*; got'):
        normalize_partition_value(text, kind, "--as-of")


def test_partitions_are_ordered_by_type_and_unique() -> None:
    assert lake({"10": "a", "9": "b", "08": "c"}).partition_values == ("8", "9", "10")
    assert lake({"w10": "a", "w9": "b"}, "string").partition_values == ("w10", "w9")
    with pytest.raises(DataError, match="6 appears twice"):
        lake({"6": "a", "06": "b"})


def test_diff_finds_new_changed_and_removed_partitions() -> None:
    assert lake("abc").diff(None) == PartitionChanges(("1", "2", "3"), (), ())
    assert lake("aXcd", until="4").diff(lake("ab c")) == PartitionChanges(("3",), ("2", "4"), ())
    assert lake("a  d", until="4").diff(lake("abc  f")) == PartitionChanges(("4",), (), ("2", "3"))
    assert lake("   d", since="3").diff(lake("abcd")) == PartitionChanges((), (), ("3",))
    assert lake("aXcd").diff(replace(lake("abc"), kind="query")) == PartitionChanges(("4",), (), ())


def test_manifest_round_trips_through_json() -> None:
    manifest = lake({"2013-02-01": "a"}, "date", until="2013-02-02", version="7").with_row_counts({"2013-02-01": 5})
    assert Manifest.from_json(json.loads(json.dumps(manifest.to_json()))) == manifest
    assert manifest.partitions[0].rows == 5


def test_child_manifest_extends_its_parent() -> None:
    parent, seen = (
        lake("abc").with_row_counts({"1": 10, "2": 20, "3": 30}),
        lake("aX de").with_row_counts({"2": 21, "4": 40}),
    )
    merged = parent.with_partitions(seen, ["2", "4"])
    assert [(p.value, p.digest, p.rows) for p in merged.partitions] == [
        ("1", "a", 10), ("2", "X", 21), ("3", "c", 30), ("4", "d", 40),
    ]  # fmt: skip
    again = merged.with_partitions(lake("aX de"), ["2"])
    assert again.partitions[1] == merged.partitions[1]  # the rows are known
    with pytest.raises(DataError, match="are not in the manifest: 9"):
        parent.with_partitions(seen, ["9"])


def test_first_version_trains_on_all_but_the_holdout() -> None:
    assert plan(lake("abcde"), None) == TrainingWindow(
        ("1", "2", "3", "4"), ("1", "2", "3", "4"), (), ("5",), (), PartitionChanges(("1", "2", "3", "4", "5"))
    )
    assert plan(lake("abcde"), None, holdout=2, first=2).train == ("2", "3")
    assert plan(lake("abcde"), None, holdout=0).holdout == ("1", "2", "3", "4", "5")  # a share of their rows


def test_each_partition_is_trained_on_once_across_runs() -> None:
    """The sequence has a missing day, a late day, a changed day and a skipped run."""
    champion: Manifest | None = None
    history: list[tuple[str, ...]] = []
    for day, digests in enumerate(["a", "ab", "abc", None, "abc e", "abcde", "abXde", "abXdefg"], 1):
        if digests is None:
            continue
        seen = lake(digests, until=str(day))
        try:
            window = plan(seen, champion)
        except DataError:
            continue
        assert not champion or not set(window.holdout) & set(champion.partition_values)
        history.append(window.train)
        champion = (champion or Manifest("files", "int")).with_partitions(seen, window.train)
    assert history == [("1",), ("2",), ("3",), ("4",), ("3",), ("5", "6")]


def test_lookback_and_replay_use_trained_partitions() -> None:
    seen, champion = lake("abcdefghX"), lake("abcdef")
    window = plan(seen, champion, lookback=2, replay=0.1)
    assert (window.fresh, window.train) == (("7", "8"), ("5", "6", "7", "8"))
    assert (window.replay, window.holdout) == (("1", "2", "3", "4"), ("9",))
    assert plan(seen, champion, lookback=9).train == tuple("12345678")
    assert window.older == window.replay
    assert plan(seen, champion, lookback=2).replay == ()
    many = plan(lake("a" * 102), lake("a" * 100), replay=0.1)
    assert many.older == tuple(str(i) for i in range(6, 100, 10))


def test_partitions_before_the_first_window_are_ignored() -> None:
    first = plan(lake("abcdef"), None, first=2)
    champion = Manifest("files", "int").with_partitions(lake("abcdef"), first.train)
    window = plan(lake("abcdefg"), champion, replay=0.5, first=2)
    assert (first.train, window.train, window.replay) == (("4", "5"), ("6",), ("4", "5"))
    late = plan(lake("abcdefg"), champion)  # where all days count, so does one that is older than the first
    assert (late.train, late.late) == (("1", "2", "3", "6"), ("1", "2", "3"))


def test_holdout_excludes_rows_seen_by_either_version() -> None:
    """Of a day that one of them knows, only those rows count that no version is ever trained on."""
    champion = lake("abcd")
    again = plan(lake("aXcd"), champion)  # nothing but a changed day
    assert (again.train, again.holdout, again.known) == (("2",), ("2",), ("2",))
    assert plan(lake("abcdef"), champion).known == ()
    window = TrainingWindowConfig(replay=0.0)
    forced = plan_training_window(
        window, PromotionRulesConfig(2), lake("abcdef"), lake("ab"), production_manifest=lake("abcde")
    )
    assert (forced.train, forced.holdout, forced.known) == (("3", "4"), ("5", "6"), ("5",))
    with pytest.raises(DataError, match=r"No unseen rows to evaluate on: partition 2"):
        plan_training_window(window, PromotionRulesConfig(1, holdout_fraction=0.0), lake("aXcd"), champion)


@pytest.mark.parametrize(
    ("seen", "champion", "message"),
    [
        (lake("", until="3"), None, "The lake has no partitions up to 3. Check lake.path"),
        (lake("a"), None, "No data to train on, apart from partition 1, reserved for evaluation"),
        (lake("abc"), lake("abc"), "No new data to train on. Wait"),
        (lake("abcd", until="4"), lake("abc"), "No new data to train on up to 4, apart from partition 4"),
    ],
    ids=str,
)
def test_window_without_new_data_raises(seen: Manifest, champion: Manifest | None, message: str) -> None:
    with pytest.raises(DataError, match=message):
        plan(seen, champion)


def test_window_handles_ten_thousand_partitions() -> None:
    digests = {str(i): "a" for i in range(10_000)}
    window = plan(lake(digests | {"5000": "b"}), lake({k: v for k, v in digests.items() if int(k) < 9_990}))
    assert (len(window.train), window.train[0], window.holdout) == (10, "5000", ("9999",))


def test_late_changed_and_deleted_partitions_are_reported_once() -> None:
    champion = Manifest("files", "int").with_partitions(lake("ab defg"), ("1", "2", "4", "5", "6"))
    seen = lake("aXc  fgh")
    window = plan(seen, champion)
    assert window.partition_warnings == (
        "partition 3 arrived late.",
        "partition 2 changed after it was trained on, and will be trained on again.",
        "each of 2 partitions (4 to 5) was deleted from the lake, but the production version was already trained on "
        "it.",
    )
    heir = champion.with_partitions(seen, window.train)
    assert [(p.value, p.gone) for p in heir.partitions if p.gone] == [("4", True), ("5", True)]
    assert plan(lake("aXc  fghi"), heir).partition_warnings == ()
    assert plan(lake("aXcdefghi"), heir).changes.changed == ()  # they are back, as they were
    assert not any(p.gone for p in heir.with_partitions(lake("aXcdefghi"), ("7",)).partitions)


@pytest.mark.parametrize(
    ("kind", "pattern", "delay"),
    [("int", "{}", 3), ("date", "2024-01-{:02}", 3), ("timestamp", "2024-01-01 {:02}:00:00", 3 / 24)],
)
def test_label_delay_leaves_a_gap_before_the_holdout(kind, pattern, delay):
    def name(*numbers):
        return tuple(map(pattern.format, numbers))

    def plan_until(last, parent, holdout=2):
        seen = lake(dict.fromkeys(name(*(n for n in range(1, last + 1) if n != 4)), "a"), kind, until=name(last)[0])
        rules = PromotionRulesConfig(holdout)
        return plan_training_window(TrainingWindowConfig(), rules, seen, parent, label_delay=delay)

    first = plan_until(12, None)
    assert (first.train, first.holdout) == (name(1, 2, 3, 5), name(8, 9))
    second = plan_until(13, lake(dict.fromkeys(first.train, "a"), kind))
    assert (second.train, second.replay, second.holdout) == (name(6), first.train, name(9, 10))
    assert second.partition_warnings == ()
    assert plan_until(12, None, holdout=0).train == name(1, 2, 3, 5, 6, 7, 8, 9)
    with pytest.raises(DataError, match="label_delay"):
        plan_until(6, None)


def test_label_delay_needs_ordered_values_and_labels():
    sections = {"lake": {"path": "lake", "partition": "day", "label_delay": 2}}
    with pytest.raises(ConfigError, match=r"label_delay .* got 2"):
        from_dict(sections | {"interactions": {"user": "u", "item": "i", "time": "t"}})
    sections["lake"]["type"] = "string"
    with pytest.raises(ConfigError, match=r"label_delay .*string"):
        from_dict(sections | {"data": {"features": ["x"], "label": "y"}})
