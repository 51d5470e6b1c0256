//! Finds the failure domains whose loss can stop the LUS pool, but not a pool of images. No disk fails over while the LUS
//! pool is inactive, so it must be at least as available as they are.
//!
//! The comparison assumes the worst placement that each pool's CRUSH rule allows, because placement groups move.

use std::collections::{BTreeSet, HashMap};

use serde::Deserialize;

/// The deepest CRUSH hierarchy that is followed. Ceph defines twelve types of bucket.
const DEPTH_MAX: usize = 32;

/// The settings of a replicated pool that decide its availability, as `ceph osd pool get POOL all` gives them.
#[derive(Clone, Debug, Deserialize, PartialEq, Eq)]
pub struct Replication {
    /// The name of the CRUSH rule.
    pub crush_rule: String,
    /// The number of copies.
    pub size: usize,
    /// The pool is inactive with fewer copies.
    pub min_size: usize,
}

/// The output of `ceph osd crush dump`.
#[derive(Debug, Deserialize)]
pub struct CrushMap {
    buckets: Vec<Bucket>,
    rules: Vec<Rule>,
}

#[derive(Debug, Deserialize)]
struct Bucket {
    id: i64,
    name: String,
    type_name: String,
    items: Vec<Item>,
}

#[derive(Debug, Deserialize)]
struct Item {
    /// Negative for a bucket.
    id: i64,
    weight: u64,
}

#[derive(Debug, Deserialize)]
struct Rule {
    rule_id: u32,
    rule_name: String,
    steps: Vec<Step>,
}

#[derive(Debug, Deserialize)]
struct Step {
    op: String,
    #[serde(default)]
    item: i64,
    /// The number of buckets to choose. Zero and less count from the pool's size.
    #[serde(default)]
    num: isize,
    #[serde(default, rename = "type")]
    kind: String,
}

/// An OSD, with the type and ID of itself and of each bucket above it.
type Path<'a> = Vec<(&'a str, i64)>;

/// The steps of a rule from `take` to `emit`.
struct Selection<'a> {
    /// The OSDs that the steps can choose, by ID.
    osds: HashMap<i64, Path<'a>>,
    /// The type and the number of buckets that each step chooses.
    choices: Vec<(&'a str, usize)>,
}

impl Selection<'_> {
    /// Returns the most copies that the steps can put on `osds`.
    fn copies_on(&self, osds: &[i64]) -> usize {
        let copies_by = |&(kind, count): &(&str, usize)| {
            let paths = osds.iter().filter_map(|osd| self.osds.get(osd));
            let buckets: BTreeSet<_> = paths.flatten().filter(|(other, _)| *other == kind).collect();
            buckets.len().min(count)
        };
        self.choices.iter().map(copies_by).fold(1, usize::saturating_mul)
    }
}

/// A pool's rule, applied to a CRUSH map.
struct Placement<'a> {
    selections: Vec<Selection<'a>>,
    /// The copies that the rule can place, at most the pool's size.
    copies: usize,
    min_size: usize,
}

impl Placement<'_> {
    fn copies_on(&self, osds: &[i64]) -> usize {
        self.selections.iter().map(|selection| selection.copies_on(osds)).sum::<usize>().min(self.copies)
    }

    fn survives(&self, lost: &[i64]) -> bool {
        self.copies - self.copies_on(lost) >= self.min_size
    }
}

impl CrushMap {
    /// Returns the name of the rule with the ID `id`.
    pub fn rule_name(&self, id: u32) -> Option<&str> {
        self.rules.iter().find(|rule| rule.rule_id == id).map(|rule| rule.rule_name.as_str())
    }

