"""Spark places the ranks of a fit on a local cluster whose executor has two made-up GPUs, each for two tasks."""

from __future__ import annotations

import numpy as np
import pytest

from tests.support import made_up_gpus as app

pytestmark = pytest.mark.long


@pytest.fixture(scope="module")
def seen(tmp_path_factory):
    scenarios = [app.train_under_each_job_type, app.reuse_workers, app.ask_for_cuda, app.score_rows]
    return app.submit(tmp_path_factory.mktemp("gpus"), scenarios)


def assert_one_gpu_per_rank(fit):
    assert fit["settings"]["training.workers"] == 2
    assert {each["rank"] for each in fit["passes"]} == {0, 1}
    assert all([each["address"]] == each["assigned"] for each in fit["passes"])
    assert {(each["share"], each["cpus"]) for each in fit["passes"]} == {(1.0, 2)}
    if fit["settings"]["strategy.name"] != "tree_aggregate":  # whose tasks need not run at once
        by_rank = {each["rank"]: each["address"] for each in fit["passes"]}
        assert sorted(by_rank.values()) == app.ADDRESSES
        assert fit["settings"]["device.addresses"] == [by_rank[0], by_rank[1]]


@pytest.mark.parametrize("job_type", app.JOB_TYPES)
def test_each_rank_gets_a_whole_gpu_and_its_cores(seen, job_type):
    assert_one_gpu_per_rank(seen["train_under_each_job_type"][job_type])


def test_a_reused_worker_follows_the_address_of_each_task(seen):
    assert all([task["address"]] == task["assigned"] for task in seen["reuse_workers"])


def test_an_executor_that_cannot_use_its_gpu_says_why(seen):
    assert 'device = "cuda" cannot be used' in seen["ask_for_cuda"]


@pytest.mark.parametrize("interface", ["transform", "function", "stage"])
def test_tasks_score_on_their_device(seen, interface):
    scored = seen["score_rows"]
    np.testing.assert_allclose(scored[interface], scored["expected"], atol=1e-5)
    assert scored["losses"][1] == pytest.approx(scored["losses"][0], rel=1e-4)
    assert {each["address"] for each in scored["passes"]} == set(app.ADDRESSES)
    assert all([each["address"]] == each["assigned"] for each in scored["passes"])


def test_a_task_that_cannot_score_on_its_gpu_fails(seen):
    assert 'device = "cuda" cannot be used' in seen["score_rows"]["error"]


def test_connect_gives_each_rank_a_whole_gpu(tmp_path):
    for fit in app.submit(tmp_path, [app.train_under_each_job_type], connect=True)[
        "train_under_each_job_type"
    ].values():
        assert_one_gpu_per_rank(fit)


def test_only_training_tasks_need_to_ask_for_gpus(tmp_path):
    scenarios = [app.train_more_ranks_than_gpus, app.run_search, app.run_doctor, app.lose_an_executor]
    shared, trials, doctor, (whole, interrupted) = app.submit(tmp_path, scenarios, task_amount=None).values()
    by_rank = {each["rank"]: each["address"] for each in shared["passes"]}
    assert sorted(by_rank.values()) == sorted(2 * app.ADDRESSES)
    assert {each["share"] for each in shared["passes"]} == {0.5}
    assert {each["share"] for each in trials} == {1.0}
    assert doctor[1] == "warning"
    assert all(f"GPU {address} of" in doctor[2] for address in app.ADDRESSES)
    assert len({each["pid"] for each in interrupted["passes"]}) > 2
    np.testing.assert_allclose(interrupted["params"], whole["params"], atol=1e-7)
