//! A single master with `ingress: true` publishes an app, and then hands the ingress to an agent.

use castrum_tests::cloud::Cloud;
use serde_json::json;

use super::example::{api_answers_only_administrators, await_app, deploy_app};
use super::harness::BootedCloud;
use crate::kubernetes::apply;
use crate::volumes::disable_monitoring;
use crate::world::{run_scenarios, scenario, setup, teardown};

#[test]
fn gcp_one_server_serves_an_app() {
    let cloud = BootedCloud::start(Cloud::Gcp);
    let world = &cloud.world;
    let before = cloud.inventory();
    world.set("groups.masters.schedulable", json!(true));
    world.set("groups.masters.ingress", json!(true));
    world.remove("groups.agents");
    world.remove("groups.public");
    disable_monitoring(world);

    run_scenarios(
        "gcp_one_server",
        world,
        &[
            setup("download", &|_| cloud.fill_cache()),
            setup("apply", &apply),
            setup("app", &|_| deploy_app(&cloud)),
            scenario("closed API", &|_| api_answers_only_administrators(&cloud)),
            scenario("agent", &|_| agent_takes_over_the_ingress(&cloud)),
            teardown("destroy", &|world| {
                world.destroy_ok();
                cloud.inventory().assert_eq(&before, "after `destroy`");
            }),
        ],
    );
}

fn agent_takes_over_the_ingress(cloud: &BootedCloud) {
    let world = &cloud.world;
    let master = cloud.instance("masters-1").id;
    let former_balancer = cloud.balancer(80);

    world.set("groups.web", json!({ "role": "agent", "ingress": true }));
    world.remove("groups.masters.ingress");
    apply(world);

    assert_ne!(cloud.balancer(80), former_balancer, "the masters' load balancer still forwards HTTP");
    await_app(cloud);
    assert_eq!(cloud.instance("masters-1").id, master, "the master was replaced");
    world.assert_converged();
}
