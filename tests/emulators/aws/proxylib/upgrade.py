"""The `/_test/` endpoint that turns a cluster's security groups into those that Castrum 0.2.0 creates."""

import hashlib
import json

SOURCE_FIELDS = (("ipRanges", "cidrIp"), ("ipv6Ranges", "cidrIpv6"), ("groups", "groupId"))
ROLE_PARTS = ("master-group", "agent-group", "public-agent-group")


def short_digest(text):
    return hashlib.sha256(text.encode()).hexdigest()[:12]


def inbound(group):
    """The inbound rules as (protocol, first port, last port, index in `SOURCE_FIELDS`, source), in the provider's order."""
    return sorted(
        (rule["ipProtocol"], int(rule["fromPort"]), int(rule["toPort"]), index, source[field])
        for rule in group.get("ipPermissions") or []
        for index, (kind, field) in enumerate(SOURCE_FIELDS)
        for source in rule.get(kind) or []
    )


def rules_digest(group):
    def line(protocol, first, last, _, source):
        return f"{protocol} {first if first == last else f'{first} to {last}'} from {source}\n"

    return short_digest("".join(line(*rule) for rule in inbound(group)))


class Upgrade:
    def change_rule(self, action, group, rule, source):
        protocol, first, last, *_ = rule
        fields = {"IpProtocol": protocol, "FromPort": first, "ToPort": last, "Groups.1.GroupId": source}
        if action == "Authorize":
            fields["Groups.1.Description"] = "castrum"
        self.ec2(f"{action}SecurityGroupIngress", GroupId=group, **{f"IpPermissions.1.{name}": value for name, value in fields.items()})

    def record_state(self, key, tags, first_word):
        state = " ".join([first_word, *tags["castrum-state"].split()[1:]])
        self.ec2("CreateTags", **{"ResourceId.1": key, "Tag.1.Key": "castrum-state", "Tag.1.Value": state})

    def test_remove_shared_group(self):
        """Gives each rule for all nodes one source per role. The cluster must have all roles."""
        groups = {tags["castrum-part"]: one for _, _, tags, one in self.owned("security-group")}
        shared = groups.pop("shared-group")
        roles = [groups[part]["groupId"] for part in ROLE_PARTS]

        for group in groups.values():
            key = group["groupId"]
            from_nodes = [rule for rule in inbound(group) if rule[-1] == shared["groupId"]]
            for rule in from_nodes:
                self.change_rule("Revoke", key, rule, shared["groupId"])
            for rule in from_nodes + (inbound(shared) if key in roles else []):
                for role in roles:
                    self.change_rule("Authorize", key, rule, role)

        for _, key, tags, one in list(self.owned("instance")):
            (role,) = (group["groupId"] for group in one["groupSet"] if group["groupId"] in roles)
            self.ec2("ModifyInstanceAttribute", InstanceId=key, **{"GroupId.1": role})
            self.record_state(key, tags, f"group:{short_digest(json.dumps([role]))}")
        self.ec2("DeleteSecurityGroup", GroupId=shared["groupId"])

        for _, key, tags, one in list(self.owned("security-group")):
            self.record_state(key, tags, rules_digest(one))