    /// Returns a failure domain, such as `zone east`, that holds copies of `images`, and whose loss can stop the pool
    /// `map` but not `images`. Returns `None` if there is none, or if a rule is unknown.
    pub fn weak_domain(&self, map: &Replication, images: &Replication) -> Option<String> {
        let buckets: HashMap<i64, &Bucket> = self.buckets.iter().map(|bucket| (bucket.id, bucket)).collect();
        let (map, images) = (self.placement(map, &buckets)?, self.placement(images, &buckets)?);
        // The buckets of a device class have a tilde in their names, and only repeat parts of the others.
        let real = self.buckets.iter().filter(|bucket| !bucket.name.contains('~'));
        let of_buckets = real.map(|bucket| {
            (
                format!("{} {}", bucket.type_name, bucket.name),
                Vec::from_iter(osds_below(bucket.id, &buckets).into_keys()),
            )
        });
        let osds: BTreeSet<i64> =
            map.selections.iter().flat_map(|selection| selection.osds.keys().copied()).collect();
        let mut domains = of_buckets.chain(osds.into_iter().map(|osd| (format!("osd.{osd}"), vec![osd])));
        let weak = domains
            .find(|(_, lost)| !map.survives(lost) && images.copies_on(lost) > 0 && images.survives(lost));
        weak.map(|(name, _)| name)
    }

    fn placement<'a>(
        &'a self,
        pool: &Replication,
        buckets: &HashMap<i64, &'a Bucket>,
    ) -> Option<Placement<'a>> {
        let rule = self.rules.iter().find(|rule| rule.rule_name == pool.crush_rule)?;
        let mut selections: Vec<Selection<'a>> = Vec::new();
        for step in &rule.steps {
            if step.op == "take" {
                selections.push(Selection { osds: osds_below(step.item, buckets), choices: Vec::new() });
            } else if step.op.starts_with("choose") {
                let count = if step.num > 0 {
                    step.num.unsigned_abs()
                } else {
                    pool.size.saturating_add_signed(step.num)
                };
                selections.last_mut()?.choices.push((&step.kind, count));
            }
        }
        let all: Vec<i64> = selections.iter().flat_map(|selection| selection.osds.keys().copied()).collect();
        let placement = Placement { selections, copies: pool.size, min_size: pool.min_size };
        Some(Placement { copies: placement.copies_on(&all), ..placement })
    }
}

/// Returns the OSDs with a weight that are in the bucket `root`, or the OSD `root` itself.
fn osds_below<'a>(root: i64, buckets: &HashMap<i64, &'a Bucket>) -> HashMap<i64, Path<'a>> {
    let (mut osds, mut visited) = (HashMap::new(), BTreeSet::new());
    let mut pending = vec![(root, Path::new())];
    while let Some((id, mut path)) = pending.pop() {
        let bucket = buckets.get(&id);
        path.push((bucket.map_or("osd", |bucket| &bucket.type_name), id));
        match bucket {
            None => drop(osds.insert(id, path)),
            Some(bucket) if path.len() < DEPTH_MAX && visited.insert(id) => {
                pending.extend(
                    bucket.items.iter().filter(|item| item.weight > 0).map(|item| (item.id, path.clone())),
                );
            }
            Some(_) => {}
        }
    }
    osds
}

/// Describes a weak domain, with the commands that give `lus_pool` the replication of the pool `images`.
pub fn describe(
    domain: &str,
    (lus_pool, map): (&str, &Replication),
    (name, images): (&str, &Replication),
) -> String {
    let settings = |pool: &Replication| {
        [
            ("crush_rule", pool.crush_rule.clone()),
            ("size", pool.size.to_string()),
            ("min_size", pool.min_size.to_string()),
        ]
    };
    let mut commands = Vec::new();
    for ((key, wanted), (_, present)) in settings(images).into_iter().zip(settings(map)) {
        // Ceph resets min_size when the size changes.
        if wanted != present || key == "min_size" && map.size != images.size {
            commands.push(crate::command!("ceph osd pool set {} {} {}", lus_pool, key, wanted));
        }
    }
    let advice = if images.size < map.size || images.min_size == 1 && map.min_size > 1 {
        "prefer three copies in three failure domains for both pools, or give both the same CRUSH placement, which makes \
         the map less durable"
    } else {
        "to give both the same CRUSH placement"
    };
    format!(
        "the loss of {domain} can stop the pool {lus_pool}, and with it every failover, although the pool {name} would survive; \
         {advice}: {}",
        commands.join(" && ")
    )
}

#[cfg(test)]
mod tests {
    use serde_json::{Value, json};

    use super::*;

