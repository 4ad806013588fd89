"""An abort that a rank's own server thread relays does not hide the failure that caused it."""

from sparkdl.distributed.failure import FailureEvidence, RankFailure

RELAYED = RankFailure("PeerAborted", "the server of rank 0 failed", own=True)


def test_original_exception_outranks_an_earlier_relayed_abort():
    evidence = FailureEvidence(failed={0: RELAYED, 2: RankFailure.from_exception(OSError("disk"), 4)})
    failure = evidence.find_root_cause(RuntimeError())
    assert (str(failure.error), failure.transient) == ("rank 2 failed: OSError: disk", True)


def test_lost_rank_outranks_a_relayed_abort():
    failure = FailureEvidence(failed={0: RELAYED}, lost={2: "killed"}).find_root_cause(RuntimeError())
    assert (str(failure.error), failure.transient) == ("rank 2 was lost: killed", True)
