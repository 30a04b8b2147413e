"""Snapshots of an account, for stale reads and for restoring an earlier state.

A snapshot holds the EC2 and load balancer backends and the idempotency records. It is pickled, so later calls cannot
change it.
"""

import pickle

from moto.core import DEFAULT_ACCOUNT_ID
from moto.ec2.models import ec2_backends
from moto.elbv2.models import elbv2_backends

BACKENDS = (ec2_backends, elbv2_backends)


def current(region):
    """Returns the current backends of a region."""
    return [backends[DEFAULT_ACCOUNT_ID][region] for backends in BACKENDS]


def install(region, services):
    """Replaces the backends of a region."""
    for backends, service in zip(BACKENDS, services):
        backends[DEFAULT_ACCOUNT_ID][region] = service


def serialize(region, memory):
    """Serializes the backends of a region together with `memory`."""
    return pickle.dumps((current(region), memory), pickle.HIGHEST_PROTOCOL)


def deserialize(copy):
    """Deserializes a snapshot into its backends and `memory`."""
    return pickle.loads(copy)