    /// Three zones with one OSD on each host. The zone `z0` has `hosts` hosts, and the others have two.
    fn crush(hosts: i64) -> CrushMap {
        let items =
            |ids: Vec<i64>| Value::from_iter(ids.into_iter().map(|id| json!({"id": id, "weight": 1})));
        let bucket = |id: i64, kind: &str, name: String, ids| json!({"id": id, "name": name, "type_name": kind, "items": items(ids)});
        let mut buckets = vec![bucket(-1, "root", "default".into(), vec![-10, -11, -12])];
        for zone in 0..3 {
            let osds = Vec::from_iter((0..if zone == 0 { hosts } else { 2 }).map(|host| zone * 10 + host));
            buckets.push(bucket(
                -10 - zone,
                "zone",
                format!("z{zone}"),
                osds.iter().map(|osd| -100 - osd).collect(),
            ));
            buckets.extend(osds.iter().map(|osd| bucket(-100 - osd, "host", format!("h{osd}"), vec![*osd])));
        }
        let take = |item: i64| json!({"op": "take", "item": item});
        let choose = |op: &str, num: i64, kind: &str| json!({"op": op, "num": num, "type": kind});
        let (leaves, emit) = (|num, kind| choose("chooseleaf_firstn", num, kind), json!({"op": "emit"}));
        let rules = [
            ("hosts", vec![take(-1), leaves(0, "host"), emit.clone()]),
            ("zones", vec![take(-1), leaves(0, "zone"), emit.clone()]),
            ("pairs", vec![take(-1), choose("choose_firstn", 0, "zone"), leaves(2, "host"), emit.clone()]),
            (
                "stretch",
                vec![take(-11), leaves(2, "host"), emit.clone(), take(-12), leaves(2, "host"), emit.clone()],
            ),
            ("z0", vec![take(-10), leaves(0, "host"), emit]),
        ];
        let rules = Value::from_iter(
            rules
                .into_iter()
                .zip(0..)
                .map(|((name, steps), id)| json!({"rule_id": id, "rule_name": name, "steps": steps})),
        );
        serde_json::from_value(json!({"buckets": buckets, "rules": rules})).unwrap()
    }

    fn pool((rule, size, min_size): (&str, usize, usize)) -> Replication {
        Replication { crush_rule: rule.to_owned(), size, min_size }
    }

    #[test]
    fn weak_domain_stops_the_map_but_not_the_images() {
        for (hosts, map, images, expected) in [
            (2, ("hosts", 3, 2), ("zones", 3, 2), Some("zone z0")),
            (1, ("hosts", 3, 2), ("zones", 3, 2), Some("zone z1")),
            (2, ("zones", 3, 2), ("hosts", 3, 2), None),
            (2, ("zones", 3, 2), ("zones", 3, 2), None),
            (2, ("zones", 2, 2), ("zones", 3, 2), Some("zone z0")),
            (2, ("hosts", 1, 1), ("hosts", 3, 2), Some("host h0")),
            (2, ("hosts", 3, 2), ("pairs", 4, 2), Some("zone z0")),
            (2, ("hosts", 3, 2), ("stretch", 4, 2), Some("zone z1")),
            (2, ("pairs", 4, 2), ("stretch", 4, 2), None),
            (3, ("z0", 3, 2), ("zones", 3, 2), Some("zone z0")),
            // The pools share no OSD, so no rule could help.
            (3, ("z0", 3, 2), ("stretch", 4, 2), None),
            (2, ("gone", 3, 2), ("zones", 3, 2), None),
        ] {
            assert_eq!(
                crush(hosts).weak_domain(&pool(map), &pool(images)).as_deref(),
                expected,
                "{map:?} and {images:?}"
            );
        }
    }

    #[test]
    fn description_has_the_commands_for_the_settings_that_differ() {
        let text = describe("zone z0", (".lus", &pool(("hosts", 3, 2))), ("rbd", &pool(("by zone", 3, 2))));
        assert!(text.ends_with(": ceph osd pool set .lus crush_rule 'by zone'"), "{text}");
        let text = describe("host h0", (".lus", &pool(("hosts", 2, 2))), ("rbd", &pool(("hosts", 3, 2))));
        assert!(
            text.ends_with(": ceph osd pool set .lus size 3 && ceph osd pool set .lus min_size 2"),
            "{text}"
        );
        let text = describe("zone z0", (".lus", &pool(("hosts", 3, 2))), ("rbd", &pool(("zones", 2, 1))));
        assert!(text.contains("makes the map less durable: ceph ") && text.ends_with("min_size 1"), "{text}");
    }
}
