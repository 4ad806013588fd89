"""Whatever happens to the lake and whatever people decide, all views agree, and nothing withdrawn or erased returns."""

import argparse
import re
import tempfile
from contextlib import nullcontext, suppress
from pathlib import Path

import numpy as np
import pytest
from hypothesis import settings
from hypothesis import strategies as st
from hypothesis.stateful import RuleBasedStateMachine, invariant, precondition, rule, run_state_machine_as_test

from sparkdl.cli.registry import run_registry_command
from sparkdl.errors import ConfigError, DataError
from sparkdl.lake import ServedModel
from sparkdl.lake.validation.quarantine import Quarantine
from tests.support.stores import run_until_killed
from tests.support.traced_lake import ROWS, TracedJob, find_tags

pytestmark = pytest.mark.usefixtures("one_core")

CHOICE = st.integers(0, 7)
KILL = st.none() | st.none() | st.integers(1, 30)  # the change of the disk before which the process dies
ARRIVAL = st.sampled_from(["write", "write", "break_labels"])
UPKEEP = ("convert", "move", "backfill", "expire")  # of the whole lake
REWRITES = ("append", "compact", "correct_labels")  # of one partition, without deleting a row
LENIENT = {"margin": 100.0}
STRICT = {"floor": 0.0, "forgetting": 0.0}


def maintain_lake(job, change):
    getattr(job.lake, change)()
    if change == "backfill":
        job.sections["data"] = {"features": ["x", "tag", "extra"]}


