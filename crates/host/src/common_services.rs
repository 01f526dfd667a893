//! The gRPC services that every daemon has: health checks and reflection.

use leasehold_api::DESCRIPTORS;
use tonic_health::ServingStatus;
use tonic_health::server::{HealthReporter, health_reporter};
use tonic_reflection::server::Builder;

use crate::accept::routes::Routes;

/// Returns the reporter that sets the health of each service, and the routes of health checks and
/// reflection.
pub fn common_services() -> (HealthReporter, Routes) {
    let (health, health_service) = health_reporter();
    let compiled_in = "the descriptors were compiled into this program";
    let routes = Routes::default()
        .add_service(health_service)
        .add_service(reflection().build_v1().expect(compiled_in))
        .add_service(reflection().build_v1alpha().expect(compiled_in));
    (health, routes)
}

/// Prepares the reflection service. The daemon serves two versions of the reflection protocol,
/// because some clients know only the older one.
fn reflection() -> Builder<'static> {
    Builder::configure()
        .register_encoded_file_descriptor_set(DESCRIPTORS)
        .register_encoded_file_descriptor_set(tonic_health::pb::FILE_DESCRIPTOR_SET)
}

/// Reports `service` as not serving, then ends the streams that watch its health, because they
/// would delay the shutdown.
pub async fn end_health_checks(mut health: HealthReporter, service: &str) {
    for service in ["", service] {
        health.set_service_status(service, ServingStatus::NotServing).await;
        health.clear_service_status(service).await;
    }
}
