"""Serves the `/_test/` endpoints for a fresh project in the running testbed, and forwards all other requests to its services.

The provider gets an application credential with only the `member` role. The project is purged on exit.
"""

import base64
import http.client
import ipaddress
import json
import os
import re
import sys
import tempfile
import time
import uuid
from pathlib import Path

from controllers import Controllers
from populate import AUTH_URL, ENDPOINTS, ZONES, connect, connect_as_admin

sys.path.insert(0, str(Path(__file__).resolve().parents[1] / "clouds"))
from fake import Fake, Response, serve  # noqa: E402
from traffic import Traffic  # noqa: E402

RUN = Path(sys.prefix).parent / "openstack" / "run"
HOSTS = {url.split("/")[2] for url in [AUTH_URL, *ENDPOINTS.values()]}
UUID = re.compile(r"[0-9a-f]{8}(?:-[0-9a-f]{4}){3}-[0-9a-f]{12}")
# The service, the path and the fields that the inventory shows of each collection. Deletion uses this order.
COLLECTIONS = {
    "healthmonitors": ("load_balancer", "lbaas/healthmonitors", ["type", "url_path"]),
    "listeners": ("load_balancer", "lbaas/listeners", ["protocol", "protocol_port", "default_pool_id", "allowed_cidrs", "timeout_client_data"]),
    "pools": ("load_balancer", "lbaas/pools", ["protocol"]),
    "loadbalancers": ("load_balancer", "lbaas/loadbalancers", ["vip_subnet_id", "provisioning_status"]),
    "servers": ("compute", "servers", ["status", "OS-EXT-AZ:availability_zone"]),
    "volumes": ("block_storage", "volumes", ["size", "status", "availability_zone"]),
    "floatingips": ("network", "floatingips", ["description", "port_id"]),
    "routers": ("network", "routers", []),
    "ports": ("network", "ports", ["network_id", "device_id", "security_groups"]),
    "subnets": ("network", "subnets", ["network_id", "cidr", "dns_nameservers"]),
    "networks": ("network", "networks", []),
    "security_groups": ("network", "security-groups", []),
}
RULE_FIELDS = ["direction", "ethertype", "protocol", "port_range_min", "port_range_max", "remote_ip_prefix", "remote_group_id"]


def wait_for(condition):
    deadline = time.monotonic() + 80
    while not condition():
        if time.monotonic() > deadline:
            raise TimeoutError("the testbed did not complete an operation")
        time.sleep(0.5)


def all_pages(get, key):
    page = get("")
    items = page[key]
    while page[key] and any(link["rel"] == "next" for link in page.get(f"{key}_links", [])):
        page = get(f"marker={items[-1]['id']}")
        items += page[key]
    return items


def labels(item):
    return item.get("metadata") or dict(tag.split("=", 1) for tag in item.get("tags", []) if "=" in tag)


def is_castrums(item):
    return "castrum-cluster" in labels(item) or (item.get("description") or "").startswith("castrum:")


