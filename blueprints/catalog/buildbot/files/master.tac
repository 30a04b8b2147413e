import sys
from types import SimpleNamespace

from buildbot.master import BuildMaster
from buildbot.www import service as www
from twisted.application.service import Application
from twisted.web.resource import Resource
from twisted.web.static import Data, File


class Plugins(dict):
    names = ()


class ApiService(www.WWWService):
    """Serves the REST API without `buildbot-www`, which Buildbot requires and Debian does not package."""

    def __init__(self):
        super().__init__()
        self.apps = Plugins(base=SimpleNamespace(resource=Resource(), static_dir="/config"))

    def setupSite(self, new_config):
        super().setupSite(new_config)
        # Buildbot's own authorization does not cover its event streams, so only these paths are served.
        api = self.setupProtectedResource(self.root.children[b"api"], new_config.www["auth"].checkers)
        self.site.resource = root = Resource()
        root.putChild(b"", File("/config/index.html"))
        root.putChild(b"api", api)
        root.putChild(b"change_hook", self.root.children[b"change_hook"])
        root.putChild(b"healthz", Data(b"ok\n", "text/plain"))
        # An access log would consist of probes.
        self.site.log = lambda request: None


www.WWWService = ApiService

# `buildbot/db/logs.py` imports this test class to store any build log, but Debian's package omits the tests.
sys.modules["buildbot.test.fake.reactor"] = SimpleNamespace(NonThreadPool=type("NonThreadPool", (), {}))

basedir = "/data"
# `buildbot upgrade-master` looks for this exact text.
application = Application('buildmaster')
BuildMaster(basedir, "master.cfg").setServiceParent(application)
