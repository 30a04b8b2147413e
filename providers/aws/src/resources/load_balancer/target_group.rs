//! Creates target groups, and reconciles their health checks and draining.

use aws_sdk_elasticloadbalancingv2::types::{
    Matcher, ProtocolEnum, TargetGroup, TargetGroupAttribute, TargetTypeEnum,
};
use castrum_kit::failure::name_conflict;
use castrum_kit::health;
use castrum_kit::labels::Labels;
use castrum_provider::{Failure, HealthCheck, HttpCheck};

use super::Forwarding;
use super::list::elb_tags;
use crate::client::Aws;
use crate::failure::SdkResult;

/// How long a deregistered target keeps its connections. The default of 300 would delay every replacement as long.
const DEREGISTRATION: (&str, &str) = ("deregistration_delay.timeout_seconds", "30");
/// By default, AWS resets the connections of a target that fails its check in order to shut down. UDP has no such setting.
const KEEP_CONNECTIONS: [(&str, &str); 2] = [
    ("target_health_state.unhealthy.connection_termination.enabled", "false"),
    ("target_health_state.unhealthy.draining_interval_seconds", "300"),
];

/// Sets the health check of a `CreateTargetGroup` or `ModifyTargetGroup` call, whose builders share no trait.
macro_rules! with_check {
    ($call:expr, $check:expr) => {
        $call
            .health_check_protocol(health::protocol($check).into())
            .health_check_port($check.port.to_string())
            .set_health_check_path(health::path($check).map(str::to_owned))
            .set_matcher($check.http.is_some().then(|| Matcher::builder().http_code("200").build()))
            .health_check_interval_seconds(HealthCheck::INTERVAL_SECONDS.into())
            .health_check_timeout_seconds(health::TIMEOUT_SECONDS.into())
            .healthy_threshold_count(HealthCheck::THRESHOLD.into())
            .unhealthy_threshold_count(HealthCheck::THRESHOLD.into())
    };
}

/// Creates the target group and returns its ARN.
pub(super) async fn create(
    aws: &Aws,
    name: &str,
    port: &Forwarding,
    vpc: &str,
    tags: &Labels,
) -> Result<String, Failure> {
    let call = aws.elb.create_target_group().name(name).protocol(port.protocol.clone()).port(port.number);
    let call = call.vpc_id(vpc).target_type(TargetTypeEnum::Instance).set_tags(Some(elb_tags(tags)));
    let call = with_check!(call, &port.check);
    let response = call.send().await.tolerate("CreateTargetGroup", &["DuplicateTargetGroupName*"])?;
    let response = response.ok_or_else(|| name_conflict("target group", name))?;
    Ok(response.target_groups().iter().find_map(|group| group.target_group_arn.clone()).unwrap_or_default())
}

/// The group's health check; `None` if it has an interval or a threshold that Castrum does not use.
pub(super) fn check_of(group: &TargetGroup) -> Option<HealthCheck> {
    let threshold = Some(i32::from(HealthCheck::THRESHOLD));
    if group.health_check_interval_seconds != Some(HealthCheck::INTERVAL_SECONDS.into())
        || group.healthy_threshold_count != threshold
        || group.unhealthy_threshold_count != threshold
    {
        return None;
    }

    let http = match group.health_check_protocol()? {
        ProtocolEnum::Tcp => None,
        protocol => {
            Some(HttpCheck { path: group.health_check_path.clone()?, tls: *protocol == ProtocolEnum::Https })
        }
    };
    Some(HealthCheck { port: group.health_check_port()?.parse().ok()?, http })
}

/// Updates the health check in place. Returns whether it differed.
pub(super) async fn ensure_check(
    aws: &Aws,
    group: &TargetGroup,
    check: &HealthCheck,
) -> Result<bool, Failure> {
    if check_of(group).as_ref() == Some(check) {
        return Ok(false);
    }
    let call = aws.elb.modify_target_group().set_target_group_arn(group.target_group_arn.clone());
    with_check!(call, check).send().await.classify("ModifyTargetGroup")?;
    Ok(true)
}

/// Sets how long deregistered and unhealthy targets keep their connections. Returns whether anything changed.
pub(super) async fn ensure_draining(aws: &Aws, arn: &str, protocol: &ProtocolEnum) -> Result<bool, Failure> {
    let attribute =
        |(key, value): (&str, &str)| TargetGroupAttribute::builder().key(key).value(value).build();
    let mut desired = vec![attribute(DEREGISTRATION)];
    if *protocol == ProtocolEnum::Tcp {
        desired.extend(KEEP_CONNECTIONS.map(attribute));
    }

    let call = aws.elb.describe_target_group_attributes().target_group_arn(arn);
    let current = call.send().await.classify("DescribeTargetGroupAttributes")?;
    if desired.iter().all(|attribute| current.attributes().contains(attribute)) {
        return Ok(false);
    }
    let call = aws.elb.modify_target_group_attributes().target_group_arn(arn).set_attributes(Some(desired));
    call.send().await.classify("ModifyTargetGroupAttributes")?;
    Ok(true)
}
