"""Nova's fake compute driver, with launch failures that a test switches on for its project."""

import os
from pathlib import Path

from nova import exception
from nova.virt import fake

RUN = Path(os.environ["TESTBED_STATE"], "run")


class Driver(fake.FakeDriverWithoutFakeNodes):
    def update_provider_tree(self, provider_tree, nodename, allocations=None):
        super().update_provider_tree(provider_tree, nodename, allocations)
        (RUN / f"{nodename}.ready").touch()

    def spawn(self, context, instance, *args, **kwargs):
        failure = RUN / f"fail-launch-{instance.project_id}"
        if failure.exists():
            raise exception.BuildAbortException(instance_uuid=instance.uuid, reason=failure.read_text())
        super().spawn(context, instance, *args, **kwargs)
