"""Every guess takes its inputs and leaves their look-alikes, and no reading changes by accident."""

import json
from functools import cache

import pytest

from tests.support.guesses import choices
from tests.support.guesses.rules import INPUTS, KINDS, LAYOUTS, TASKS
from tests.support.releases import GOLDEN

pytestmark = [pytest.mark.long, pytest.mark.usefixtures("one_core")]

EARLIER = "58cd9250"  # 0.7.0
LATER = "bdf1e486"  # 0.8.0
RELEASES = sorted(path.parent.name for path in GOLDEN.glob(f"*/{choices.RECORD}"))
# The inputs that LATER misreads, and that have the reading of EARLIER.
REPAIRS = (
    "prices: rents in dirhams",
    "prices: rents in drams",
    "prices: whole amounts in rupees",
    "tagging: addresses",
    "tagging: names among other words",
    "tagging: integer tags of one length",
    "sentences between blank lines: statuses",
    "sentences between blank lines: statuses without a header",
    "pairs of texts: a survey",
    "pairs of texts: types of claims",
    "masks among classes: shipping labels",
    "masks among classes: numbered targets",
    "masks among classes: drawn face masks",
)
CHANGED = ()  # the inputs whose reading has changed on purpose since LATER
ADVICE = "If the new reading is intended, add the input to CHANGED, and an upgrade step to docs/upgrading.md."
describe_choices = cache(choices.describe_choices)


@cache
def read_record(release):
    return json.loads((GOLDEN / release / choices.RECORD).read_text(encoding="utf-8"))


def test_every_rule_has_look_alikes_and_every_input_is_recorded():
    assert all(rule.takes and rule.leaves for rule in (KINDS | TASKS | LAYOUTS).values())
    assert {EARLIER, LATER} <= {*RELEASES}
    for release in RELEASES:
        assert set(read_record(release)) == set(INPUTS), f"Run python -m tests.support.record_release {release} guesses"


def test_the_repairs_differ_between_the_releases():
    assert all(read_record(EARLIER)[name] not in (read_record(LATER)[name], choices.REFUSED) for name in REPAIRS)


@pytest.mark.parametrize("name", INPUTS)
def test_a_rule_takes_its_inputs_and_leaves_their_look_alikes(name):
    chosen = describe_choices(name)
    assert chosen != choices.REFUSED
    assert bool(INPUTS[name].sign.search(chosen)) == INPUTS[name].is_taken, chosen


@pytest.mark.parametrize("name", [name for name in INPUTS if name not in CHANGED])
def test_an_accepted_input_keeps_its_reading(name):
    readings = {release: read_record(release)[name] for release in RELEASES}
    # Where the two releases differ, only one reading can be kept.
    del readings[LATER if name in REPAIRS or readings[LATER] == choices.REFUSED else EARLIER]
    assert {*readings.values()} <= {describe_choices(name), choices.REFUSED}, ADVICE