class Project(Traffic, Fake):
    serialized = False

    def __init__(self):
        super().__init__()
        self.admin, name = connect_as_admin(), f"test-{uuid.uuid4().hex}"
        identity = self.admin.identity
        self.id = identity.create_project(name=name, domain_id="default").id
        self.user = identity.create_user(name=name, password=name, domain_id="default").id
        identity.assign_project_role_to_user(self.id, self.user, identity.find_role("member"))
        self.cloud = connect(user_id=self.user, password=name, project_id=self.id)
        credential = self.cloud.identity.create_application_credential(self.user, name, roles=[{"name": "member"}])
        auth = {"auth_url": AUTH_URL, "application_credential_id": credential.id, "application_credential_secret": credential.secret}
        self.home = tempfile.TemporaryDirectory()
        self.clouds = Path(self.home.name, "clouds.yaml")
        self.clouds.write_text(json.dumps({"clouds": {"testbed": {"auth_type": "v3applicationcredential", "auth": auth}}}))
        self.launch_failure = RUN / f"fail-launch-{self.id}"
        self.variables = {"OS_AUTH_URL": AUTH_URL, "OS_USER_ID": self.user, "OS_PASSWORD": name, "OS_PROJECT_ID": self.id}
        self.blocker, self.hidden_services, self.tokens, self.expired_tokens = None, [], set(), set()
        self.octavia_providers = None

    def handle(self, request):
        host = request.headers["Host"]
        if host not in HOSTS:
            return Response(502, {"error": f"{host} is not part of the testbed"})
        if token := request.headers["X-Auth-Token"]:
            if token in self.expired_tokens:
                return Response(401, {"error": {"message": "The request you have made requires authentication."}})
            self.tokens.add(token)
        if self.octavia_providers and request.path.endswith("/lbaas/providers"):
            return Response(200, {"providers": [{"name": name} for name in self.octavia_providers]})
        connection = http.client.HTTPConnection(host)
        try:
            target = f"{request.path}?{request.query_string}".removesuffix("?")
            connection.request(request.method, target, request.body or None, dict(request.headers))
            response = connection.getresponse()
            body = response.read()
        finally:
            connection.close()
        if request.path.startswith("/v3/auth/") and response.status < 300:
            body = json.loads(body)
            catalog = body.get("token", body)["catalog"]
            catalog[:] = [service for service in catalog if service["type"] not in self.hidden_services]
        return Response(response.status, body, dict(response.headers))

    def call(self, service, method, path, body=None):
        options = {"microversion": "2.61"} if service == "compute" else {}
        response = getattr(self.cloud, service).request(path, method, json=body, **options)
        if not response.ok:
            raise RuntimeError(f"{method} {path}: {response.text}")
        return response.json() if response.content else None

    def list(self, collection):
        service, path, _ = COLLECTIONS[collection]
        path += "/detail?" if service in ("compute", "block_storage") else f"?project_id={self.id}&"
        return all_pages(lambda marker: self.call(service, "GET", path + marker), collection)

    def create(self, collection, **body):
        service, path, _ = COLLECTIONS[collection]
        return self.call(service, "POST", path, {collection[:-1]: body})[collection[:-1]]

    def delete(self, collection, item):
        service, path, _ = COLLECTIONS[collection]
        if collection == "routers":
            for port in self.list("ports"):
                if port["device_id"] == item["id"]:
                    self.call(service, "PUT", f"routers/{item['id']}/remove_router_interface", {"port_id": port["id"]})
        # Octavia refuses changes while another is in progress, and Cinder while a volume is attached.
        wait_for(lambda: getattr(self.cloud, service).delete(f"{path}/{item['id']}").status_code in (202, 204, 404))

    def owned(self, collection):
        """The Neutron objects that Castrum created, without the lookalikes of `test_foreign`."""
        return [item for item in self.list(collection) if item["description"].endswith("/" + item["name"])]

    def members(self):
        path = "lbaas/pools/{id}/members"
        return [(pool, member) for pool in self.list("pools") for member in self.call("load_balancer", "GET", path.format(**pool))["members"]]

    def servers(self):
        """The servers that Castrum created, by node. Only an administrator sees their user data."""
        path = f"servers/detail?all_tenants=1&project_id={self.id}&"
        servers = all_pages(lambda marker: self.admin.compute.get(path + marker, microversion="2.61").json(), "servers")
        return {labels(server)["castrum-name"]: server for server in servers if labels(server).get("castrum-object") == server["name"]}

    def cleanup(self):
        self.launch_failure.unlink(missing_ok=True)
        for collection in COLLECTIONS:
            for item in self.list(collection):
                if item.get("name") != "default":
                    self.delete(collection, item)
            wait_for(lambda: all(item.get("name") == "default" for item in self.list(collection)))  # noqa: B023 (called in this iteration)
        for group in self.list("security_groups"):
            self.admin.network.delete_security_group(group["id"])
        self.admin.identity.delete_user(self.user)
        self.admin.identity.delete_project(self.id)
        self.home.cleanup()

    def test_site(self, url):
        return {
            "settings": {"cloud": "testbed", "zones": ZONES, "admin": ["100.64.113.0/24"]},
            "environment": {"HOME": self.home.name, "OS_CLIENT_CONFIG_FILE": str(self.clouds), "HTTP_PROXY": url, "NO_PROXY": ""},
        }

    def test_variables(self):
        """The `OS_*` variables of a password login."""
        return self.variables

    def test_hide_services(self, types):
        """Removes these service types from the catalog that the provider sees."""
        self.hidden_services = types

    def test_octavia_providers(self, names):
        """Replaces the list of enabled providers that Castrum sees."""
        self.octavia_providers = names

    def test_expire_tokens(self):
        self.expired_tokens |= self.tokens

    def test_inventory(self):
        found = {collection: self.list(collection) for collection in COLLECTIONS}
        names = {item["id"]: item.get("name", "") for items in found.values() for item in items}

        def line(kind, item, fields):
            text = " ".join([kind, item.get("name", "")] + [f"{field}={item[field]}" for field in fields])
            return UUID.sub(lambda id: names.get(id[0], "?"), text)

        for port in found["ports"]:
            port["security_groups"] = sorted(names[id] for id in port["security_groups"])
            # The name of a load balancer's port contains its id.
            names[port["id"]] = line("port", port, [])
        for listener in found["listeners"]:
            listener["allowed_cidrs"] = sorted(listener["allowed_cidrs"] or [])
        # Neutron creates the group `default` on first use.
        found["security_groups"] = [group for group in found["security_groups"] if group["name"] != "default"]
        lines = [line(kind, item, COLLECTIONS[kind][2]) for kind, items in found.items() for item in items]
        lines += [f"flavor of {server['name']}: {server['flavor']['original_name']}" for server in found["servers"]]
        lines += [f"config drive of {server['name']}" for server in found["servers"] if server["config_drive"]]
        for volume in found["volumes"]:
            lines += [line(f"attachment of {volume['name']}", attachment, ["server_id"]) for attachment in volume["attachments"]]
        for group in found["security_groups"]:
            lines += [line(f"rule of {group['name']}", rule, RULE_FIELDS) for rule in group["security_group_rules"]]
        ports = {port["fixed_ips"][0]["ip_address"]: port["name"] for port in found["ports"] if port["fixed_ips"]}
        for pool, member in self.members():
            lines.append(f"member of {pool['name']}: {ports.get(member['address'])} {member['protocol_port']} {member['monitor_port']}")
        return sorted(lines)

    def test_instances(self):
        ports = {port["device_id"]: port for port in self.list("ports")}
        public = {address["port_id"]: address["floating_ip_address"] for address in self.list("floatingips")}
        instances = []
        for node, server in self.servers().items():
            port, user_data = ports.get(server["id"]), server.get("OS-EXT-SRV-ATTR:user_data")
            instances.append({
                "node": node,
                "id": server["id"],
                "address": port and port["fixed_ips"][0]["ip_address"],
                "public_address": port and public.get(port["id"]),
                "running": server["status"] == "ACTIVE",
                "user_data": user_data and base64.b64decode(user_data).decode(),
            })
        return instances

    def test_untagged(self, tags):
        items = [(kind, item) for kind in COLLECTIONS for item in self.list(kind)] + [("members", member) for _, member in self.members()]
        lacking = [(kind, item) for kind, item in items if is_castrums(item) and not tags.items() <= labels(item).items()]
        return [f"{kind} {item.get('name') or item['description']}" for kind, item in lacking]

    def test_public_addresses(self):
        return sorted(address["floating_ip_address"] for address in self.list("floatingips") if address["port_id"])

    def test_existing_network(self, cidr):
        addresses, network = ipaddress.ip_network(cidr), self.create("networks", name="company")
        pool = {"start": str(addresses[10]), "end": str(addresses[-2])}
        self.create("subnets", name="machines", network_id=network["id"], ip_version=4, cidr=cidr, allocation_pools=[pool])
        return {"settings": {"network": {"id": "company", "subnets": ["machines"]}}}

    def test_foreign(self, cluster):
        name, other = "castrum-ffffffffffff-0000-nodes", "ffffffffffff"
        network = self.create("networks", name="foreign")["id"]
        self.create("subnets", name="foreign", network_id=network, ip_version=4, cidr="192.168.0.0/24")
        self.create("security_groups", name=name, description=f"castrum:{other}/here/firewall/nodes/{name}")
        bodies = {"networks": {}, "routers": {}, "security_groups": {}, "ports": {"network_id": network}}
        for collection, body in bodies.items():
            originals = [item for item in self.list(collection) if item["description"].startswith(f"castrum:{cluster}/")]
            # Neutron lists by random ID.
            for item in sorted(originals, key=lambda item: item["name"])[:1]:
                self.create(collection, name=item["name"] + "-clone", description=item["description"], **body)
                # Names are not unique.
                self.create(collection, name=item["name"], **body)
        for volume in self.list("volumes")[:1]:
            self.create("volumes", name=volume["name"] + "-clone", metadata=volume["metadata"], size=1)
        for server in self.list("servers")[:1]:
            source = {"flavorRef": self.cloud.compute.find_flavor("small").id, "imageRef": self.cloud.image.find_image("Debian 13").id}
            self.create("servers", name=server["name"] + "-clone", metadata=server["metadata"], networks="none", **source)
        wait_for(lambda: all(item["status"] not in ("BUILD", "creating") for item in self.list("servers") + self.list("volumes")))

    def test_block(self, cluster):
        network = self.owned("networks")[0]
        self.blocker = self.create("ports", name="intruder", network_id=network["id"])
        return {"name": "intruder"}

    def test_unblock(self):
        self.delete("ports", self.blocker)

    def test_drift(self, cluster, what):
        if what == "rule":
            group = next(item for item in self.owned("security_groups") if item["name"].endswith("-master"))
            rule = {"direction": "ingress", "protocol": "tcp", "port_range_min": 23, "port_range_max": 23, "description": "by hand"}
            self.cloud.network.create_security_group_rule(security_group_id=group["id"], **rule)
        elif what == "target":
            pool, member = next((pool, member) for pool, member in self.members() if labels(member)["castrum-name"] == "edges-1")
            self.call("load_balancer", "DELETE", f"lbaas/pools/{pool['id']}/members/{member['id']}")
            wait_for(lambda: all(item["provisioning_status"] == "ACTIVE" for item in self.list("loadbalancers")))
        else:
            self.delete("servers", self.servers()["agents-1"])
            wait_for(lambda: "agents-1" not in self.servers())

    def test_controllers(self, action, variables, node):
        controllers = Controllers(self, variables, node)
        if action != "find":
            getattr(controllers, action)()
        return {"id": controllers.id, "additions": [name for name, present in controllers.additions().items() if present]}

    def test_fail_launch(self, on):
        reason = "the hypervisor cannot decrypt the disk"
        if on:
            self.launch_failure.write_text(reason)
        else:
            self.launch_failure.unlink()
        return {"reason": reason}

    def test_quota(self, cpus):
        self.admin.compute.put(f"os-quota-sets/{self.id}", json={"quota_set": {"cores": cpus}}).raise_for_status()

    def test_vendor_list(self):
        network, balancer = self.cloud.network, self.cloud.load_balancer
        listings = [network.networks, network.subnets, network.routers, network.ports, network.ips, network.security_groups]
        listings += [balancer.load_balancers, balancer.listeners, balancer.pools, balancer.health_monitors, self.cloud.block_storage.volumes]
        for listing in listings:
            list(listing())
        return [server.metadata["castrum-name"] for server in self.cloud.compute.servers()]


if __name__ == "__main__":
    if not (RUN / "ready").exists():
        sys.exit("error: the OpenStack testbed is not running; start it with `tests/emulators/openstack/testbed.sh up`")
    os.environ["no_proxy"] = "127.0.0.1"
    serve(Project())
