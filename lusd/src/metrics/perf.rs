//! Formats metric groups as Ceph perf counters, for `perf dump`, `counter dump` and their schemas.
//!
//! ceph-exporter derives from these the same metric names that the daemon's own Prometheus endpoint uses.

use std::collections::HashMap;

use serde_json::{Map, Value as Json, json};

use super::{Group, Kind, Labels, Metric, Value};

/// Bits of a counter's type, as in Ceph's `perf_counters.h`.
const TIME: u8 = 1;
const U64: u8 = 2;
const LONG_RUN_AVG: u8 = 4;
const COUNTER: u8 = 8;

/// Priority of the counters that have a column heading (`nick`). It is high enough for `ceph daemonperf` to show them.
const PRIO_INTERESTING: u8 = 8;
/// The lowest priority that the manager and ceph-exporter collect.
const PRIO_USEFUL: u8 = 5;

/// Selects whether a command dumps the counters' values or their schema.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Show {
    /// The current values.
    Values,
    /// The types and descriptions.
    Schema,
}

fn value(value: Value) -> Json {
    let seconds = |nanos: u64| nanos as f64 / 1e9;
    match value {
        Value::Number(n) => n.into(),
        Value::Nanos(nanos) => seconds(nanos).into(),
        Value::Histogram(took, nanos) => {
            let count: u64 = took.iter().sum();
            let average = if count == 0 { 0.0 } else { seconds(nanos) / count as f64 };
            json!({"avgcount": count, "sum": seconds(nanos), "avgtime": average})
        }
    }
}

fn schema(metric: &Metric, value: Value) -> Json {
    let (kind, of) = match (value, metric.kind) {
        (Value::Histogram(..), _) => (TIME | LONG_RUN_AVG, "real-integer-pair"),
        (Value::Nanos(_), Kind::Counter) => (TIME | COUNTER, "real"),
        (Value::Nanos(_), _) => (TIME, "real"),
        (Value::Number(_), Kind::Counter) => (U64 | COUNTER, "integer"),
        (Value::Number(_), _) => (U64, "integer"),
    };
    json!({
        "type": kind,
        "metric_type": if kind & COUNTER == 0 { "gauge" } else { "counter" },
        "value_type": of,
        "description": metric.help,
        "nick": metric.nick,
        "priority": if metric.nick.is_empty() { PRIO_USEFUL } else { PRIO_INTERESTING },
        "units": if metric.name.contains("bytes") { "bytes" } else { "none" },
    })
}

/// Returns the groups that match the `logger` and `counter` filters.
fn chosen<'a>(
    groups: &'a [Group],
    logger: Option<&'a str>,
    counter: Option<&'a str>,
) -> impl Iterator<Item = &'a Group> {
    let has = move |group: &Group| {
        counter.is_none_or(|counter| group.metrics.iter().any(|metric| metric.name == counter))
    };
    groups.iter().filter(move |group| logger.is_none_or(|logger| logger == group.name) && has(group))
}

/// Formats the counters of one row, or only the counter named `wanted`.
fn counters<'a>(
    metrics: &'a [Metric],
    values: &'a [Value],
    show: Show,
    wanted: Option<&'a str>,
) -> impl Iterator<Item = (String, Json)> + 'a {
    let named = metrics.iter().zip(values).filter(move |(metric, _)| wanted.is_none_or(|w| w == metric.name));
    named.map(move |(metric, of)| {
        let shown = if show == Show::Values { value(*of) } else { schema(metric, *of) };
        (metric.name.to_owned(), shown)
    })
}

/// Builds the response to `perf dump` or `perf schema` from groups without labels.
pub fn perf(groups: &[Group], show: Show, logger: Option<&str>, counter: Option<&str>) -> Json {
    let mut loggers = Map::new();
    for group in chosen(groups, logger, counter) {
        for (_, values) in &group.rows {
            let of = loggers.entry(group.name).or_insert_with(|| json!({}));
            if let Json::Object(of) = of {
                of.extend(counters(group.metrics, values, show, counter));
            }
        }
    }
    loggers.into()
}

