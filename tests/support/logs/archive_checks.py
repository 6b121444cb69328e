"""Checks of a log after some of its records have been archived."""

from epochfence.audit import open_cluster
from epochfence.audit.erasure import NOT_RECOMPUTED
from epochfence.audit.verification.verifier import prove
from epochfence.settings import load_settings


def whole(path):
    return open_cluster(load_settings(log=f"file:{path}"))


def assert_verified(archive):
    proof = prove(archive)
    assert (proof.findings, proof.unverified, proof.parameter_changes) == ([], [], [])


def assert_verified_without_bodies(archive):
    proof = prove(archive, at_rest=False)
    assert proof.findings == []
    assert proof.unverified
    assert [one for one in proof.unverified if NOT_RECOMPUTED not in one] == []
    return proof
