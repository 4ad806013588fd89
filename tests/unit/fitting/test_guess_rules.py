"""Every guess takes its inputs and leaves their look-alikes."""

import pytest

from tests.support.guesses.choices import REFUSED, describe_choices
from tests.support.guesses.rules import DOUBTFUL, INPUTS, KINDS, LAYOUTS, TASKS

pytestmark = [pytest.mark.long, pytest.mark.usefixtures("one_core")]


def test_every_rule_has_look_alikes():
    assert all(rule.takes and rule.leaves for rule in (KINDS | TASKS | LAYOUTS).values())


@pytest.mark.parametrize("name", INPUTS)
def test_a_rule_takes_its_inputs_and_leaves_their_look_alikes(name):
    chosen = describe_choices(name)
    assert (chosen == REFUSED) == (name in DOUBTFUL)
    assert bool(INPUTS[name].sign.search(chosen)) == INPUTS[name].is_taken, chosen
