//! Kubernetes on real nodes in each emulated cloud. `make test-boot-CLOUD` runs the tests whose names start with `CLOUD_`.

mod availability;
mod controllers;
mod example;
mod harness;
mod live;
mod site_move;
