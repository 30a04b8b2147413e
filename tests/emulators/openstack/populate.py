"""populate.py catalog | resources: creates the objects that a cloud's operator provides, unless they exist."""

import sys
import time

import openstack

AUTH_URL = "http://127.0.0.1:25000/v3"
ENDPOINTS = {
    "placement": "http://127.0.0.1:28778",
    "image": "http://127.0.0.1:29292",
    "network": "http://127.0.0.1:29696",
    "compute": "http://127.0.0.1:28774/v2.1",
    "block-storage": "http://127.0.0.1:28776/v3",
    "load-balancer": "http://127.0.0.1:29876",
}
ZONES = ["zone-a", "zone-b"]
# CPUs, memory in GiB and root disk in GiB. Servers of a flavor without a disk must boot from a volume.
FLAVORS = {
    "small": (1, 2, 20),
    "medium": (2, 4, 40),
    "large": (2, 8, 40),
    "xlarge": (4, 16, 80),
    "diskless": (8, 32, 0),
}


def connect(**auth):
    return openstack.connect(auth_url=AUTH_URL, load_yaml_config=False, load_envvars=False, **auth)


def connect_as_admin():
    return connect(username="admin", password="testbed", project_name="admin", user_domain_id="default", project_domain_id="default")


def catalog(cloud):
    existing = {service.type for service in cloud.identity.services()}
    for kind in ENDPOINTS.keys() - existing:
        service = cloud.identity.create_service(name=kind, type=kind)
        for interface in ("public", "internal"):
            cloud.identity.create_endpoint(service_id=service.id, interface=interface, url=ENDPOINTS[kind], region_id="RegionOne")
    # Cinder lets only a service detach a volume.
    cloud.identity.assign_project_role_to_user(cloud.current_project_id, cloud.current_user_id, cloud.identity.find_role("service"))


def resources(cloud):
    for zone in set(ZONES) - {aggregate.name for aggregate in cloud.compute.aggregates()}:
        cloud.compute.add_host_to_aggregate(cloud.compute.create_aggregate(name=zone, availability_zone=zone), zone)
    for name in FLAVORS.keys() - {flavor.name for flavor in cloud.compute.flavors()}:
        cpus, memory, disk = FLAVORS[name]
        cloud.compute.create_flavor(name=name, vcpus=cpus, ram=memory * 1024, disk=disk)
    if not cloud.image.find_image("Debian 13"):
        properties = {"os_distro": "debian", "os_version": "13", "visibility": "public"}
        cloud.image.create_image("Debian 13", data=bytes(1024), disk_format="raw", container_format="bare", **properties)
        cloud.image.create_image("Debian 13 arm64", data=bytes(1024), disk_format="raw", container_format="bare", **properties)
    if not cloud.network.find_network("public"):
        network = cloud.network.create_network(name="public", is_router_external=True)
        cloud.network.create_subnet(network_id=network.id, cidr="198.18.0.0/22", ip_version=4, is_dhcp_enabled=False)
    deadline = time.monotonic() + 300
    while len(list(cloud.block_storage.backend_pools())) < len(ZONES):
        if time.monotonic() > deadline:
            sys.exit("error: the backends of cinder-volume did not start; see its log")
        time.sleep(1)


if __name__ == "__main__":
    {"catalog": catalog, "resources": resources}[sys.argv[1]](connect_as_admin())
