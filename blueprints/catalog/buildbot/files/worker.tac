import os

from buildbot_worker.bot import Worker
from twisted.application.service import Application

basedir = "/tmp/builds"
os.makedirs(basedir, exist_ok=True)

application = Application("buildbot-worker")
Worker(
    '{{ include "castrum.host" . }}',
    9989,
    "worker",
    os.environ.pop("WORKER_PASSWORD"),
    basedir,
    keepalive=60,
    umask=0o022,
).setServiceParent(application)
