"""Acts on one node as cloud-provider-openstack and its Cinder CSI driver do. clouds/fake.py describes `/_test/controllers`."""

import re

NODE_PORT = 31000
GROUP = "lb-sg-0123-default-web"


class Controllers:
    def __init__(self, account, variables, node):
        self.account = account
        self.cloud = account.cloud
        self.balancer_name = f"kube_service_{variables['clusterName']}_default_web"
        self.server = self.cloud.compute.get_server(re.fullmatch("openstack:///([^/]+)", node["provider_id"])[1])
        self.id = self.server.id
        (self.port,) = self.cloud.network.ports(device_id=self.id)
        self.address = self.port.fixed_ips[0]["ip_address"]

    def join(self, group):
        self.port = self.cloud.network.update_port(self.port, security_group_ids=[*self.port.security_group_ids, group])

    def add(self):
        subnet = self.cloud.network.get_subnet(self.port.fixed_ips[0]["subnet_id"])
        group = self.account.create("security_groups", name=GROUP)["id"]
        rule = {"direction": "ingress", "protocol": "tcp", "port_range_min": NODE_PORT, "port_range_max": NODE_PORT}
        self.cloud.network.create_security_group_rule(security_group_id=group, remote_ip_prefix=subnet.cidr, **rule)
        self.join(group)

        member = {"address": self.address, "protocol_port": NODE_PORT, "subnet_id": subnet.id}
        pool = {"name": "web", "protocol": "TCP", "lb_algorithm": "ROUND_ROBIN", "members": [member]}
        balancer = self.account.create("loadbalancers", name=self.balancer_name, vip_subnet_id=subnet.id, pools=[pool])
        self.cloud.load_balancer.wait_for_load_balancer(balancer["id"], wait=80)

        storage = self.cloud.block_storage
        volume = storage.create_volume(name="pvc-data", size=1, availability_zone=self.server.availability_zone)
        volume = storage.wait_for_status(volume, "available", wait=80)
        self.account.call("compute", "POST", f"servers/{self.id}/os-volume_attachments", {"volumeAttachment": {"volumeId": volume.id}})
        storage.wait_for_status(volume, "in-use", wait=80)

    def tamper(self):
        """Adds the port to a security group that is not the controller's."""
        self.join(self.cloud.network.find_security_group("default").id)

    def additions(self):
        volumes = [volume for volume in self.account.list("volumes") if volume["name"] == "pvc-data"]
        groups = [group for group in self.account.list("security_groups") if group["name"] == GROUP]
        return {
            "disk": any(one["server_id"] == self.id for volume in volumes for one in volume["attachments"]),
            "membership": any(pool["name"] == "web" and member["address"] == self.address for pool, member in self.account.members()),
            "rule": any(group["id"] in self.port.security_group_ids for group in groups),
        }
