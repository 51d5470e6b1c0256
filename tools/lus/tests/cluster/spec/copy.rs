//! An export that is applied to an empty cluster reproduces every property.
//!
//! The comparison uses `lus dump` and `rbd info`, not a second export, and covers every field that is not explicitly
//! excluded.

use serde_json::Value;

use super::changed;
use super::site::Site;

/// The `lus` and `rbd` commands that create the configuration to export. They use every option of these `lus` commands,
/// except those in [`NOT_PROPERTIES`].
const SETUP: &str = "
    rbd create POOL/striped --size 8M --object-size 2M --stripe-unit 64K --stripe-count 4 --image-feature exclusive-lock;
    lu add POOL/striped --block-size 4096 --physical-block-size 65536 --wwn 5001405000000002 --serial s --vendor v
        --product p --read-only --detect-zeroes;
    lu create POOL/like 8M --like POOL/striped;
    lu create POOL/all 12M --block-size 4096 --physical-block-size 16384 --wwn 5001405000000001 --serial 0123
        --vendor no --product 1e3 --read-only --object-size 1M --data-pool rbd --detect-zeroes;
    lu create ram:r 8M;
    lu limit POOL/all --iops 500 --bandwidth 10M --burst 3
        --read-iops 400 --write-iops 300 --read-bandwidth 9M --write-bandwidth 8M;
    lu group add db POOL/all POOL/like;
    lu schedule add --group db --every 1h --keep 5;
    lu schedule add POOL/striped --every 1d --keep 2;
    lu release POOL/striped;
    target create STORE --open;
    target allow STORE 127.0.0.0/8;
    host add STORE WEB;
    host allow STORE WEB 127.0.0.0/16;
    host limit STORE WEB --iops 600 --bandwidth 20M --burst 4
        --read-iops 200 --write-iops 100 --read-bandwidth 12M --write-bandwidth 11M;
    host group add STORE g WEB;
    lun map STORE POOL/all --lun 7 --host WEB --read-only;
    lun map STORE POOL/like --group g;
    lun map STORE ram:r;
    target create nqn.2026-11.com.example:nvme --serial 0123 --model no;
    target copy nqn.2026-11.com.example:nvme on";

const NOT_PROPERTIES: [&str; 5] =
    ["--fail-if-exists", "--if-not-exists", "--off", "--replace", "--yes-i-really-mean-it"];

/// Fields that the comparison ignores, because they only say when and where an object was created.
const MAP_HISTORY: &[&str] = &["epoch", "created", "modified", "image_id", "pool_id"];
const IMAGE_HISTORY: &[&str] =
    &["id", "block_name_prefix", "create_timestamp", "access_timestamp", "modify_timestamp"];

fn strip(value: &mut Value, fields: &[&str]) {
    match value {
        Value::Object(entries) => {
            entries.retain(|key, _| !fields.contains(&key.as_str()));
            entries.values_mut().for_each(|value| strip(value, fields));
        }
        Value::Array(items) => items.iter_mut().for_each(|value| strip(value, fields)),
        _ => {}
    }
}

fn describe(site: &Site, command: &str, excused: &[&str]) -> Value {
    let mut value = serde_json::from_str(&site.run(command).replace(&site.f.map_pool, "POOL")).unwrap();
    strip(&mut value, excused);
    value
}

#[test]
fn export_test_setup_uses_every_documented_property_option_of_the_commands_that_it_runs() {
    let mut checked = 0;
    for synopsis in include_str!("../../../../../doc/cli.md").lines().filter_map(|it| it.strip_prefix("lus "))
    {
        let command = synopsis.split(['<', '[']).next().unwrap();
        let uses = SETUP.split(';').filter(|line| line.trim().starts_with(command));
        let used: Vec<&str> = uses.flat_map(str::split_whitespace).collect();
        for option in synopsis.split([' ', '[', ']']).filter(|it| it.starts_with("--") && !used.is_empty()) {
            assert!(
                used.contains(&option) || NOT_PROPERTIES.contains(&option),
                "add to SETUP: {command}{option}"
            );
            checked += 1;
        }
    }
    assert!(checked > 20, "doc/cli.md has no synopsis");
}

#[test]
fn export_applied_to_an_empty_cluster_reproduces_the_map_and_image_properties() {
    let (source, copy) = (Site::new(), Site::new());
    source.run(SETUP);
    // With another fsid, the file looks as if it came from another cluster.
    let export = source.run("export").replace(source.f.cluster().fsid(), &uuid::Uuid::max().to_string());
    let export = export.replace(&source.f.map_pool, "POOL");
    assert!(changed(&copy.apply(&export, "")));
    assert_eq!(describe(&copy, "dump -f json", MAP_HISTORY), describe(&source, "dump -f json", MAP_HISTORY));
    for image in ["striped", "like", "all"] {
        let info = format!("rbd info POOL/{image} --format json");
        assert_eq!(describe(&copy, &info, IMAGE_HISTORY), describe(&source, &info, IMAGE_HISTORY));
    }
    assert_eq!(copy.apply(&export, "--prune").stderr.trim(), "nothing to change");
    let edited = copy.apply(&export.replace("object_size: 1M", "object_size: 8M"), "");
    assert!(edited.stderr.contains("keeps its object_size"), "{edited:?}");
}
