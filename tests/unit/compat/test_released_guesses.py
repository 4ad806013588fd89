"""Every guess takes its inputs, leaves their look-alikes, and differs from the last two releases only as declared."""

import json
from fnmatch import fnmatchcase
from functools import cache

import pytest

from tests.support.guesses import choices
from tests.support.guesses.rules import INPUTS, KINDS, LAYOUTS, TASKS
from tests.support.releases import GOLDEN

pytestmark = [pytest.mark.long, pytest.mark.usefixtures("one_core")]

# For each release, the inputs that it accepted and read differently, with the reason why its model was worse.
DECLARED = {
    "8a7899dc": {
        "units: dirhams": "a category of prices cannot be learned; its number was read before too",
        "two readings: processors": "the category stays, beside the number",
        "padded token ids: sentences*": "the size of an id means nothing",
        "padded token ids: items": "the size of an id means nothing",
        "padded token ids: popular items *": "the size of an id means nothing",
        "token ids by name: input_ids": "the size of an id means nothing",
        "signals: waves": "a set of levels loses the course of a signal",
        "signals: long *": "the lists were cut to 200 items",
        "keys: prices beside wide arrays": "the lists were cut to 200 items",
        "keys: row numbers *": "a row number can only leak",
        "keys: names beside recordings": "the key was the only feature",
        "flat pixels: digits": "standardization magnified rarely lit pixels",
        "image files: ids": "the id was the only feature",
        "prices: cents": "prices were classes",
        "prices: thousands": "prices were classes",
        "prices: rare values": "prices were classes",
        "prices: whole amounts": "prices were classes",
        "prices: tens": "prices were classes",
        "prices: a dense range": "prices were classes",
        "prices: price points": "prices were classes",
        "tags between spaces: words": "each combination was a class",
        "tags between spaces: integers": "each combination was a class",
        "tags between spaces: any order": "each arrangement was a class",
        "tags between spaces: ordered pairs on request": "each row had one tag",
        "tagging: entities*": "a set of tags does not say which word has which",
        "tagging: parts of speech": "a set of tags does not say which word has which",
        "tagging: custom tags": "a set of tags does not say which word has which",
        "tagging: tags by context": "a set of tags does not say which step has which",
        "tagging: states of a signal": "a set of tags does not say which step has which",
        "tagging: states of rounded measurements": "a set of tags does not say which step has which",
        "tagging: rare events": "a set of tags does not say which step has which",
        "tagging: lists *": "the tags of a whole row were its classes",
        "tagging: offsets": "the offsets of a whole row were one class",
        "splits: of masks": "images and masks were two classes",
        "images beside masks: folders": "images and masks were two classes",
    },
    "58cd9250": {
        "padded token ids: *amounts*": "ids lose the size of an amount",
        "padded token ids: scores": "ids lose the size of an amount",
        "padded token ids: list prices": "ids lose the size of an amount",
        "token ids by name: tokens per day": "ids lose the size of an amount",
        "signals: cells of a route": "the label depends on the ids",
        "signals: long documents in a table": "the label depends on the ids",
        "keys: incomes beside lists": "a feature was left out",
        "keys: prices beside *": "a feature was left out",
        "prices: services": "classes became a regression",
        "prices: processors": "classes became a regression",
        "prices: *ranks": "classes became a regression",
        "prices: versions": "classes became a regression",
        "tags between spaces: ordered pairs": "different classes were merged",
        "tags between spaces: routes": "different classes were merged",
        "tagging: departments": "the set of departments became a tagger",
        "tagging: departments in a table": "the set of departments became a tagger",
        "tagging: departments of *": "the set of departments became a tagger",
        "tagging: items by department": "the set of departments became a tagger",
        "tagging: ratings of five items": "a regression became a tagger",
        "tagging: lists *": "the tags of a whole row were its classes",
        "tagging: offsets": "the offsets of a whole row were one class",
        "tagging: word rows for a pretrained model": "each word was classified without its sentence",
        "multi-hot lists: as text": "each combination was a class",
        "pairs of texts: a repeated query": "half of the pair was left out",
    },
}
describe_choices = cache(choices.describe_choices)


@cache
def read_record(release):
    return json.loads((GOLDEN / release / choices.RECORD).read_text(encoding="utf-8"))


def test_every_rule_has_look_alikes_and_every_record_is_compared():
    assert all(rule.takes and rule.leaves for rule in (KINDS | TASKS | LAYOUTS).values())
    assert {path.parent.name for path in GOLDEN.glob(f"*/{choices.RECORD}")} == set(DECLARED)
    for release, declared in DECLARED.items():
        assert set(read_record(release)) == set(INPUTS), f"Run python -m tests.support.record_release {release} guesses"
        assert all(any(fnmatchcase(name, pattern) for name in INPUTS) for pattern in declared)


@pytest.mark.parametrize("name", INPUTS)
def test_a_rule_takes_its_inputs_and_leaves_their_look_alikes(name):
    chosen = describe_choices(name)
    assert chosen != choices.REFUSED
    assert bool(INPUTS[name].sign.search(chosen)) == INPUTS[name].is_taken, chosen


@pytest.mark.parametrize("release", DECLARED)
@pytest.mark.parametrize("name", INPUTS)
def test_the_choices_differ_from_a_release_only_as_declared(name, release):
    released = read_record(release)[name]
    if any(fnmatchcase(name, pattern) for pattern in DECLARED[release]):
        assert released not in (describe_choices(name), choices.REFUSED), "Remove the declaration."
    else:
        assert released in (describe_choices(name), choices.REFUSED), "Restore the choice, or declare why it was worse."
