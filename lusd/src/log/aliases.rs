//! Subsystem names for log filters.
//!
//! A filter directive names a Rust module path. The daemon's code is spread over several crates, so names such as
//! `lusd::lun` are aliases for all modules of one subsystem. They are documented, and appear in users' configurations.

/// The subsystem aliases for log filters, each with the module paths that it expands to. If several expanded paths
/// match a module, the longest one sets its level.
const ALIASES: [(&str, &[&str]); 8] = [
    (
        "lusd::lun",
        &[
            "lusd_block",
            "lusd_rbd",
            "lusd_control::owner",
            "lusd_control::rados",
            "lusd_control::medium_errors",
        ],
    ),
    ("lusd::lun::owner", &["lusd_control::owner"]),
    ("lusd::map", &["lusd_control::map", "lusd::links"]),
    ("lusd::net", &["lusd_iscsi_tcp::connection", "lusd_nvme_tcp", "lusd_block::shard"]),
    ("lusd::sessions", &["lusd_tasks", "lusd_iscsi_tcp::authentication"]),
    ("lusd::forward", &["lusd_tasks::forward", "lusd_iscsi_tcp::peer_session"]),
    ("lusd::peer", &["lusd_peer"]),
    (
        "lusd::observe",
        &[
            "lusd::log",
            "lusd::crash",
            "lusd::service_map",
            "lusd_control::watchdog",
            "lusd_control::mgr_reporter",
        ],
    ),
];

/// Replaces each directive that names an alias with one directive for each of the alias's modules.
pub(super) fn expand(directives: &str) -> String {
    let expand_one = |directive: &str| {
        let (target, rest) = directive.split_at(directive.find(['=', '[']).unwrap_or(directive.len()));
        match ALIASES.iter().find(|(alias, _)| *alias == target.trim()) {
            // Expand the alias only if the brackets in `rest` are balanced. Otherwise the split at commas has cut
            // through a span filter with several fields, and the fragment cannot be repeated for each module.
            Some((_, modules)) if rest.contains('[') == rest.contains(']') => {
                modules.iter().map(|module| format!("{module}{rest}")).collect::<Vec<_>>().join(",")
            }
            _ => directive.to_owned(),
        }
    };
    directives.split(',').map(expand_one).collect::<Vec<_>>().join(",")
}

#[cfg(test)]
mod tests {
    use std::path::Path;

    use super::*;

    #[test]
    fn log_filter_alias_expands_to_its_modules_and_other_directives_are_kept() {
        assert_eq!(expand("info,lusd::peer=debug,lusd::app=warn"), "info,lusd_peer=debug,lusd::app=warn");
        assert_eq!(expand("lusd::map[lu]=trace"), "lusd_control::map[lu]=trace,lusd::links[lu]=trace");
        assert!(expand("info,lusd::lun=debug").contains(",lusd_control::owner=debug"));
    }

    #[test]
    fn log_filter_aliases_name_only_existing_modules() {
        for module in ALIASES.iter().flat_map(|(_, modules)| *modules) {
            let (name, path) = module.split_once("::").unwrap_or((module, "lib"));
            let folder = name.strip_prefix("lusd_").unwrap_or(".").replace('_', "-");
            let file = format!("{}/{folder}/src/{}.rs", env!("CARGO_MANIFEST_DIR"), path.replace("::", "/"));
            assert!(Path::new(&file).exists(), "{module}");
        }
    }
}
