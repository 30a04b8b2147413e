"""An Octavia provider driver that completes every operation shortly after the API accepts it.

Octavia's own no-op driver leaves objects pending forever and invents the VIP port, to which no floating IP can be bound.
"""

import threading

from octavia.api.drivers.driver_agent.driver_updater import DriverUpdater
from octavia.db import api, models
from octavia_lib.api.drivers.provider_base import ProviderDriver
from oslo_db.api import wrap_db_retry

# The keys of a status update, with children before their parents.
MODELS = {
    "members": models.Member,
    "healthmonitors": models.HealthMonitor,
    "pools": models.Pool,
    "listeners": models.Listener,
    "loadbalancers": models.LoadBalancer,
}
OUTCOMES = {"PENDING_CREATE": "ACTIVE", "PENDING_UPDATE": "ACTIVE", "PENDING_DELETE": "DELETED"}
COMPLETING = threading.Lock()


@wrap_db_retry(retry_on_deadlock=True)
def complete():
    """Reports the outcome of every pending operation."""
    with COMPLETING:
        with api.session().begin() as session:
            # Locking the load balancers waits for the API's open transactions.
            session.query(models.LoadBalancer.id).with_for_update().all()
            pending = {
                key: session.query(model.id, model.provisioning_status).filter(model.provisioning_status.in_(OUTCOMES)).all()
                for key, model in MODELS.items()
            }
        update = {key: [{"id": id, "provisioning_status": OUTCOMES[status]} for id, status in rows] for key, rows in pending.items()}
        DriverUpdater().update_loadbalancer_status(update)


class Driver(ProviderDriver):
    def accept(self, *args, **kwargs):
        threading.Timer(0.2, complete).start()

    loadbalancer_create = loadbalancer_update = loadbalancer_delete = accept
    listener_create = listener_update = listener_delete = accept
    pool_create = pool_update = pool_delete = accept
    member_create = member_update = member_delete = accept
    health_monitor_create = health_monitor_update = health_monitor_delete = accept
