"""The keys of a retraining configuration that keep the future out: `lake.events` and `data.valid_gap`."""

import json

import pytest

from sparkdl.config import from_dict, to_dict
from sparkdl.config.stored import to_stored_form
from sparkdl.errors import ConfigError
from sparkdl.lake.serving import _restore_lake_config

EVENTS = {"path": "/orders", "key": ["user", "shop"], "time": "day", "latest": 5}
GAP = {"valid_time": "day", "valid_gap": 30}


def build(data=None, **lake):
    data = {"features": ["events"], "label": "y", **(data or {})}
    return from_dict({"data": data, "lake": {"path": "/rows", "partition": "day", **lake}})


def test_scoring_restores_the_join_without_stored_credentials():
    config = build(events=[{**EVENTS, "options": {"aws_secret_access_key": "made-up-key", "aws_region": "eu"}}])
    assert from_dict(to_dict(config)) == config
    about = {"config": to_stored_form(config)}
    assert "made-up-key" not in json.dumps(about)
    (events,) = _restore_lake_config(about, None, {}, None).events
    assert (events.to_join(), events.options) == (config.lake.events[0].to_join(), {"aws_region": "eu"})
    (events,) = _restore_lake_config(about, None, {"aws_secret_access_key": "other"}, None).events
    assert events.options["aws_secret_access_key"] == "other"


@pytest.mark.parametrize("keys", [{"latest": 0}, {"table": "orders"}, {"event_key": "user"}, {"zone": "Nowhere"}])
def test_an_invalid_join_is_refused(keys):
    with pytest.raises(ConfigError, match=next(iter(keys))):
        build(events=[EVENTS | keys])


def test_the_gap_is_the_default_label_delay():
    assert build(GAP).lake.label_delay == build(GAP, type="int").lake.label_delay == 30
    assert build(GAP, label_delay=0).lake.label_delay == 0
    with pytest.raises(ConfigError, match="label_delay"):
        build(GAP, type="int", partition="week")
