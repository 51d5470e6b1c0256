//! Formats metric groups in the Prometheus text format.

use lusd_block::stats::io::BOUNDS_US;
use prometheus::proto::{
    Bucket, Counter, Gauge, Histogram, LabelPair, Metric as Sample, MetricFamily, MetricType,
};
use prometheus::{Result, TextEncoder};

use super::{Group, Kind, Labels, Value};

/// Prefix of every metric name.
const PREFIX: &str = "ceph_";

fn seconds(nanos: u64) -> f64 {
    nanos as f64 / 1e9
}

fn histogram(took: &[u64], nanos: u64) -> Histogram {
    let (mut histogram, mut count) = (Histogram::default(), 0);
    let mut buckets = Vec::with_capacity(BOUNDS_US.len());
    for (bound, n) in BOUNDS_US.iter().zip(took) {
        count += n;
        let mut bucket = Bucket::default();
        bucket.set_upper_bound(*bound as f64 / 1e6);
        bucket.set_cumulative_count(count);
        buckets.push(bucket);
    }
    histogram.set_bucket(buckets);
    histogram.set_sample_count(took.iter().sum());
    histogram.set_sample_sum(seconds(nanos));
    histogram
}

fn sample(labels: &Labels, kind: Kind, value: Value) -> Sample {
    let pair = |(name, value): &(&str, String)| {
        let mut pair = LabelPair::default();
        pair.set_name((*name).to_owned());
        pair.set_value(value.clone());
        pair
    };
    let mut sample = Sample::from_label(labels.iter().map(pair).collect());
    let number = match value {
        Value::Histogram(took, nanos) => {
            sample.set_histogram(histogram(&took, nanos));
            return sample;
        }
        Value::Number(n) => n as f64,
        Value::Nanos(nanos) => seconds(nanos),
    };
    if kind == Kind::Counter {
        let mut counter = Counter::default();
        counter.set_value(number);
        sample.set_counter(counter);
    } else {
        let mut gauge = Gauge::default();
        gauge.set_value(number);
        sample.set_gauge(gauge);
    }
    sample
}

/// Renders `groups` as the response to a scrape.
///
/// # Errors
/// Encoder errors, which the groups defined in this crate cannot cause.
pub fn text(groups: &[Group]) -> Result<String> {
    let mut families = Vec::new();
    for group in groups.iter().filter(|group| !group.rows.is_empty()) {
        for (at, metric) in group.metrics.iter().enumerate() {
            let mut family = MetricFamily::default();
            family.set_name(format!("{PREFIX}{}_{}", group.name, metric.name));
            family.set_help(metric.help.to_owned());
            family.set_field_type(match metric.kind {
                Kind::Counter => MetricType::COUNTER,
                Kind::Gauge => MetricType::GAUGE,
                Kind::Histogram => MetricType::HISTOGRAM,
            });
            let samples = group.rows.iter().map(|(labels, values)| sample(labels, metric.kind, values[at]));
            family.set_metric(samples.collect());
            families.push(family);
        }
    }
    TextEncoder::new().encode_to_string(&families)
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::metrics::{Metric, row};

    #[test]
    fn output_matches_the_prometheus_text_format() {
        const METRICS: &[Metric] = &[
            row("reads_total", Kind::Counter, "rd", "Reads"),
            row("seconds_total", Kind::Counter, "", "Time"),
            row("latency_seconds", Kind::Histogram, "lat", "Reads by time"),
        ];
        let values = vec![
            Value::Number(3),
            Value::Nanos(1_500_000_000),
            Value::Histogram([1, 0, 0, 0, 0, 0, 0, 0, 2], 1_500_000_000),
        ];
        let rows = vec![(vec![("bdev_name", "rbd/a\"b\\".to_owned())], values)];
        let groups = [
            Group { name: "lus_bdev", metrics: METRICS, rows },
            Group { name: "lus_none", metrics: METRICS, rows: Vec::new() },
        ];
        let text = text(&groups).unwrap();
        let lines: Vec<&str> = text.lines().collect();
        let bdev = r#"bdev_name="rbd/a\"b\\""#;
        assert_eq!(
            lines[..6],
            [
                "# HELP ceph_lus_bdev_reads_total Reads",
                "# TYPE ceph_lus_bdev_reads_total counter",
                &format!("ceph_lus_bdev_reads_total{{{bdev}}} 3"),
                "# HELP ceph_lus_bdev_seconds_total Time",
                "# TYPE ceph_lus_bdev_seconds_total counter",
                &format!("ceph_lus_bdev_seconds_total{{{bdev}}} 1.5"),
            ]
        );
        assert!(
            text.contains(&format!("ceph_lus_bdev_latency_seconds_bucket{{{bdev},le=\"0.0005\"}} 1\n")),
            "{text}"
        );
        assert!(text.contains(&format!("ceph_lus_bdev_latency_seconds_bucket{{{bdev},le=\"+Inf\"}} 3\n")));
        assert!(!text.contains("lus_none"), "a group without rows is omitted");
    }
}
