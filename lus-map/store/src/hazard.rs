//! Describes the states of an image that librbd cannot serve safely, for both `lus` and the daemons.

use lus_map::advice::printable;
use lus_map::{ImageSpec, command};
use lusd_ceph::Hazard;

/// Says why `image` is refused, and names the remedy.
pub fn describe_hazard(image: &ImageSpec, hazard: &Hazard) -> String {
    match hazard {
        Hazard::Import { ancestor } => {
            let (subject, finish) = match ancestor {
                // The copy suffices, and `rbd` refuses to commit an image that has clones.
                Some(name) => (
                    format!("image {image} reads from {}, which", printable(name)),
                    command!("rbd migration execute {}", name),
                ),
                None => (
                    format!("image {image}"),
                    command!("rbd migration execute {} && rbd migration commit {}", image, image),
                ),
            };
            format!(
                "{subject} is still being imported, and would crash librbd; to finish the import: {finish}"
            )
        }
        Hazard::Unprepared => format!(
            "image {image} is the destination of a migration that is not prepared yet; if its preparation was \
             interrupted, run: {}",
            command!("rbd migration abort {}", image)
        ),
        Hazard::DirtyCache => format!(
            "image {image} may lack writes that are in another client's persistent cache; stop that client, and run on \
             its machine: {}; if that cache is lost: {}",
            command!("rbd persistent-cache flush {}", image),
            command!("rbd persistent-cache invalidate {}", image)
        ),
    }
}