class Production(RuleBasedStateMachine):
    """What a version has learned is read from its files, and not from its manifest."""

    def __init__(self):
        super().__init__()
        self.folder = tempfile.TemporaryDirectory()
        self.job = TracedJob(self.folder.name, 2, registry={"keep": 3})
        self.lake = self.job.lake
        self.registry = self.job.registry
        self.served = ServedModel(self.registry)
        self.today = 2
        self.withdrawn_tags = set()
        self.erased_tags = set()
        self.deleted_tags = set()  # those of which a run can know, and that nobody has acknowledged
        self.is_pinned = False
        self.is_page_current = True
        self.job.run(2)
        self.run_night("write", None, LENIENT)

    def teardown(self):
        self.folder.cleanup()

    @property
    def production(self):
        return self.registry.get_production_version()

    def perform(self, action, kill):
        """Return whether the action has completed."""
        with suppress(DataError):
            self.is_page_current = False
            self.is_page_current = not run_until_killed(action, kill or 10_000, self.registry.root)
        return self.is_page_current

    @rule(arrival=ARRIVAL, kill=KILL, rules=st.sampled_from([LENIENT, STRICT]))
    def run_night(self, arrival, kill, rules):
        self.today += 1
        getattr(self.lake, arrival)(self.today)
        self.repeat_night(kill, rules)

    @rule(kill=KILL, rules=st.just(LENIENT))
    def repeat_night(self, kill, rules):
        before = self.production
        latest = self.registry.latest()
        holders = {v.name for v in self.registry.versions() if find_tags(v.model_path) & self.deleted_tags}
        results = []
        self.perform(lambda: results.append(self.job.run(self.today, evaluation=rules)), kill)
        if self.is_pinned:
            assert self.production == before
        if not results or self.registry.latest() == latest:
            return
        assert holders <= {*results[0].record.get("retained", {}).get("versions", ())}
        if results[0].decision == "promoted":
            assert {*self.lake} <= {*self.job.list_learned(), *self.job.list_quarantined()}

    @rule()
    def run_from_scratch(self):
        self.today += 1
        self.lake.write(self.today)
        self.perform(lambda: self.job.run_from_scratch(self.today, evaluation=LENIENT), None)

    @rule(
        which=CHOICE, change=st.sampled_from(["write", "break_labels", "delete_person", "anonymize", "pop", *REWRITES])
    )
    def change_partition(self, which, change):
        day = sorted(self.lake, reverse=True)[which % len(self.lake)]
        if day == min(self.lake):  # something must be left to train on
            return
        before = self.lake.list_tags()
        getattr(self.lake, change)(day)
        if change == "pop" or (change == "delete_person" and len(self.lake[day]) < ROWS):
            self.deleted_tags |= before - self.lake.list_tags()
        elif change in ("write", "break_labels", "append"):  # new rows hide a deletion from the row count
            self.deleted_tags = {tag for tag in self.deleted_tags if tag.split("-")[1] != str(day)}

    @rule(change=st.sampled_from(UPKEEP))
    def maintain_lake(self, change):
        maintain_lake(self.job, change)
        if change == "expire":  # a deletion at the old end looks like expiry
            self.deleted_tags = {tag for tag in self.deleted_tags if int(tag.split("-")[1]) > min(self.lake)}

    @rule()
    def run_without_data(self):
        self.today += 1
        self.repeat_night(None, LENIENT)

    @rule()
    def acknowledge(self):
        with suppress(ConfigError):
            days = self.registry.acknowledge()
            self.deleted_tags = {tag for tag in self.deleted_tags if tag.split("-")[1] not in days}

    @rule(which=CHOICE, change=st.sampled_from(["delete_person", "anonymize"]), kill=st.none() | st.integers(1, 120))
    def serve_erasure_request(self, which, change, kill):
        self.change_partition(which, change)
        self.erase(kill)

    @rule(which=st.none() | CHOICE, is_forced=st.booleans())
    def choose_version(self, which, is_forced):
        versions = self.registry.versions()
        before = self.production
        chosen = None if which is None else versions[which % len(versions)].name
        standing = {version.name for version in versions} - self.registry.read_status().withdrawn.keys()
        try:
            if chosen and is_forced:
                after = self.registry.force_promotion(chosen, "a person's choice")
            else:
                after = self.registry.rollback(chosen, "a person's choice")
        except ConfigError:
            assert chosen is None
            assert self.production == before
            return
        assert chosen or after.name in standing
        if after.name < before.name:
            self.withdrawn_tags |= find_tags(before.model_path)
            assert before.name in self.registry.read_status().withdrawn
        self.withdrawn_tags -= find_tags(after.model_path)
        self.is_page_current = True

    @rule()
    def toggle_pin(self):
        (self.registry.unpin if self.is_pinned else self.registry.pin)("a freeze")
        self.is_pinned = not self.is_pinned
        self.is_page_current = True

    @precondition(lambda self: self.job.list_quarantined())
    @rule(which=CHOICE)
    def accept(self, which):
        days = self.job.list_quarantined()
        day = days[which % len(days)]
        self.registry.accept([day])
        self.withdrawn_tags = {tag for tag in self.withdrawn_tags if tag.split("-")[1] != str(day)}
        self.is_page_current = True

    @rule(kill=KILL)
    def erase(self, kill):
        lost = find_tags(self.registry.root) - self.lake.list_tags()
        before = {version.name for version in self.registry.versions()}
        was_current = self.is_page_current
        learned = {*self.job.list_learned()} & {*self.lake}
        features = self.job.production.data.spec.features
        results = []
        if self.perform(lambda: results.append(self.job.erase(accept_worse=True)), kill):
            assert self.job.production.data.spec.features == features
            self.erased_tags |= lost
            assert before - {version.name for version in self.registry.versions()} <= {*results[0].versions}
            assert learned <= {*self.job.list_learned(), *self.job.list_quarantined()}
            self.is_page_current = results[0].is_done or was_current

    @invariant()
    def nothing_withdrawn_or_erased_returns(self):
        assert not find_tags(self.production.model_path) & self.withdrawn_tags
        assert not find_tags(self.registry.root) & self.erased_tags

    @invariant()
    def all_views_agree(self):
        status = self.registry.read_status()
        name = status.production.name
        assert name not in status.withdrawn
        assert (status.pin is not None) == self.is_pinned
        assert self.served.load_production_model()[0] == self.registry.promotions()[-1].version == name
        listed = run_registry_command(argparse.Namespace(command="list", registry=self.registry.root))
        versions, _, quarantine = listed.partition("\n\n")
        (line,) = (line for line in versions.splitlines() if "in production since" in line)
        assert line.startswith(name)
        assert ("pinned" in line) == self.is_pinned
        assert sorted(int(line.split()[0]) for line in quarantine.splitlines()[1:]) == self.job.list_quarantined()
        listing = self.lake.list_partitions(str(self.today))
        ignored = Quarantine(self.lake.config.checks, listing, status.quarantine, accepted=status.accepted).skipped
        assert {entry.partition for entry in status.quarantine if entry.version} <= ignored
        if self.is_page_current:
            page = Path(self.registry.root, "index.html").read_text()
            (line,) = (line for line in page.splitlines() if "in production since" in line)
            assert name in line


@pytest.mark.long
def test_random_sequences():
    run_state_machine_as_test(Production, settings=settings(max_examples=12, stateful_step_count=20))


@pytest.mark.long
@pytest.mark.parametrize(("policy", "seed"), [("adaptive", 0), ("holdout", 1)])
def test_a_month_of_routine_events_raises_no_alarm(tmp_path, policy, seed):
    rng = np.random.default_rng(seed)
    job = TracedJob(tmp_path, 6, window={"policy": policy}, evaluation=LENIENT)
    job.run(6)
    events = rng.permutation([*UPKEEP, *REWRITES, "expire", "expire", "idle"] * 3)
    for today, event in enumerate(events, 7):
        if event != "idle":
            job.lake.write(today)
        if event in REWRITES:
            getattr(job.lake, event)(int(rng.choice([*job.lake])))
        elif event in UPKEEP:
            maintain_lake(job, event)
        run = job.run_from_scratch if (policy, event) == ("holdout", "backfill") else job.run
        with pytest.raises(DataError, match="No new data") if event == "idle" else nullcontext():
            assert "deleted" not in str(run(today)), (today, event)
        page = Path(job.registry.root, "index.html").read_text()
        assert re.findall(r'<h3 class="mark \w+">(.*?)</h3>', page) == ["Not monitored"], (today, event)