/// Builds the response to `counter dump` or `counter schema`. Both list their entries in the same order, because
/// ceph-exporter pairs them by position.
pub fn labelled(groups: &[Group], show: Show, logger: Option<&str>, counter: Option<&str>) -> Json {
    let mut loggers: Map<String, Json> = Map::new();
    let mut places: HashMap<(&str, &Labels), usize> = HashMap::new();
    for group in chosen(groups, logger, counter) {
        let Json::Array(entries) = loggers.entry(group.name).or_insert_with(|| json!([])) else { continue };
        for (labels, values) in &group.rows {
            let at = *places.entry((group.name, labels)).or_insert_with(|| {
                let labels: Map<String, Json> =
                    labels.iter().map(|(name, value)| ((*name).to_owned(), value.as_str().into())).collect();
                entries.push(json!({"labels": labels, "counters": {}}));
                entries.len() - 1
            });
            if let Some(of) = entries[at]["counters"].as_object_mut() {
                of.extend(counters(group.metrics, values, show, counter));
            }
        }
    }
    loggers.into()
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::metrics::row;

    fn groups() -> Vec<Group> {
        const SOME: &[Metric] = &[row("reads_total", Kind::Counter, "rd", "Reads")];
        const MORE: &[Metric] = &[
            row("open", Kind::Gauge, "", "Open"),
            row("latency_seconds", Kind::Histogram, "lat", "Reads by time"),
        ];
        let took = Value::Histogram([1, 0, 0, 0, 0, 0, 0, 0, 1], 3_000_000_000);
        let of = |name: &str| vec![("bdev_name", name.to_owned())];
        vec![
            Group { name: "lus", metrics: SOME, rows: vec![(vec![], vec![Value::Number(2)])] },
            Group { name: "lus", metrics: MORE, rows: vec![(vec![], vec![Value::Number(7), took])] },
            Group { name: "lus_bdev", metrics: SOME, rows: vec![(of("a"), vec![Value::Number(1)])] },
            Group { name: "lus_bdev", metrics: MORE, rows: vec![(of("a"), vec![Value::Number(0), took])] },
        ]
    }

    #[test]
    fn perf_dump_and_schema_use_cephs_format() {
        let groups = groups();
        let latency = json!({"avgcount": 2, "sum": 3.0, "avgtime": 1.5});
        let dump = perf(&groups[..2], Show::Values, None, None);
        assert_eq!(dump, json!({"lus": {"reads_total": 2, "open": 7, "latency_seconds": latency}}));
        let schema = perf(&groups[..2], Show::Schema, Some("lus"), Some("reads_total"));
        assert_eq!(
            schema,
            json!({"lus": {"reads_total": {"type": 10, "metric_type": "counter", "value_type": "integer",
                "description": "Reads", "nick": "rd", "priority": 8, "units": "none"}}})
        );
        assert_eq!(perf(&groups, Show::Values, Some("osd"), None), json!({}));
        let labelled = labelled(&groups, Show::Values, Some("lus_bdev"), None);
        let counters = json!({"reads_total": 1, "open": 0, "latency_seconds": latency});
        assert_eq!(
            labelled,
            json!({"lus_bdev": [{"labels": {"bdev_name": "a"}, "counters": counters}]}),
            "one entry for one disk"
        );
        let open = super::labelled(&groups, Show::Values, Some("lus_bdev"), Some("open"));
        assert_eq!(open, json!({"lus_bdev": [{"labels": {"bdev_name": "a"}, "counters": {"open": 0}}]}));
    }

    #[test]
    fn perf_schema_uses_cephs_type_codes_for_counters_gauges_and_latencies() {
        let schema = labelled(&groups(), Show::Schema, None, None);
        let of = |name: &str| schema["lus"][0]["counters"][name]["type"].clone();
        assert_eq!([of("reads_total"), of("open"), of("latency_seconds")], [10, 2, 5].map(Json::from));
    }
}
