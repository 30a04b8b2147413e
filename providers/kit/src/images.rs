//! The official image of each OS release in the public clouds.

use castrum_model::os::Architecture;
use castrum_provider::Failure;

/// The names of one release's image.
#[derive(Debug, Clone, Copy)]
pub struct VendorImage {
    /// The AWS account that publishes the AMIs.
    pub aws_owner: &'static str,
    /// A pattern for the names of the AMIs.
    pub aws_name: &'static str,
    pub gcp_project: &'static str,
    pub gcp_family: &'static str,
    /// `PUBLISHER:OFFER:SKU`. `None` if the image needs a marketplace plan, which Castrum does not accept for the user.
    pub azure: Option<&'static str>,
}

/// The official image of `release`, such as `debian-12`.
pub fn vendor_image(release: &str, architecture: Architecture) -> Result<VendorImage, Failure> {
    use Architecture::{Amd64, Arm64};

    let image = |(aws_owner, gcp_project), aws_name, gcp_family, azure| {
        Ok(VendorImage { aws_owner, aws_name, gcp_project, gcp_family, azure })
    };
    let debian = ("136693071363", "debian-cloud");
    let ubuntu = ("099720109477", "ubuntu-os-cloud");
    let rocky = ("792107900819", "rocky-linux-cloud");

    match (release, architecture) {
        ("debian-11", Amd64) => {
            image(debian, "debian-11-amd64-*", "debian-11", Some("Debian:debian-11:11-gen2"))
        }
        ("debian-12", Amd64) => {
            image(debian, "debian-12-amd64-*", "debian-12", Some("Debian:debian-12:12-gen2"))
        }
        ("debian-13", Amd64) => {
            image(debian, "debian-13-amd64-*", "debian-13", Some("Debian:debian-13:13-gen2"))
        }
        ("ubuntu-22.04", Amd64) => image(
            ubuntu,
            "ubuntu/images/hvm-ssd/ubuntu-jammy-22.04-amd64-server-*",
            "ubuntu-2204-lts",
            Some("Canonical:0001-com-ubuntu-server-jammy:22_04-lts-gen2"),
        ),
        ("ubuntu-24.04", Amd64) => image(
            ubuntu,
            "ubuntu/images/hvm-ssd-gp3/ubuntu-noble-24.04-amd64-server-*",
            "ubuntu-2404-lts-amd64",
            Some("Canonical:ubuntu-24_04-lts:server"),
        ),
        ("ubuntu-26.04", Amd64) => image(
            ubuntu,
            "ubuntu/images/hvm-ssd-gp3/ubuntu-resolute-26.04-amd64-server-*",
            "ubuntu-2604-lts-amd64",
            Some("Canonical:ubuntu-26_04-lts:server"),
        ),
        ("rocky-9", Amd64) => image(rocky, "Rocky-9-EC2-Base-9.*", "rocky-linux-9", None),
        ("rocky-10", Amd64) => image(rocky, "Rocky-10-EC2-Base-10.*", "rocky-linux-10", None),
        ("debian-12", Arm64) => {
            image(debian, "debian-12-arm64-*", "debian-12-arm64", Some("Debian:debian-12:12-arm64"))
        }
        ("debian-13", Arm64) => {
            image(debian, "debian-13-arm64-*", "debian-13-arm64", Some("Debian:debian-13:13-arm64"))
        }
        ("ubuntu-22.04", Arm64) => image(
            ubuntu,
            "ubuntu/images/hvm-ssd/ubuntu-jammy-22.04-arm64-server-*",
            "ubuntu-2204-lts-arm64",
            Some("Canonical:0001-com-ubuntu-server-jammy:22_04-lts-arm64"),
        ),
        ("ubuntu-24.04", Arm64) => image(
            ubuntu,
            "ubuntu/images/hvm-ssd-gp3/ubuntu-noble-24.04-arm64-server-*",
            "ubuntu-2404-lts-arm64",
            Some("Canonical:ubuntu-24_04-lts:server-arm64"),
        ),
        ("ubuntu-26.04", Arm64) => image(
            ubuntu,
            "ubuntu/images/hvm-ssd-gp3/ubuntu-resolute-26.04-arm64-server-*",
            "ubuntu-2604-lts-arm64",
            Some("Canonical:ubuntu-26_04-lts:server-arm64"),
        ),
        ("rocky-9", Arm64) => image(rocky, "Rocky-9-EC2-Base-9.*", "rocky-linux-9-arm64", None),
        ("rocky-10", Arm64) => image(rocky, "Rocky-10-EC2-Base-10.*", "rocky-linux-10-arm64", None),
        _ => Err(Failure::invalid(format!("no official {architecture} image is known for `{release}`"))
            .with_hint("set the site's `image`")),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn every_release_of_a_blueprint_has_a_vendor_image() {
        for release in castrum_model::os::RELEASES {
            assert!(vendor_image(release, Architecture::Amd64).is_ok(), "{release}");
            assert_eq!(
                vendor_image(release, Architecture::Arm64).is_ok(),
                release != "debian-11",
                "{release}"
            );
        }
        assert!(vendor_image("debian-1", Architecture::Amd64).is_err());
    }
}
