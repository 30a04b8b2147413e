//! The tests that every cloud provider must pass, named `CLOUD::TEST`. Each test starts an emulator of its own, and runs
//! the provider's executable against it. `tests/emulators/clouds/fake.py` describes the emulators.

mod access;
mod add_ons;
mod commands;
mod conformance;
mod controllers;
mod failures;
mod lifecycle;
mod only_azure;
mod only_gcp;
mod only_openstack;
mod orphans;
mod support;

/// Defines each test for each cloud.
macro_rules! cloud_tests {
    ($($module:ident::$test:ident),* $(,)?) => {
        cloud_tests!(@cloud aws, Aws, $($module::$test),*);
        cloud_tests!(@cloud gcp, Gcp, $($module::$test),*);
        cloud_tests!(@cloud azure, Azure, $($module::$test),*);
        cloud_tests!(@cloud openstack, OpenStack, $($module::$test),*);
    };
    (@cloud $name:ident, $cloud:ident, $($module:ident::$test:ident),*) => {
        mod $name {
            $(
                #[tokio::test(flavor = "multi_thread", worker_threads = 2)]
                async fn $test() {
                    let account = castrum_tests::cloud::Account::start(castrum_tests::cloud::Cloud::$cloud).await;
                    crate::$module::$test(&account).await;
                }
            )*
        }
    };
}

cloud_tests!(
    access::state_backend_gets_the_credentials_of_the_provider,
    add_ons::add_ons_get_their_configuration_from_the_site,
    commands::example_is_valid_and_can_be_planned,
    commands::preview_of_the_example_calls_no_api,
    commands::subnet_in_the_pod_range_is_refused_before_anything_is_created,
    conformance::conformance_suite_passes,
    controllers::controllers_find_nodes_and_keep_their_additions,
    failures::arm64_group_gets_a_matching_image_and_machine_type,
    failures::failed_launch_is_reported_and_not_repeated,
    failures::preflight_rejects_unknown_type_unknown_zone_and_exceeded_quota,
    failures::throttled_calls_are_retried_by_the_engine,
    lifecycle::health_check_changes_in_place,
    lifecycle::lifecycle_leaves_foreign_objects_alone,
    lifecycle::load_balancers_are_optional,
    lifecycle::private_cluster_leaves_an_existing_network_unchanged,
    orphans::kills_leave_no_orphans,
    orphans::lost_responses_leave_no_orphans,
);
